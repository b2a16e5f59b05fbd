# Three nodes on one machine, with certificates and access tokens. From the root of the repository:
#
#     docker build -f deploy/Dockerfile -t quorate .
#     docker compose -f deploy/compose.yaml up --detach
#     docker compose -f deploy/compose.yaml exec node1 quorate init    # once in the lifetime of the cluster
#     docker compose -f deploy/compose.yaml exec node1 quorate status --token-file /tls/admin.token
#     docker compose -f deploy/compose.yaml cp node1:/tls/ca.pem .     # for clients of https://localhost:7401
#
# For one node on each of three machines, give each its own files of `quorate tls issue`, and not the whole folder.
#
# Each node takes a backup at 03:00 UTC. These backups are lost with the machine, and with `down --volumes`. To send them to object storage,
# mount a folder with the two files of docs/how-to/backups.md at /etc/quorate, readable by user 7400. Then replace --backup-to and
# --backup-keep by this option, in which Compose turns $$ into $:
#
#     --backup-command 'file=store:quorate-backups/$$QUORATE_BACKUP_NAME.age;
#     age -R /etc/quorate/backup.pub | rclone rcat $$file.part && rclone moveto $$file.part $$file &&
#     rclone delete --min-age 30d store:quorate-backups'
name: quorate

x-node: &node
  image: quorate
  restart: unless-stopped
  environment: {QUORATE_CA: /tls/ca.pem}
  # A node transfers leadership, and serves until its clients have left.
  stop_grace_period: 30s
  depends_on:
    certificates:
      condition: service_completed_successfully

services:
  certificates:
    image: quorate
    entrypoint:
      - sh
      - -ec
      - |
        quorate tls init --dir /tls
        quorate tls issue 1 2 3 --dir /tls --host node1,node2,node3,localhost,127.0.0.1
        umask 077
        test -s /tls/admin.token || head -c 32 /dev/urandom | sha256sum | cut -c 1-64 > /tls/admin.token
    volumes: ["tls:/tls"]

  node1:
    <<: *node
    command: >-
      serve --id 1 --data /data --join node1:7500,node2:7500,node3:7500
      --listen 0.0.0.0:7400 --advertise node1:7400 --peer-listen 0.0.0.0:7500 --peer-advertise node1:7500
      --peer-cert /tls/node-1.pem --peer-key /tls/node-1.key --peer-ca /tls/ca.pem
      --cert /tls/node-1.pem --key /tls/node-1.key --admin-token /tls/admin.token
      --backup-at 03:00 --backup-to /backups --backup-keep 7
    ports: ["127.0.0.1:7401:7400"]
    volumes: ["data1:/data", "backups1:/backups", "tls:/tls:ro"]

  node2:
    <<: *node
    command: >-
      serve --id 2 --data /data --join node1:7500,node2:7500,node3:7500
      --listen 0.0.0.0:7400 --advertise node2:7400 --peer-listen 0.0.0.0:7500 --peer-advertise node2:7500
      --peer-cert /tls/node-2.pem --peer-key /tls/node-2.key --peer-ca /tls/ca.pem
      --cert /tls/node-2.pem --key /tls/node-2.key --admin-token /tls/admin.token
      --backup-at 03:00 --backup-to /backups --backup-keep 7
    ports: ["127.0.0.1:7402:7400"]
    volumes: ["data2:/data", "backups2:/backups", "tls:/tls:ro"]

  node3:
    <<: *node
    command: >-
      serve --id 3 --data /data --join node1:7500,node2:7500,node3:7500
      --listen 0.0.0.0:7400 --advertise node3:7400 --peer-listen 0.0.0.0:7500 --peer-advertise node3:7500
      --peer-cert /tls/node-3.pem --peer-key /tls/node-3.key --peer-ca /tls/ca.pem
      --cert /tls/node-3.pem --key /tls/node-3.key --admin-token /tls/admin.token
      --backup-at 03:00 --backup-to /backups --backup-keep 7
    ports: ["127.0.0.1:7403:7400"]
    volumes: ["data3:/data", "backups3:/backups", "tls:/tls:ro"]

volumes:
  tls:
  data1:
  data2:
  data3:
  backups1:
  backups2:
  backups3:
