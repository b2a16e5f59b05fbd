# The server and its command line. Build it from the root of the repository:
#
#     docker build -f deploy/Dockerfile -t quorate .
FROM docker.io/library/rust:1.100-slim-trixie AS build
COPY . /src
WORKDIR /src
RUN cargo build --profile dist --locked --package quorate-server

FROM docker.io/library/debian:trixie-slim
# For `serve --backup-command`, as in docs/how-to/backups.md.
RUN apt-get update && apt-get install --yes --no-install-recommends age ca-certificates rclone && rm -r /var/lib/apt/lists/*
ENV RCLONE_CONFIG=/etc/quorate/rclone.conf
# New volumes get the owner of these directories.
RUN install --directory --mode 0700 --owner 7400 --group 7400 /data /backups /tls
COPY --from=build /src/target/dist/quorate /usr/local/bin/
USER 7400:7400
EXPOSE 7400 7500
ENTRYPOINT ["quorate"]
