# For scripts/package-test: three nodes from the Debian package, with TLS, authentication, encryption and a backup.
# Scripts in single quotes are expanded on the machines.
# shellcheck shell=bash disable=SC2154,SC2016

readonly NODES=(n1 n2 n3)
written=()

ready() { eventually "$1" "curl -fsS https://$1.example:7480/readyz"; }

# write KEY: it is acknowledged, and all keys so far can be read through every node.
write() {
    local node key
    for node in "${NODES[@]}"; do ready "$node"; done
    eventually n1 "quorate put $1 value-of-$1"
    written+=("$1")
    for node in "${NODES[@]}"; do
        for key in "${written[@]}"; do
            # Only exit code 3 is retried: on a busy machine, an election can come at any time.
            prints "$node" "until quorate get --endpoint https://$node.example:7480 $key; do [ \$? = 3 ]; done" \
                "^value-of-$key\$"
        done
    done
}

# The package to upgrade from. It has another version, and so has its unit.
make_earlier_package() {
    if [ -n "$earlier" ]; then
        cp "$earlier" "$work/quorate_earlier_$native.deb"
        return
    fi
    dpkg-deb --raw-extract "$package" "$work/earlier"
    sed -i 's/^Version: .*/&~earlier/' "$work/earlier/DEBIAN/control"
    sed -i 's/^Description=.*/& (earlier)/' "$work/earlier/usr/lib/systemd/system/quorate.service"
    dpkg-deb --root-owner-group -Znone --build "$work/earlier" "$work/quorate_earlier_$native.deb" >/dev/null 2>&1
    rm -rf "$work/earlier"
}

install_package() {
    local node
    make_earlier_package
    prepare_machines
    resources+=("volume $RUN-backup")
    for node in "${NODES[@]}"; do boot "$node" --volume "$RUN-backup:/srv/backup"; done
    say "installing creates the user and the directories, and starts nothing"
    for node in "${NODES[@]}"; do
        copy "$node" "$work/quorate_earlier_$native.deb"
        prints "$node" "$(manual 'apt-get install')" 'systemctl enable --now quorate'
        on "$node" 'rm quorate_earlier_*.deb'
    done
    has n1 ActiveState inactive
    has n1 UnitFileState disabled
    prints n1 'getent passwd quorate' ':/var/lib/quorate:/usr/sbin/nologin$'
    prints n1 'stat -c "%U:%G %a" /var/lib/quorate /etc/quorate /etc/quorate.toml | xargs' \
        '^quorate:quorate 700 root:quorate 750 root:quorate 640$'
    prints n1 'man quorate-serve | cat' 'initial-cluster'

    say "systemd-analyze has no complaint"
    # It exits with 0 after some warnings, such as an unknown setting.
    on n1 'systemd-analyze verify quorate.service 2>&1 | tee complaints; [ ! -s complaints ]'
    # The systemd of Debian 11 lacks these options.
    [ "${DEBIAN_SUITE:-}" = bullseye ] || on n1 'systemd-analyze security --offline=yes --threshold=20 quorate.service'

    say "a start without a configuration fails, says why, and writes nothing"
    refused n1 'systemctl start quorate' 'quorate.service failed'
    logged n1 'status=2'
    logged n1 '--name'
    on n1 'systemctl stop quorate; [ -z "$(ls -A /var/lib/quorate)" ]'
}

bootstrap() {
    local node token
    say "each node starts before the next exists"
    on n1 "$(manual 'tls init')"
    docker cp --quiet "$RUN-n1:/opt/tls" "$work/tls"
    variables=(QUORATE_CACERT=/etc/quorate/ca.crt CURL_CA_BUNDLE=/etc/quorate/ca.crt
        "QUORATE_ENDPOINT=https://n1.example:7480,https://n2.example:7480,https://n3.example:7480")
    for node in "${NODES[@]}"; do
        [ "$node" = n1 ] || copy "$node" "$work/tls"
        on "$node" 'head -c 32 /dev/urandom | sha256sum | cut -c -64 | install -g quorate -m 0640 /dev/stdin /etc/quorate/data.key
            echo "encryption_key_from = \"command:cat /etc/quorate/data.key\"" >>/etc/quorate.toml'
        on "$node" "$(manual 'NODE=n1' | sed "s/^NODE=n1/NODE=$node/")"
        has "$node" ActiveState active
        [ "$node" = n3 ] || refused "$node" "curl -fsS https://$node.example:7480/readyz" 503
    done
    for node in "${NODES[@]}"; do ready "$node"; done
    say "until authentication is enabled, a node serves only its own machine"
    prints n2 'curl -sS https://n1.example:7480/v1/kv/greeting' protected_mode
    token=$(attempt n1 'quorate auth enable --endpoint https://n1.example:7480' 2>/dev/null)
    variables+=("QUORATE_TOKEN=$token")
    write bootstrap
    prints n1 'systemctl show --value --property StatusText quorate' '[a-z]'
}

sandbox() {
    local node mounts
    say "the sandbox is in effect"
    prints n1 'grep -E "^(CapBnd|NoNewPrivs)" "/proc/$(systemctl show --value --property MainPID quorate)/status" | xargs' \
        '^CapBnd: 0+ NoNewPrivs: 1$'
    prints n1 'stat -c %U /var/lib/quorate/identity' '^quorate$'
    # The node's own mount table, as /proc shows it.
    mounts='cat "/proc/$(systemctl show --value --property MainPID quorate)/mounts"'
    prints n1 "$mounts" '^[^ ]+ / [^ ]+ ro,'
    prints n1 "$mounts" ' /srv/backup [^ ]+ ro,'
    prints n1 "$mounts" ' /var/lib/quorate [^ ]+ rw,'
    prints n1 "curl -fsS -H \"Authorization: Bearer \$QUORATE_TOKEN\" https://n1.example:7480/metrics" \
        '^process_start_time_seconds [1-9]'

    say "a backup directory is allowed as the manual says, and a drill runs in the sandbox"
    for node in "${NODES[@]}"; do
        on "$node" "$(manual ReadWritePaths)"
        on "$node" 'printf "%s\n" "[[backup]]" "name = \"main\"" "url = \"/srv/backup\"" "plaintext = true" "drill = \"* * * * *\"" >>/etc/quorate.toml
            systemctl restart quorate'
        ready "$node"
    done
    eventually n1 "curl -fsS -X PUT -d archived -H \"Authorization: Bearer \$QUORATE_TOKEN\" \
        'https://n1.example:7480/v1/kv/offsite?durability=offsite'"
    eventually n1 'quorate backup show /srv/backup | grep -iE "drill.*passed"'
}

reload() {
    local pid
    say "reload picks up a new encryption key in the same process"
    # Without a reload, the node would run the key's command only a minute after this restart.
    on n2 'systemctl restart quorate'
    pid=$(property n2 MainPID)
    on n2 'sed -i "1i $(head -c 32 /dev/urandom | sha256sum | cut -c -64)" /etc/quorate/data.key
        systemctl reload quorate
        timeout 30 sh -c "until journalctl --unit quorate | grep \"encryption key rotated\"; do sleep 0.2; done"'
    say "a reload fails while the key can't be read"
    on n2 'mv /etc/quorate/data.key /etc/quorate/data.key.away
        if systemctl reload quorate; then exit 1; fi
        mv /etc/quorate/data.key.away /etc/quorate/data.key
        systemctl reload quorate'
    eventually n2 'systemctl show --value --property SubState quorate | grep -x running'
    has n2 MainPID "$pid"
    write reload
}

no_quorum() {
    local node pid
    say "a restart without a quorum returns, and the watchdog leaves that node alone"
    for node in n2 n3; do
        on "$node" 'systemctl stop quorate'
        has "$node" Result success
    done
    on n1 'printf "[Service]\nWatchdogSec=6s\n" >/etc/systemd/system/quorate.service.d/watchdog.conf
        systemctl daemon-reload
        systemctl restart quorate'
    refused n1 'curl -fsS https://n1.example:7480/readyz' 503
    pid=$(property n1 MainPID)
    # Until a notification that comes two watchdog periods after the start.
    eventually n1 'show() { systemctl show --value --property "$1" quorate; }
        (($(show WatchdogTimestampMonotonic) > $(show ActiveEnterTimestampMonotonic) + 12000000))'
    has n1 MainPID "$pid"

    say "the watchdog replaces a node that hangs"
    on n1 "kill -STOP $pid"
    logged n1 'Watchdog timeout'
    eventually n1 "systemctl is-active quorate && [ \$(systemctl show --value --property MainPID quorate) != $pid ]"
    on n1 'rm /etc/systemd/system/quorate.service.d/watchdog.conf; systemctl daemon-reload; systemctl restart quorate'
    for node in n2 n3; do on "$node" 'systemctl start quorate'; done
    write quorum
}

failures() {
    local pid
    say "a node comes back by itself after a crash, after exit code 2 and after exit code 4"
    pid=$(property n3 MainPID)
    on n3 "mv /etc/quorate/data.key /etc/quorate/away; kill -KILL $pid"
    logged n3 'status=2'
    on n3 'mv /etc/quorate/away /etc/quorate/data.key'
    write crash

    # Without its log, the node must rejoin. It exits with 4 while the others are down.
    on n1 'systemctl stop quorate'
    on n2 'systemctl stop quorate'
    on n3 'systemctl stop quorate; rm -r /var/lib/quorate/log; systemctl start --no-block quorate'
    logged n3 'status=4'
    on n1 'systemctl start quorate'
    on n2 'systemctl start quorate'
    eventually n3 'ls -d /var/lib/quorate/damaged-1'
    eventually n1 'quorate member list >members; [ "$(grep -cE " (voter|leader) " members)" = 3 ] && ! grep learner members'
    write rejoin

    say "the node starts with the machine"
    docker restart --time 60 "$RUN-n2" >/dev/null
    booted n2
    write reboot
}

runbooks() {
    say "the runbooks' commands work as root, and as the node's user"
    prints n1 'export QUORATE_CONFIG=/etc/quorate.toml
        QUORATE_TOKEN=$(quorate auth recover --data-dir /var/lib/quorate) quorate auth token list' root
    prints n1 'export QUORATE_CONFIG=/etc/quorate.toml
        systemctl stop quorate
        runuser -u quorate -- quorate recover --data-dir /var/lib/quorate' last_log
    on n1 'rm -rf /var/lib/quorate/state && systemctl start quorate'
    write runbooks
}

upgrade() {
    local node pid
    say "an upgrade keeps the configuration, and leaves the restart to the operator"
    on n3 'systemctl disable quorate'
    for node in "${NODES[@]}"; do
        pid=$(property "$node" MainPID)
        copy_released "$node" '\.deb$'
        on "$node" 'sha256sum /etc/quorate.toml >configuration.sum'
        prints "$node" "$(manual 'apt-get install')" 'systemctl restart quorate'
        on "$node" 'sha256sum --check configuration.sum'
        prints "$node" 'dpkg-query --show quorate' "\\s$(dpkg-deb --field "$package" Version)\$"
        has "$node" MainPID "$pid"
        has "$node" Description 'Quorate key-value store'
    done
    has n1 UnitFileState enabled
    has n3 UnitFileState disabled
    write upgrade
    for node in "${NODES[@]}"; do
        on "$node" 'systemctl restart quorate'
        write "restarted-$node"
    done
}

remove_and_purge() {
    local node
    say "removing stops the node, and purging keeps the data and the keys"
    for node in "${NODES[@]}"; do
        on "$node" 'cp -p /etc/quorate.toml saved.toml; apt-get remove --yes quorate'
        has "$node" MainPID 0
        on "$node" '[ ! -e /usr/bin/quorate ]; cmp saved.toml /etc/quorate.toml
            find /var/lib/quorate /etc/quorate -type f -exec sha256sum {} + >data.sum; grep /identity data.sum'
    done
    # n1 stays merely removed.
    for node in n2 n3; do
        prints "$node" 'apt-get purge --yes quorate' '/var/lib/quorate was kept'
        on "$node" 'sha256sum --check data.sum; getent passwd quorate; [ ! -e /etc/quorate.toml ]
            [ -z "$(dpkg-statoverride --list /etc/quorate.toml)" ]
            [ -z "$(find /etc/systemd/system -name quorate.service)" ]'
    done

    say "after a new installation, the cluster has all its data"
    for node in "${NODES[@]}"; do
        on "$node" "$(manual 'apt-get install')"
        on "$node" 'cat saved.toml >/etc/quorate.toml; systemctl start quorate'
    done
    write reinstall
}

test_cluster() {
    package=$(released "_$native\\.deb\$")
    install_package
    bootstrap
    sandbox
    reload
    no_quorum
    failures
    runbooks
    upgrade
    remove_and_purge
}
