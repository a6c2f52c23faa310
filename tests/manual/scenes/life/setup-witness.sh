# shellcheck shell=bash disable=SC2034,SC2154,SC2329 # blocks, stage.sh and other parts use them
# topology.md: two sites and a witness, with the steps that 'init' prints.

mkdir bucket-witness
operator
two_sites() { quorate init prod --backup s3://bucket/prefix --node n1=n1.example,zone=dc1 --node n2=n2.example,zone=dc2 "$@"; }
says '1 in dc1, 2 in dc2' exits_with 2 two_sites --node n3=n3.example,zone=dc2 --witness s3://bucket/prefix-witness
says 'a prefix of its own' exits_with 2 two_sites --witness s3://bucket/prefix
test ! -e prod

printed topology 'quorate init'
grep -E '^ +quorate member add --witness' block.out >witness.sh
grep -E '^ +scp ' block.out | bash -eu
MEMBERS='1 2'
for n in $MEMBERS; do
    at "$n"
    printed production 'install.sh'
done
operator
printed production 'auth enable'
eventually bash -eu witness.sh
bash -eu witness.sh
eventually says 'on standby; dc1 or dc2 can fail' quorate member list

# A running cluster gets the same step, and no new files.
says 'up to date' quorate init prod --witness s3://bucket/prefix-witness
quorate init prod --witness s3://bucket/prefix-witness | grep -Fxf witness.sh
