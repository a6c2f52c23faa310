# shellcheck shell=bash disable=SC2034,SC2154,SC2329 # blocks, stage.sh and other parts use them
# The recovery runbook: a lost quorum, a return to an earlier time, and lost disks. No file is edited.

OTHER_MEMBERS=${MEMBERS#1 }
operator
HAS_WITNESS=$(quorate member list 2>&1 | grep -c '^quorate: witness' || true)
settings() { cksum machine-*/config/quorate.toml prod/*/quorate.toml; }
settings >settings.before

# The last line is the next command.
ends_with() { says "^  $1\$" tail -n 1 block.out; }
identity() { cksum </var/lib/quorate/identity && cat "$DISK/pid"; }

# Runs the commands that the last block has listed as suspended, and the runbook's last step.
resume() {
    operator
    grep -E '^  quorate (member add|backup set|sync resume)' block.out >resume.sh || true
    (($(grep -c 'add --witness' resume.sh || true) == HAS_WITNESS))
    eventually bash -eu resume.sh
    printed runbooks 'quorate status --wait'
    has_all_voters
    ((!HAS_WITNESS)) || eventually says 'on standby' quorate member list
    eventually says 'archived at revision [0-9]{10}' quorate backup run main --wait
}

# Nothing happens to a healthy cluster.
printed runbooks 'scp -p'
for n in $OTHER_MEMBERS; do scp -p prod/operator/backup.key "root@10.0.0.$n:backup.key"; done
at 1
before=$(identity)
printed runbooks 'backup.key --fence-witness   #' 1
output_has 'has not lost its quorum'
printed runbooks 'quorate node rejoin' 1
output_has 'no recovery has created'
[[ $(identity) == "$before" ]]

# The quorum is lost, and the survivor lacks writes that the archive has.
systemctl kill quorate
client_writes
client_writes
for n in $OTHER_MEMBERS; do at "$n"; systemctl kill quorate; done
at 1
systemctl start quorate
eventually says . curl -sk https://n1.example:7480/readyz
((!HAS_WITNESS)) || says 'add --fence-witness.*add --rehearse' exits_with 2 quorate node recover --yes --identity ~/backup.key
types no
printed runbooks 'backup.key --fence-witness   #' 1
output_has 'nothing was changed'
systemctl is-active quorate
types yes
printed runbooks 'backup.key --fence-witness   #'
output_has '^Source: .*archive main' '^Lost: ' 'Old data: .*before-recovery-1' '^Serving: .* on n1\.'
((!HAS_WITNESS)) || output_has '^Fenced: +the witness file:'
ends_with 'quorate node rejoin n1.example:7481'
test -s /var/lib/quorate/before-recovery-1/identity
check_ledger
at 1
before=$(identity)
printed runbooks 'backup.key --fence-witness   #'
output_has 'nothing was changed'
printed runbooks 'quorate node rejoin'
output_has 'nothing was changed'
[[ $(identity) == "$before" ]]

# The old machines return one at a time, and take no write.
for n in $OTHER_MEMBERS; do
    at "$n"
    systemctl start quorate
    eventually says 'a recovery has replaced its cluster|rejects this node|witness|leader' curl -sk "https://$HOST:7480/readyz"
    if put_at "$n" split; then false; fi
    printed runbooks 'backup.key --fence-witness   #' 1
    output_has 'already runs the recovered cluster'
    operator
    says 'claim' exits_with 1 quorate status
    at "$n"
    printed runbooks 'quorate node rejoin'
    test -s /var/lib/quorate/before-recovery-1/identity
    printed runbooks 'quorate node rejoin'
    output_has 'nothing was changed'
    test ! -e /var/lib/quorate/before-recovery-2
done
ends_with 'quorate doctor'
resume
check_ledger

# A mistake is undone on intact disks, while the cluster runs.
stop_client
eventually put_at 1 before-mistake
POINT=$(date -u +%Y-%m-%dT%H:%M:%S.%3NZ)
eventually put_at 1 mistake
at 1
types yes
# Without a witness, the old majority serves until one of its members has rejoined.
printed runbooks '--to-time' $((HAS_WITNESS ? 0 : 1))
output_has "^Source: .*archive main, up to $POINT" '^Warning: +the old cluster serves at'
ends_with 'quorate node rejoin n1.example:7481'
before=$(identity)
printed runbooks '--to-time' $((HAS_WITNESS ? 0 : 1))
output_has 'nothing was changed'
[[ $(identity) == "$before" ]]
at 4
printed runbooks '--to-time' 1
output_has 'already runs the recovered cluster'
if ((HAS_WITNESS)); then if put_at 4 split; then false; fi; else eventually put_at 4 split; fi
operator
says 'claim' exits_with 1 quorate status --wait 1m --any
for n in $OTHER_MEMBERS; do
    at "$n"
    printed runbooks 'quorate node rejoin'
done
resume
start_client
check_ledger
says '^1$' quorate get before-mistake
for key in mistake split; do exits_with 1 quorate get $key; done

# A rehearsal changes nothing, and takes the key from standard input.
at 1
before=$(identity)
says 'serve --name n1 --data-dir .*/rehearsal ' quorate node recover --rehearse rehearsal --identity - --yes <~/backup.key
test -s rehearsal/identity
says 'overlaps' exits_with 2 quorate node recover --rehearse /var/lib/quorate --yes
[[ $(identity) == "$before" ]]

# All disks are lost. The nodes wait, and not even the setup secret gives an empty cluster.
for n in $MEMBERS; do loses_disk "$n"; done
for n in $MEMBERS; do at "$n"; systemctl start quorate; done
for n in $MEMBERS; do at "$n"; eventually says 'node recover' curl -sk "https://$HOST:7480/readyz"; done
operator
printed production 'auth enable' 1
output_has 'node recover'
at 1
types yes
printed runbooks 'backup.key --fence-witness   #'
output_has '^Source: .*archive main, up to its end'
for n in $OTHER_MEMBERS; do
    at "$n"
    printed runbooks 'quorate node rejoin'
done
resume
check_ledger
exits_with 1 anonymous get before-mistake
settings | cmp - settings.before
