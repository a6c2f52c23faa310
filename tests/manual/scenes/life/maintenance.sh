# shellcheck shell=bash disable=SC2034,SC2154,SC2329 # blocks, stage.sh and other parts use them
# maintenance.md: a renewal, a setting, and the rotation of each key. Each node restarts once.

include life/updates

FIRST=${MEMBERS%% *} LAST=${MEMBERS##* }
installed_files() { find /etc/ -type f ! -path '*/replaced/*' -exec cksum {} + | sort; }
serves_its_folder() {
    local shown
    shown=$(openssl s_client -connect "$HOST:7480" </dev/null 2>/dev/null | openssl x509)
    [[ $shown == "$(openssl x509 -in "prod/$NAME/node.crt")" ]]
}

# refuses_folder PATTERN [OPTION...]: the script on this machine fails with this message, and changes nothing.
refuses_folder() {
    local earlier
    earlier=$(installed_files && cat "$DISK/pid")
    says "$1" exits_with 2 bash ~/quorate-node/install.sh "${@:2}"
    [[ $(installed_files && cat "$DISK/pid") == "$earlier" ]]
}

# refuses_copy PATTERN FOLDER: the same, for a copy of this folder on the last machine.
refuses_copy() {
    ssh "root@10.0.0.$LAST" rm -rf quorate-node
    scp -rp "$2" "root@10.0.0.$LAST:quorate-node"
    (at "$LAST" && refuses_folder "$1")
}
refuses_wrong_node() { refuses_copy "folder of n$FIRST, but this machine is n$LAST" "prod/n$FIRST"; }

# The round is not installed yet, so the command names the members.
stays_at_round() {
    printed maintenance '--continue' 1
    output_has "n$FIRST of prod has not installed" "n$LAST of prod has not installed"
}
next_round() {
    printed maintenance '--continue'
}

# finish_round PATTERN: installs the round that the last block has printed, and expects this of the next step.
finish_round() {
    refuses_wrong_node
    copy_folders
    stays_at_round
    reload_nodes
    # The fake reload does not wait for the node.
    eventually next_round
    output_has "$1"
}

# Certificates are renewed.
operator
cp -Rp "prod/n$LAST" older-folder
for _ in 1 2; do
    printed maintenance '--renew'
done
refuses_wrong_node
quorate init stranger --backup s3://bucket/prefix-stranger --node "n$LAST=10.0.0.$LAST,zone=dc1" >/dev/null
quorate context remove stranger
refuses_copy "another cluster's folder" "stranger/n$LAST"
copy_folders
(
    # A failed reload is rolled back.
    at "$LAST"
    earlier=$(installed_files)
    systemctl() { [[ $1 == is-active ]]; }
    says 'rolled back' exits_with 1 bash ~/quorate-node/install.sh
    [[ $(installed_files) == "$earlier" ]]
)
(
    # The check gets the service's variables.
    at "$LAST"
    mkdir -p /etc/default
    echo 'QUORATE_HISTORY="soon"' >/etc/default/quorate
    refuses_folder 'would not start'
    rm /etc/default/quorate
    # A node of release 0.3.0 keeps a setting that its folder lacks.
    mv /etc/quorate/version version.kept
    sed -i '1i audit_bytes = "1GiB"' /etc/quorate.toml
    refuses_folder 'lacks these settings.*audit_bytes'
    sed -i 1d /etc/quorate.toml
    mv version.kept /etc/quorate/version
)
reload_nodes
for n in $MEMBERS; do at "$n"; eventually serves_its_folder; done
operator
refuses_copy 'copy the newest folder' older-folder

# A setting that only the node can find wrong.
says 'history' exits_with 2 quorate init prod --set history=soon
quorate init prod --set tls_peer_allowed_cn=unknown >/dev/null
refuses_copy 'would not start' "prod/n$LAST"
quorate init prod --unset tls_peer_allowed_cn >/dev/null

# A setting and the archive's key change, with one restart for both.
printed maintenance '--set'
output_has '^Changed settings: history'
printed maintenance '--set'
output_has 'up to date'
cp prod/operator/backup.key older-backup.key
for _ in 1 2; do
    printed maintenance '--rotate backup-key'
    output_has 'round 1 of 1'
done
refuses_wrong_node
copy_folders
stays_at_round

# No node restarts while another is down. A stopped node gets its files, and stays stopped.
at "$LAST"
systemctl stop quorate
at "$FIRST"
refuses_folder 'could cost the quorum' --timeout 1
at "$LAST"
install_folder
test ! -e "$DISK/pid"
systemctl start quorate

# The others get the command at the same time, and too early.
installers=()
for n in ${MEMBERS% *}; do
    at "$n"
    bash ~/quorate-node/install.sh >"$DISK/installed" 2>&1 &
    installers+=($!)
done
for installer in "${installers[@]}"; do wait "$installer" || { cat machine-*/installed; false; }; done
for n in $MEMBERS; do
    at "$n"
    ((n == LAST)) || says 'after a restart' cat "$DISK/installed"
    install_folder
    output_has 'already has version'
    eventually says '"history": ?"2h"' curl -fsS --cacert prod/operator/ca.crt \
        -H "Authorization: Bearer $(<prod/operator/root.token)" "https://$HOST:7480/v1/settings"
done
operator
eventually next_round
output_has 'backup-key is complete'
next_round
output_has 'No rotation'
# The new file opens old and new objects. The old key alone does not.
quorate put rotated backup-key
eventually quorate backup run main --wait
eventually quorate backup verify main --level 3 --identity prod/operator/backup.key
if quorate backup verify main --level 3 --identity older-backup.key --no-proof; then false; fi

# The nodes' encryption keys.
old_key=$(<"prod/n$FIRST/data.key")
for _ in 1 2; do
    printed maintenance '--rotate data-key'
    output_has 'round 1 of 2'
done
finish_round 'round 2 of 2'
finish_round 'data-key is complete'
at "$FIRST"
lacks "$old_key" cat /etc/quorate/data.key
says "$old_key" cat prod/operator/retired-data.keys
quorate config check /etc/quorate.toml

# The CA. An application works throughout with the file that it gets in the first round.
operator
cp prod/operator/ca.crt older-ca.crt
for _ in 1 2; do
    printed maintenance '--rotate ca'
    output_has 'round 1 of 3' 'Give every application prod/operator/ca.crt'
done
cp prod/operator/ca.crt application-ca.crt
for step in 'round 2 of 3' 'round 3 of 3' 'ca is complete'; do
    finish_round "$step"
    eventually quorate put rotated "$step" --cacert application-ca.crt
done
says 'not signed by a trusted CA' exits_with 3 quorate status --cacert older-ca.crt
quorate status --wait 1m
