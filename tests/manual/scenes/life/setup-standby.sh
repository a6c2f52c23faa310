# shellcheck shell=bash disable=SC2034,SC2154,SC2329 # blocks, stage.sh and other parts use them
# standby.md: a standby of 'prod' on the machines 101 to 103, a switchover and back, and a failover.

include life/updates

# An application that was set up before there was a standby.
operator
cp prod/operator/ca.crt shop-ca.crt
echo 'correct horse' >shop.password
quorate auth role set shop read:shop/ write:shop/
quorate auth user set shop --role shop --password <shop.password
shop() { quorate --endpoint "$(quorate context endpoints "$1")" --cacert shop-ca.crt --login shop --password-file shop.password "${@:2}"; }
shop prod put shop/1 'at prod'
is_following() { eventually says 'dr +following' quorate sync list --context "$1"; }

mkdir bucket-standby
says 'a prefix of its own' exits_with 2 quorate init standby --standby-of prod --backup s3://bucket/prefix --node s1=10.0.1.1,zone=dc4
printed standby 'quorate init standby'
output_has 'quorate sync add dr --context standby .*--copy-users'
lacks 'quorate_|SECRET|PRIVATE' cat block.out
exits_with 1 grep -rF -e "$(<prod/operator/root.token)" -e "$(<standby/operator/root.token)" standby/s[123]
grep -E '^ +scp ' block.out | bash -eu
copy_folders
printed standby 'quorate init standby' 2
output_has 'already has a cluster'
says 'belongs to a standby' exits_with 2 quorate tls init --dir standby/operator --node s9=10.0.1.9
for n in 101 102 103; do
    at $n
    printed standby 'install.sh'
done
reload_nodes
printed standby 'sync add dr'
is_following standby
eventually says '^at prod$' shop standby get shop/1
exits_with 1 shop standby put shop/1 refused
eventually lacks 'standby_' quorate doctor --context standby --output json

printed standby 'switch dr --context standby'
eventually shop standby put shop/1 'at the standby'
exits_with 1 shop prod put shop/1 refused
is_following prod
printed standby 'switch dr --context prod'
eventually says '^at the standby$' shop prod get shop/1
eventually shop prod put shop/1 'back at prod'
is_following standby

printed standby 'sync promote'
eventually shop standby put shop/2 'only at the standby'
(
    # The scene goes on with 'prod', so the standby returns as the mirror: the two contexts swap their names.
    XDG_CONFIG_HOME=$SITE/swapped
    mkdir -p swapped/quorate
    sed 's/contexts\.prod]/contexts.standby]/; t; s/contexts\.standby]/contexts.prod]/' .config/quorate/contexts.toml \
        >swapped/quorate/contexts.toml
    printed standby 'sync rejoin'
)
says shop/2 cat before.jsonl
is_following standby
eventually says '^back at prod$' shop standby get shop/1
