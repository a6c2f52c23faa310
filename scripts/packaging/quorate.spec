# The RPM of scripts/release, which defines the macros quorate_*. It behaves like the package of debian/.
# It uses no macro of a distribution, because it is built on Debian.

# Formats that RHEL 8 reads, also in FIPS mode, whatever the defaults of this rpmbuild are.
%global _rpmformat 4
%global _binary_payload w6.xzdio
%global _binary_filedigest_algorithm 8
# The files stay as they are in the other formats: not stripped, and not compressed again.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: quorate
Version: %{quorate_version}
Release: 1
Summary: A strongly consistent key-value store: Raft, plain HTTP, disaster recovery built in
License: MIT OR Apache-2.0
Packager: %{quorate_maintainer}
# rpmbuild adds the libraries and the symbol versions that the program needs.
Requires: glibc >= %{quorate_glibc}
Requires: ca-certificates
Requires(pre): shadow-utils
Requires(post): coreutils
# From version 4.19, rpmbuild makes a package require the owners of its files.
Provides: user(quorate) group(quorate)

%description
Quorate stores configuration, locks and coordination data. It replicates with
Raft, and has revisions, transactions, watches and leases. It serves plain HTTP
and etcd's v3 API, and archives to object stores for point-in-time recovery.

%install
cp -a "%{quorate_root}/." "%{buildroot}"

%pre
getent group quorate >/dev/null || groupadd --system quorate || exit
getent passwd quorate >/dev/null ||
    useradd --system --gid quorate --home-dir /var/lib/quorate --no-create-home --shell /usr/sbin/nologin \
        --comment Quorate quorate

%post
set -e
# Not in the package, so that rpm never removes them or resets their modes.
[ -e /var/lib/quorate ] || [ -L /var/lib/quorate ] || install -d -o quorate -g quorate -m 0700 /var/lib/quorate
[ -e /etc/quorate ] || [ -L /etc/quorate ] || install -d -o root -g quorate -m 0750 /etc/quorate
if [ -d /run/systemd/system ]; then
    systemctl --system daemon-reload >/dev/null || true
fi
# The argument is the number of versions that are installed now.
if [ "$1" -eq 1 ]; then
    echo "To start Quorate, edit /etc/quorate.toml and run: systemctl enable --now quorate"
elif [ -d /run/systemd/system ] && systemctl --quiet is-active quorate.service; then
    # No restart here: upgrading several machines at once would cost the quorum.
    echo "The Quorate node still runs the previous version. On one node at a time, run: systemctl restart quorate"
fi

%preun
if [ "$1" -eq 0 ] && command -v systemctl >/dev/null; then
    systemctl --quiet --no-reload disable quorate.service || true
    if [ -d /run/systemd/system ]; then
        systemctl stop quorate.service || true
    fi
fi

%postun
# The data, the keys that it may need, and the user that owns it all stay.
if [ "$1" -eq 0 ]; then
    if [ -d /run/systemd/system ]; then
        systemctl --system daemon-reload >/dev/null || true
    fi
    for directory in /var/lib/quorate /etc/quorate; do
        if [ -d "$directory" ]; then
            echo "$directory was kept. Remove it yourself if you no longer need it."
        fi
    done
fi

%files
# The configuration can hold credentials.
%config(noreplace) %attr(0640, root, quorate) /etc/quorate.toml
/usr/bin/quorate
/usr/lib/systemd/system/quorate.service
/usr/share/bash-completion
/usr/share/fish
/usr/share/zsh
/usr/share/quorate
%doc /usr/share/man/man1/*
%dir /usr/share/doc/quorate
%doc /usr/share/doc/quorate/README.md
%doc /usr/share/doc/quorate/docs
%license /usr/share/doc/quorate/*LICENSE*
%license /usr/share/doc/quorate/RUST-COPYRIGHT.html
