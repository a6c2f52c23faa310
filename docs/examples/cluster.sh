#!/usr/bin/env bash
# Starts three nodes on loopback, in two data centres. The other examples source this file.
#
# PORT is the first of eight free ports. All processes and files are removed on exit.
set -euo pipefail

PORT=${PORT:-7600}
DIR=$(mktemp -d)
PIDS=()

client() { echo "127.0.0.1:$((PORT + 2 * $1 - 2))"; }
peer() { echo "127.0.0.1:$((PORT + 2 * $1 - 1))"; }

# Nodes 1 and 2 are in the north, node 3 in the south.
start_node() {
    quorate serve --name "n$1" --zone "$([ "$1" = 3 ] && echo south || echo north)" --data-dir "$DIR/n$1" \
        --client-addr "$(client "$1")" --peer-addr "$(peer "$1")" \
        --initial-cluster "n1=$(peer 1),n2=$(peer 2),n3=$(peer 3)" 2>>"$DIR/n$1.log" &
    PIDS[$1]=$!
}

# Simulates a crash.
kill_node() {
    kill -KILL "${PIDS[$1]}"
    wait "${PIDS[$1]}" 2>/dev/null || true
}

wait_ready() {
    for _ in $(seq 600); do
        # If the node has exited, another process may be listening on its port.
        kill -0 "${PIDS[$1]}" 2>/dev/null || break
        curl -sf "http://$(client "$1")/readyz" >/dev/null && return
        sleep 0.1
    done
    echo "node $1 did not come up:" && cat "$DIR/n$1.log" && exit 1
}

# Waits until a file contains a text.
wait_for() {
    for _ in $(seq 600); do
        grep -q "$1" "$2" && return
        sleep 0.1
    done
    echo "there is no $1 in $2:" && cat "$2" && exit 1
}

finish() {
    # Stop the clients before the nodes.
    for job in $(jobs -p); do
        [[ " ${PIDS[*]} " == *" $job "* ]] || { kill "$job" 2>/dev/null && wait "$job" 2>/dev/null || true; }
    done
    kill "${PIDS[@]}" 2>/dev/null || true
    wait
    rm -rf "$DIR"
}
trap finish EXIT

for node in 1 2 3; do start_node $node; done
for node in 1 2 3; do wait_ready $node; done
QUORATE_ENDPOINT="http://$(client 1),http://$(client 2),http://$(client 3)"
export QUORATE_ENDPOINT
