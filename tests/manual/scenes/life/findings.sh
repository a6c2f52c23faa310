# shellcheck shell=bash disable=SC2034,SC2154,SC2329 # blocks, stage.sh and other parts use them
# What 'doctor' finds in a cluster from 'init', and what the other recovery commands take from a node's configuration.

at 4
operator
cluster=$(cluster_id)
mkdir second
quorate backup add second "file://$SITE/second" --plaintext
eventually says 'target second has no retention' quorate doctor
quorate backup set second keep.window=7d
eventually lacks 'no retention' quorate doctor
quorate member set n4 --client-url http://10.0.0.4:7480
eventually says 'n4 serves TLS, but advertises http://' quorate doctor

# A restore corrects such a URL, but only for the node that the file describes.
restore_copy() {
    quorate restore --from "file://$SITE/bucket" --cluster "$(printf %016x "$cluster")" --yes \
        --identity prod/operator/backup.key --config /etc/quorate.toml --client-url http://10.0.0.4:7480 "$@"
}
says 'needs --data-dir, --name' exits_with 2 restore_copy --data-dir copy
says 'client_url: +https://10.0.0.4:7480' restore_copy --data-dir copy --name n4 --peer-addr 10.0.0.4:7481
says 'client_url: +http://10.0.0.4:7480' restore_copy --data-dir lab --name lab --peer-addr 10.0.0.4:7481

# Only a cluster beyond loopback needs a backup. 'doctor' reaches this one at its endpoint, not at the advertised URL.
SCHEME=http
on 5
service --name n5 --data-dir /var/lib/quorate --initial-cluster n5=10.0.0.5:7481
ready
lacks 'no backup target' quorate doctor
quorate member set n5 --client-url http://n5.invalid:7480
says '"no_backup"' quorate doctor --output json
quorate doctor --bundle support.tar.gz
says '"no_backup"' tar -xzOf support.tar.gz quorate-bundle/diagnosis.json

# The list of a bucket's clusters shows which have data.
says 'last written [^,]*, revision [0-9]{10,} or later' exits_with 2 quorate restore plan --from "file://$SITE/bucket"

# A node that the old cluster did not know gets the zone and URL of its file, whatever the source of its data.
quorate snapshot save n5.snapshot
gzip -dc "$REPOSITORY/tests/manual/etcd.db.gz" >etcd.db
cat >n6.toml <<END
name = "n6"
zone = "dc6"
data_dir = "/var/lib/quorate"
peer_addr = "10.0.0.5:7481"
advertise_client_url = "http://n6.invalid:7480"
END
starts_from() {
    systemctl stop quorate
    rm -r /var/lib/quorate
    quorate "$@" --config n6.toml
    service --config "$SITE/n6.toml"
    ready
    says 'n6 .* dc6 .*n6.invalid' quorate member list --token-file prod/operator/root.token
}
starts_from restore --yes --plaintext --rehearse --from "file://$SITE/bucket" --cluster "$cluster" \
    --identity prod/operator/backup.key
starts_from restore --yes --from n5.snapshot
starts_from recover --yes --as-new-cluster --from n5.snapshot --data-dir /var/lib/quorate --name n6 --peer-addr 10.0.0.5:7481
starts_from migrate --from etcd.db --data-dir /var/lib/quorate --name n6 --peer-addr 10.0.0.5:7481

# Data without authentication stays closed, and so do its hashes.
service --config "$SITE/n6.toml" --require-auth --setup-secret-file "$SITE/prod/n1/setup.secret"
ready
for method in hash hashkv; do says require-auth curl -sd '{}' "http://10.0.0.5:7480/v3/maintenance/$method"; done
says 'require-auth' exits_with 3 quorate put a b --timeout 1s
says 'setup secret' exits_with 1 quorate auth enable
says 'setup secret' exits_with 1 quorate auth user set eve --role admin
