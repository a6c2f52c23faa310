# shellcheck shell=bash disable=SC2034,SC2154,SC2329 # blocks, stage.sh and other parts use them
# A client that writes all the time. Its writes are off-site, so no disaster may lose one that was acknowledged.

# put_at MACHINE KEY
put_at() {
    curl -fsS --max-time 5 --cacert "$SITE/prod/operator/ca.crt" -H "Authorization: Bearer $(<"$SITE/prod/operator/root.token")" \
        -X PUT -d 1 "https://10.0.0.$1:7480/v1/kv/$2?durability=offsite"
}

write_ledger() {
    local count=0 machine key
    while [[ -e $SITE/writes ]]; do
        for machine in 1 2 3 4; do
            key=ledger/$1-$((++count))
            if put_at $machine "$key"; then echo "$key" >>"$SITE/acknowledged"; fi
            sleep 0.2
        done
    done
}

start_client() {
    touch "$SITE/writes" "$SITE/acknowledged"
    CLIENT_RUNS=$((CLIENT_RUNS + 1))
    write_ledger "$CLIENT_RUNS" >/dev/null 2>&1 &
    CLIENT=$!
}

stop_client() { rm "$SITE/writes"; wait "$CLIENT"; }

has_acknowledged_more_than() { (($(wc -l <"$SITE/acknowledged") > $1)); }
client_writes() { eventually has_acknowledged_more_than "$(wc -l <"$SITE/acknowledged")"; }

# The cluster takes the client's writes, and has all that it has acknowledged.
check_ledger() {
    operator
    client_writes
    sort "$SITE/acknowledged" >expected
    quorate list ledger/ --keys-only | sort >stored
    lacks . comm -23 expected stored
}

cluster_id() { quorate status --wait 1m --any --output json | grep -Eo '"cluster_id": ?[0-9]+' | tr -dc 0-9; }

CLIENT_RUNS=0
operator
eventually says '"full":\{' quorate backup status --output json
start_client
client_writes
