#!/usr/bin/env bash
# Runs three nodes on this machine and tests them with curl: bootstrap, writes, reads, membership changes. Prints all
# requests and responses.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

# With the features of the whole workspace, as in the tests, so that both share their dependencies.
cargo build --quiet --workspace --bin raft-kv-memstore
target=$(cargo metadata --format-version 1 --no-deps | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')

# First of three consecutive ports.
port=${PORT:-21001}
addr() { echo "127.0.0.1:$((port + $1 - 1))"; }

pids=()
trap 'kill "${pids[@]}" 2>/dev/null || true' EXIT
for id in 1 2 3; do
    "$target/debug/raft-kv-memstore" --id "$id" --addr "$(addr "$id")" &
    pids+=($!)
done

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

echo '== start three nodes without a cluster'
for id in 1 2 3; do await "$id" metrics '' '"state":"Learner"'; done

echo '== bootstrap a cluster of node 1'
ask 1 init '[]' '"Ok":null'
await 1 metrics '' '"current_leader":1'

echo '== add nodes 2 and 3 as learners, then make them voters'
ask 1 add-learner "[2, \"$(addr 2)\"]" '"Ok"'
ask 1 add-learner "[3, \"$(addr 3)\"]" '"Ok"'
ask 1 change-membership '[1, 2, 3]' '"Ok"'
await 1 metrics '' '"configs":[[1,2,3]]'

echo '== write on the leader, read on all nodes'
ask 1 write '{"Set": {"key": "foo", "value": "bar"}}' '"value":"bar"'
for id in 1 2 3; do await "$id" read '"foo"' '{"Ok":"bar"}'; done
ask 1 linearizable_read '"foo"' '{"Ok":"bar"}'

echo '== a follower returns the leader'
ask 2 write '{"Set": {"key": "foo", "value": "baz"}}' '"leader_id":1'
ask 2 linearizable_read '"foo"' '"leader_id":1'

echo '== remove node 3; the others continue'
ask 1 change-membership '[1, 2]' '"Ok"'
ask 1 write '{"Set": {"key": "foo", "value": "without 3"}}' '"value":"without 3"'
await 2 read '"foo"' '{"Ok":"without 3"}'
ask 3 read '"foo"' '{"Ok":"bar"}'

echo '== passed'
