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
