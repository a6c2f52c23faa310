# shellcheck shell=bash
# recovery.md without an archive: one survivor of three, then a truncated log, then only a snapshot file.

cluster_id() { curl -fsS "$QUORATE_ENDPOINT/v1/status" | grep -Eo '"cluster_id": ?[0-9]+' | tr -dc 0-9; }

for n in 1 2 3; do member $n; done
ready
quorate put some/prefix/1 kept
says kept quorate get some/prefix/1
mkdir archive
quorate backup add main "file://$PWD/archive"
quorate snapshot save last.snapshot
first=$(cluster_id)
for n in 1 2; do on $n; systemctl kill quorate; done
on 3
systemctl stop quorate

printed recovery 'quorate recover --data-dir /var/lib/quorate'
output_has '^role: +voter' ^uncommitted_writes: ^last_log: ^revision_max: ^last_write_at: '^lost_end_bytes: +0'
types "$first"
printed recovery 'quorate recover --data-dir /var/lib/quorate --as-new-cluster'
output_has 'Join n1, n2 with an empty directory' "join must contain $HOST:7481" "status --wait 10m --endpoint $QUORATE_ENDPOINT"
output_has 'quorate backup set main'
# The node has no configuration file, so the service's directory is unknown.
lacks 'systemctl|node rejoin' cat block.out
test -d /var/lib/quorate/before-recovery-1
printed recovery 'systemctl start quorate && quorate status'
output_has some/prefix/1
second=$(cluster_id)
test "$second" != "$first"

on 1
printed recovery 'mv -T'
eventually says 'n1 +(voter|leader)' quorate member list
says kept quorate get some/prefix/1

quorate put lost "$(head -c 30000 /dev/urandom | base64 -w 0)"
systemctl kill quorate
on 3
systemctl stop quorate
chunks=(/var/lib/quorate/log/*.wal)
truncate -s -10000 "${chunks[-1]}"
types "$second"
printed recovery '--accept-lost-end'
output_has 'lost_end_bytes: +[1-9]' revision_before
systemctl start quorate
ready
says kept quorate get some/prefix/1
third=$(cluster_id)
systemctl kill quorate

# A salvage deletes no intact value.
types "$third"
printed runbooks '--salvage'
systemctl start quorate
ready
test "$(cluster_id)" != "$third"
says kept quorate get some/prefix/1
systemctl kill quorate

on 1
types "$first"
printed recovery '--from last.snapshot'
quorate serve --name n1 --data-dir /var/lib/quorate.new
says kept quorate get some/prefix/1
