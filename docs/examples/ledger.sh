#!/usr/bin/env bash
# A ledger whose sum never changes. Clients transfer money between accounts concurrently, while the leader is killed.
#
#     docs/examples/ledger.sh [TRANSFERS]         transfers by each of three clients [default: 20]
#
# Needs bash and curl, and 'quorate' in PATH.
# shellcheck source=docs/examples/cluster.sh
source "$(dirname "$0")/cluster.sh"

TRANSFERS=${1:-20}
ACCOUNTS=(ann bob cem dora)
for account in "${ACCOUNTS[@]}"; do quorate put "ledger/$account" 100; done

# The balance of an account, and its mod_revision.
balance() { quorate get "ledger/$1" --output json | sed -E 's/.*"value":"(-?[0-9]+)".*/\1/'; }
revision() { quorate get "ledger/$1" --output json | sed -E 's/.*"mod_revision":([0-9]+).*/\1/'; }

# Both balances change at one revision, and only if neither has changed since it was read. Otherwise the loop retries.
# If a response is lost, the command retries with the same idempotency key, so the transfer is applied once.
transfer() {
    local from=$1 to=$2 amount=$3 seen_from seen_to has gets answer
    while true; do
        seen_from=$(revision "$from") seen_to=$(revision "$to") has=$(balance "$from") gets=$(balance "$to")
        [ "$has" -ge "$amount" ] || return 0
        answer=$(quorate txn - --output json <<JSON
{"compare": [{"key": "ledger/$from", "target": "mod_revision", "op": "==", "value": $seen_from},
             {"key": "ledger/$to", "target": "mod_revision", "op": "==", "value": $seen_to}],
 "success": [{"put": {"key": "ledger/$from", "value": "$((has - amount))"}},
             {"put": {"key": "ledger/$to", "value": "$((gets + amount))"}}]}
JSON
        ) || exit
        [[ $answer == *'"succeeded":true'* ]] && return
    done
}

export QUORATE_TIMEOUT=30s
clients=()
for client in 1 2 3; do
    for ((i = 0; i < TRANSFERS; i++)); do
        from=$(((i + client) % 4))
        transfer "${ACCOUNTS[from]}" "${ACCOUNTS[(from + client) % 4]}" $((1 + i % 7))
    done &
    clients+=($!)
done

sleep 1
leader=$(quorate leader show --output json | sed -E 's/.*"id":([0-9]+).*/\1/')
echo "node $leader leads, and is killed"
kill_node "$leader"
sleep 1
start_node "$leader"
for client in "${clients[@]}"; do wait "$client"; done

# A listing is read at one revision, so it never shows half a transfer.
sum=0
while read -r _ value; do
    sum=$((sum + value))
done < <(quorate list ledger/)
echo "the accounts hold $sum in all"
[ "$sum" = 400 ]
