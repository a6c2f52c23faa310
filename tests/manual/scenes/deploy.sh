# shellcheck shell=bash
# deploy.md, upgrade.md, membership.md, the support bundle, and the histories of testing.md.

member 2
member 3
on 1
printed deploy '--initial-cluster'
for n in 3 2 1; do on $n; ready; done
printed deploy 'quorate doctor'
output_has FSYNC 'n1 .*dc1' 'n3 .*dc3'
printed monitoring '--bundle'
output_has 'reports from n1, n2, n3' members/n3/settings.json

export QUORATE_ENDPOINT=http://n1.example:7480,http://n2.example:7480,http://n3.example:7480
printed testing 'quorate workload'
test -s run.history

on 1
process=$(<"$DISK/pid")
printed upgrade 'systemctl stop'
test "$(<"$DISK/pid")" != "$process"

eventually quorate leader transfer n3
printed deploy 'leader transfer'
eventually says n2 quorate leader show

on 4
printed membership '--join'
eventually says 'n4 +(voter|leader)' quorate member list

# Restarts a member on another peer address, while it still advertises the old one.
moved() (
    member "$1" --peer-addr "10.0.1.$1:7481" --advertise-peer-addr "10.0.0.$1:7481"
    eventually quorate list --consistency stale
)
moved 3
printed membership 'member set n3 --peer-addr'
eventually says 'n3 .*10.0.1.3:7481' quorate member list
on 3
ready

on 4
before() {
    case "$*" in
    'member promote n3') eventually says 'n3 +learner' quorate member list ;;
    'member remove n3'*) eventually says 'n3 +(voter|leader)' quorate member list ;;
    'member set n2'*) moved 2 ;;
    'member set n1'*) (on 2 && ready) ;;
    esac
}
printed membership 'member remove'
eventually lacks n3 quorate member list
says 'm2 .*10.0.1.2:7481' quorate member list
eventually says n1 quorate leader show
