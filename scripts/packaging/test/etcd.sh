# For scripts/package-test: Quorate under the unit and the environment file of Debian's etcd-server.
# shellcheck shell=bash disable=SC2154,SC2016,SC2034

test_etcd() {
    local machine_image=$RUN:etcd variables=(ETCDCTL_ENDPOINTS=http://debian.example:12379)
    local record='etcdctl --user root:pw get greeting --write-out fields | grep -E "Key|Value|(Create|Mod)Revision|Version"'
    local checksums='find /var/lib/etcd/default/member /etc/default/etcd -type f -exec sha256sum {} + | sort'
    local retire='quorate migrate --from /var/lib/etcd/default --retire-etcd'
    say "making a Debian image with etcd"
    resources+=("image $machine_image")
    scripts/packaging/debian-image "$machine_image" systemd curl etcd-server etcd-client
    boot debian

    say "Debian's etcd.service starts etcd"
    on debian 'printf "%s\n" ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:12379 "ETCD_ADVERTISE_CLIENT_URLS=$ETCDCTL_ENDPOINTS" \
            ETCD_SNAPSHOT_COUNT=5000 DAEMON_ARGS=--listen-metrics-urls=http://127.0.0.1:12381 >>/etc/default/etcd
        systemctl restart etcd
        etcdctl put greeting hi; etcdctl put greeting hello
        etcdctl user add root:pw; etcdctl auth enable; etcdctl --user root:pw put last write'
    on debian "$record >record; systemctl stop etcd; $checksums >checksums"

    say "the same unit starts Quorate, which refuses etcd's data until it is migrated"
    copy_released debian -linux-
    on debian "$(manual 'tar -xzf')"
    on debian "$(manual 'etcd.service.d')"
    refused debian 'systemctl start etcd' 'failed'
    eventually debian 'journalctl --unit etcd --output cat | grep "quorate migrate --from /var/lib/etcd/default"'
    on debian "$(manual 'systemctl stop etcd')"
    # systemd allows five starts in ten seconds, and its retries of the refused start count too.
    on debian 'systemctl reset-failed etcd'
    on debian "$(manual 'systemctl start etcd')"
    prints debian 'stat -c %U "/proc/$(systemctl show --value --property MainPID etcd)"' '^etcd$'
    prints debian 'curl -fsS http://127.0.0.1:12381/metrics' '^quorate_raft_is_leader'
    eventually debian "$record | diff record -"
    refused debian 'etcdctl get greeting' 'user name is empty'
    on debian 'etcdctl --user root:pw put greeting again; systemctl restart etcd'
    eventually debian 'etcdctl --user root:pw get greeting | grep again'
    on debian "systemctl stop etcd; $checksums | diff checksums -"
    prints debian 'systemctl show --value --property Result etcd' '^success$'

    say "etcd is retired while Quorate serves: its data is kept, and only Quorate starts"
    grep -qF "\`$retire\`" docs/start/install.md || fail "docs/start/install.md must have the command: $retire"
    on debian 'systemctl reset-failed etcd; systemctl start etcd'
    on debian "$retire"
    eventually debian 'etcdctl --user root:pw put greeting retired'
    on debian 'systemctl stop etcd'
    refused debian 'runuser -u etcd -- timeout 30 /usr/bin/etcd --data-dir /var/lib/etcd/default' \
        '[Bb]oth member and proxy directories exist'
    refused debian 'cp /var/lib/etcd/default/member/snap/db backup.db' 'Not a directory'
    on debian "sed 's|/member/|/member.retired/|' checksums | sha256sum --check"
    on debian 'systemctl start etcd'
    eventually debian 'etcdctl --user root:pw get greeting | grep retired'
    on debian 'systemctl stop etcd'

    say "the unit bootstraps a new cluster"
    on debian 'rm -r /var/lib/etcd/default; systemctl start etcd; etcdctl put greeting new'
    prints debian 'etcdctl member list' 'started, debian, .*, http://debian.example:12379'
}
