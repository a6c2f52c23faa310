#!/bin/bash
# Installs this folder for the service 'quorate'. Run it as root. It does not start the service.
set -eu
cd "$(dirname "$0")"

fail() {
    echo "install.sh: $1; nothing was changed" >&2
    exit 2
}
differs() { [[ -e $2 && $(<"$1") != "$(<"$2")" ]]; }

runuser -u quorate -- true || fail "can't act as the user quorate; install Quorate first, and run this as root"

files=(ca.crt node.crt node.key data.key setup.secret)
[[ ! -e store.credentials ]] || files+=(store.credentials)
for file in "${files[@]}" quorate.toml; do
    [[ -s $file ]] || fail "$file is missing; copy the whole folder"
    if differs "$file" "/etc/quorate/$file"; then
        fail "/etc/quorate/$file exists with other content; move it away if no node needs it"
    fi
done
# The packaged file has only comments and the default data directory.
if differs quorate.toml /etc/quorate.toml &&
    grep -Evq '^[[:space:]]*(#|$)|^data_dir = "/var/lib/quorate"$' /etc/quorate.toml; then
    fail "/etc/quorate.toml has other settings; move it away if no node needs it"
fi

[[ -d /etc/quorate ]] || install -d -g quorate -m 0750 /etc/quorate
install -d -o quorate -g quorate -m 0700 /var/lib/quorate
install -o quorate -g quorate -m 0600 "${files[@]}" /etc/quorate/
install -g quorate -m 0640 quorate.toml /etc/quorate.toml
runuser -u quorate -- quorate config check /etc/quorate.toml
