#!/usr/bin/env bash
# `cargo vendor` for a project that takes `quorate-v010` or its family from a git URL. Run it in that project, with the arguments
# of `cargo vendor`.
#
# Cargo copies only the folder of each package, and these packages have their sources elsewhere in the repository. So this script
# lets cargo check out the repository in a temporary home, copies the sources into the packages there, and vendors from that checkout.
set -euo pipefail

stage=$(dirname "${BASH_SOURCE[0]}")/../.ci/stage
home=$(cd "${CARGO_HOME:-$HOME/.cargo}" && pwd)
temporary=$(mktemp -d)
trap 'rm -rf "$temporary"' EXIT

# Only the checkouts are separate. Settings, downloads and cargo's locks on the downloads are shared.
mkdir "$temporary/git"
for part in config{,.toml} credentials{,.toml} registry git/db .package-cache{,-mutate}; do
    if [[ -e $home/$part ]]; then ln -s "$home/$part" "$temporary/$part"; fi
done
export CARGO_HOME=$temporary

# This run creates the checkouts, and fails at the first package without sources. The second run reports any other error.
# `cargo fetch` would check out nothing in a project that already uses vendored sources.
cargo vendor "$@" &>/dev/null || true
for checkout in "$temporary"/git/checkouts/*/*; do
    if [[ -d $checkout/openraft/quorate-v010 ]]; then "$stage" "$checkout"; fi
done
cargo vendor "$@"
