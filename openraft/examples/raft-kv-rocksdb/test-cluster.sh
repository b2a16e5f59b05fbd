#!/usr/bin/env bash
# Runs three nodes on this machine and tests them with curl: bootstrap, writes, and a restart after all nodes were killed.
# Prints all requests and responses.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../../rocksdb"

cargo build --quiet --package raft-kv-rocksdb
target=$(cargo metadata --format-version 1 --no-deps | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')

# First of three consecutive ports.
port=${PORT:-21101}
addr() { echo "127.0.0.1:$((port + $1 - 1))"; }

data=$(mktemp -d)
pids=()
stop() {
    kill -9 "${pids[@]}" 2>/dev/null || true
    wait "${pids[@]}" 2>/dev/null || true
    pids=()
}
trap 'stop; rm -rf "$data"' EXIT
start() {
    for id in 1 2 3; do
        "$target/debug/raft-kv-rocksdb" --id "$id" --addr "$(addr "$id")" --dir "$data/$id" &
        pids+=($!)
    done
}

# Sends a POST with the body, or a GET if it is empty; the response must contain the expected text.
ask() {
    local id=$1 path=$2 body=$3 expected=$4 answer
    if [ -n "$body" ]; then
        answer=$(curl -sS --max-time 10 -H 'Content-Type: application/json' -d "$body" "http://$(addr "$id")/$path")
    else
        answer=$(curl -sS --max-time 10 "http://$(addr "$id")/$path")
    fi
    printf '\n> node %s /%s %s\n< %s\n' "$id" "$path" "$body" "$answer"
    case $answer in
        *"$expected"*) ;;
        *) echo "FAILED: expected $expected" && exit 1 ;;
    esac
}

# Retries for ten seconds until the response contains the expected text.
await() {
    local id=$1 path=$2 body=$3 expected=$4
    for _ in $(seq 100); do
        (ask "$id" "$path" "$body" "$expected") >/dev/null 2>&1 && break
        sleep 0.1
    done
    ask "$id" "$path" "$body" "$expected"
}

echo '== start three nodes with empty directories'
start
for id in 1 2 3; do await "$id" metrics '' '"state":"Learner"'; done

echo '== bootstrap a cluster of all three'
ask 1 init "[[1, \"$(addr 1)\"], [2, \"$(addr 2)\"], [3, \"$(addr 3)\"]]" '"Ok":null'
await 1 metrics '' '"current_leader":1'

echo '== write on the leader, read on all nodes'
ask 1 write '{"Set": {"key": "foo", "value": "bar"}}' '"value":"bar"'
for id in 1 2 3; do await "$id" read '"foo"' '{"Ok":"bar"}'; done

echo '== kill all nodes at once, and start them again'
stop
start

echo '== the data is there, and the cluster continues'
for id in 1 2 3; do await "$id" read '"foo"' '{"Ok":"bar"}'; done
leader=
for _ in $(seq 100); do
    for id in 1 2 3; do
        (ask "$id" linearizable_read '"foo"' '{"Ok":"bar"}') >/dev/null 2>&1 && leader=$id && break 2
    done
    sleep 0.1
done
[ -n "$leader" ] || { echo 'FAILED: no node leads'; exit 1; }
ask "$leader" write '{"Set": {"key": "foo", "value": "after the restart"}}' '"value":"after the restart"'
for id in 1 2 3; do await "$id" read '"foo"' '{"Ok":"after the restart"}'; done

echo '== passed'
