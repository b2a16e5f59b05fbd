#!/usr/bin/env bash
# Checks the RocksDB crates: format, clippy, tests, and the example with curl.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

cargo fmt --check
cargo clippy --quiet --workspace --all-targets --all-features -- --deny warnings
cargo test --quiet --workspace --all-features
../examples/raft-kv-rocksdb/test-cluster.sh
