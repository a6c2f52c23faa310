# shellcheck shell=bash
# syncs.md: the source on the machines 11 and 12, the mirror on 21.

# follows N: after the first copy, a write on machine N is replicated to the current machine.
follows() {
    eventually says following quorate sync list
    (on "$1" && quorate put shop/2 "from $1")
    eventually says "from $1" quorate get shop/2
}

alone 11
quorate put shop/1 first
on 12
quorate serve --name n12 --data-dir /var/lib/quorate --join 10.1.0.1:7481 --learner
alone 21
printed syncs 'sync add shop'
eventually says first quorate get shop/1
exits_with 1 quorate put shop/1 refused
follows 11

printed syncs 'sync switch'
eventually says 'no syncs' quorate sync list
on 11
follows 21
printed syncs 'sync switch'
eventually says 'no syncs' quorate sync list

on 21
follows 11
(on 11 && systemctl kill quorate)
printed syncs 'sync promote'
quorate put shop/3 third

on 11
systemctl start quorate
ready
quorate put shop/4 'never replicated'
# The second command is for the promoted cluster.
before() { [[ $1 != import ]] || on 21; }
printed syncs 'sync rejoin'
output_has 'written: +1$'
says shop/4 cat before.jsonl
eventually says third quorate get shop/3
eventually lacks shop/4 quorate list shop/

# Users: 11 is the source again, and 21 its standby.
on 11
quorate sync promote shop
SOURCE_ROOT=$(quorate auth enable)
export QUORATE_TOKEN=$SOURCE_ROOT
printed syncs 'auth user set mirror'
for machine in 11 12 21; do
    on "$machine"
    mkdir -p /var/lib/quorate/sync-files
    cp mirror.token /var/lib/quorate/sync-files/
done
unset QUORATE_TOKEN
STANDBY_ROOT=$(quorate auth enable)
export QUORATE_TOKEN=$STANDBY_ROOT
printed syncs 'sync add orders'
eventually says mirror quorate auth user list
printed syncs 'copy-users orders --stop'
output_has 'orders does not copy users' 'orders copies users \(users: 1,'
eventually lacks 'locked out|stale' quorate doctor
unset QUORATE_TOKEN

# Certificates: 22 mirrors 13, first with a CA of its own.
export SCHEME=https
quorate tls init --dir source --node n13=127.0.7.13 --node n22=127.0.7.22
quorate tls init --dir own --node n22=127.0.7.22 --days 20
cat source/ca.crt own/ca.crt >both.crt
export QUORATE_CACERT=both.crt
alone 13 --tls-cert source/n13.crt --tls-key source/n13.key --tls-ca source/ca.crt
alone 22 --tls-cert own/n22.crt --tls-key own/n22.key --tls-ca own/ca.crt
export QUORATE_ENDPOINT=https://$HOST:7480
mkdir -p /var/lib/quorate/sync-files
cp both.crt /var/lib/quorate/sync-files/
quorate sync add shop --from https://10.1.0.3:7480 --data shop/ --remote-cacert both.crt
eventually says "does not verify https://$HOST.*--standby-of SOURCE" quorate doctor
says "certificate of n22 expires at .*init CLUSTER --renew" quorate doctor
cp source/n22.crt source/n22.key source/ca.crt own/
systemctl stop quorate
systemctl start quorate
ready
# The test machine's disk may be full or slow.
without_disk_alarms() { quorate doctor >doctor.txt && grep -v 'alarm disk_' doctor.txt; }
eventually lacks '^warning:' without_disk_alarms
says '^n22 +20[0-9-]+T[0-9:.]+Z +20[0-9-]+T' quorate doctor
