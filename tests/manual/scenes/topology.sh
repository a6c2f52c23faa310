# shellcheck shell=bash disable=SC2034 # blocks and stage.sh use them
# topology.md: two sites with TLS, a witness and local reads, through a failover and a restore.

mkdir -p bucket/first bucket/second
ZONES=('' east west)
SCHEME=https QUORATE_CACERT=$SITE/tls/ca.crt CURL_CA_BUNDLE=$SITE/tls/ca.crt
quorate tls init --node n1=n1.example --node n2=n2.example

at() { on "$1" && QUORATE_ENDPOINT=https://$HOST:7480; }
site() {
    at "$1"
    service --name "$NAME" --data-dir /var/lib/quorate --zone "${ZONES[$1]}" --read-leases --local-reads \
        --tls-cert "$SITE/tls/$NAME.crt" --tls-key "$SITE/tls/$NAME.key" --tls-ca "$SITE/tls/ca.crt" "${@:2}"
}
redundant() { eventually says 'on standby; east or west can fail' quorate member list; }
reads_locally() {
    says "^$2\$" quorate get "$1" && curl -fsS "$QUORATE_ENDPOINT/metrics" | grep '^quorate_raft_local_reads_total [1-9]'
}

for n in 2 1; do site $n --initial-cluster n1=n1.example:7481,n2=n2.example:7481; done
ready
eventually quorate level raise
printed topology '--store-option'
redundant
quorate put colour blue
quorate snapshot save blue.snapshot

# The record now names a later term, and a replica that the restored cluster does not start with.
systemctl kill quorate
at 2
eventually quorate put colour red
says 'stored only on n2' quorate member list
systemctl kill quorate

for n in 2 1; do on $n && rm -r /var/lib/quorate; done
says 'Join n2 with' quorate restore --from blue.snapshot --data-dir /var/lib/quorate --name n1 \
    --peer-addr n1.example:7481 --fence-witness --yes
site 1
ready
lacks witness quorate member list
site 2 --join n1.example:7481
eventually says 'n2 +(voter|leader)' quorate member list
eventually quorate member add --witness "$SITE/bucket/first"
redundant
eventually quorate leader transfer n1
eventually reads_locally colour blue
systemctl kill quorate
at 1
eventually quorate put colour green
at 2
systemctl start quorate
redundant
says '^green$' quorate get colour

printed topology '--replaces witness'
lacks witness quorate member list
