# For scripts/package-test: a single node from the RPM, on Debian with its rpm. That tests neither dnf nor SELinux.
# Scripts in single quotes are expanded on the machine.
# shellcheck shell=bash disable=SC2154,SC2016,SC2034

# query_rpm PACKAGE OPTION...
query_rpm() { rpm --dbpath "$work/rpm-database" --query --package "$@"; }

# build_rpm SPEC OPTION...: writes to $work/rpms.
build_rpm() {
    rpmbuild -bb --nodeps --dbpath "$work/rpm-database" --define "_topdir $work/rpmbuild" --define "_rpmdir $work/rpms" \
        --define '_build_name_fmt %%{NAME}.rpm' "$@" >"$work/output" 2>&1 || fail "$(<"$work/output")"
}

# make_earlier_rpm PACKAGE: with a lower version, another unit, and another default configuration.
make_earlier_rpm() {
    local root=$work/earlier-rpm
    mkdir "$root"
    rpm2archive - <"$1" | tar -xz -C "$root"
    sed -i 's/^Description=.*/& (earlier)/' "$root/usr/lib/systemd/system/quorate.service"
    echo '# earlier' >>"$root/etc/quorate.toml"
    sed 's/w6.xzdio/w1.gzdio/' scripts/packaging/quorate.spec >"$work/earlier.spec"
    build_rpm "$work/earlier.spec" --define "quorate_root $root" --define 'quorate_maintainer test' \
        --define "quorate_version $(query_rpm "$1" --queryformat '%{VERSION}')~earlier" --define "quorate_glibc $GLIBC_FLOOR"
    rm -rf "$root"
}

# rpm does not know what dpkg has installed. This package declares it, so that rpm still checks every dependency.
make_system_rpm() {
    on rpm 'ls /lib/*-linux-gnu/{ld-linux*,lib{c,m,dl,pthread,rt,util,gcc_s}.so.?} | /usr/lib/rpm/elfdeps --provides
        getconf GNU_LIBC_VERSION | sed "s/ / = /"'
    {
        printf '%s\n' 'Name: system' 'Version: 1' 'Release: 1' 'Summary: test' 'License: none' \
            'Provides: /bin/sh ca-certificates coreutils shadow-utils rtld(GNU_HASH)'
        sed 's/^/Provides: /' "$work/output"
        printf '%s\n' %description %files
    } >"$work/system.spec"
    build_rpm "$work/system.spec"
}

test_rpm() {
    local rpm pid machine_image=$RUN:rpm variables=() install='rpm --upgrade quorate-*.$(uname -m).rpm'
    local modes='stat -c "%U:%G %a" /var/lib/quorate /etc/quorate /etc/quorate.toml | xargs'
    grep -qF "\`$install\`" docs/start/install.md || fail "docs/start/install.md must have the command: $install"
    rpm=$(released "\\.${CPU[$native]}\\.rpm\$")
    say "making a Debian image with rpm"
    resources+=("image $machine_image")
    scripts/packaging/debian-image "$machine_image" systemd curl rpm
    boot rpm
    make_system_rpm
    make_earlier_rpm "$rpm"
    copy rpm "$work/rpms/system.rpm"
    copy rpm "$work/rpms/quorate.rpm" /opt/earlier.rpm
    copy_released rpm '\.rpm$'

    say "installing the RPM creates the user and the directories, and starts nothing"
    refused rpm "$install" 'shadow-utils is needed'
    on rpm 'rpm --install system.rpm'
    prints rpm "$install" 'systemctl enable --now quorate'
    has rpm ActiveState inactive
    has rpm UnitFileState disabled
    prints rpm 'getent passwd quorate' ':/var/lib/quorate:/usr/sbin/nologin$'
    prints rpm "$modes" '^quorate:quorate 700 root:quorate 750 root:quorate 640$'
    on rpm 'rpm --verify quorate'
    on rpm 'rpm --erase quorate; [ -d /var/lib/quorate ]; [ -d /etc/quorate ]; [ ! -e /usr/share/doc/quorate ]'

    say "an upgrade of the RPM keeps the configuration, and leaves the restart to the operator"
    on rpm 'rpm --install earlier.rpm'
    on rpm "$(manual 'put greeting')"
    pid=$(property rpm MainPID)
    on rpm 'cp /etc/quorate.toml saved.toml'
    prints rpm "$install" 'systemctl restart quorate'
    on rpm 'cmp saved.toml /etc/quorate.toml; [ -f /etc/quorate.toml.rpmnew ]'
    prints rpm 'rpm --query quorate' "^$(basename "$rpm" .rpm)\$"
    prints rpm "$modes" '^quorate:quorate 700 root:quorate 750 root:quorate 640$'
    has rpm MainPID "$pid"
    has rpm UnitFileState enabled
    has rpm Description 'Quorate key-value store'
    on rpm 'systemctl restart quorate; systemctl reload quorate'
    eventually rpm 'quorate get greeting | grep -x hello'
    serves_console_and_grpc rpm http://127.0.0.1:7480

    say "removing the RPM stops the node, and keeps the data for a new installation"
    prints rpm 'rpm --erase quorate' '/var/lib/quorate was kept'
    has rpm MainPID 0
    on rpm '[ ! -e /usr/bin/quorate ]; getent passwd quorate; cmp saved.toml /etc/quorate.toml.rpmsave
        [ -z "$(find /etc/systemd/system -name quorate.service)" ]'
    on rpm "$install; mv /etc/quorate.toml.rpmsave /etc/quorate.toml; systemctl start quorate"
    eventually rpm 'quorate get greeting | grep -x hello'
}
