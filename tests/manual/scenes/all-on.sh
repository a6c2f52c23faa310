# shellcheck shell=bash disable=SC2034,SC2329 # blocks and stage.sh use them
# The runbooks with TLS, users, encryption, audit, quotas, leases, a mirror, a feed and an archive all on.
#
# The cluster begins as 11088eb left it, on the machines 1 to 3; the source of its mirror is machine 11.

# The manual's examples are for a cluster without TLS.
# shellcheck disable=SC2016 # the blocks contain the variable by name
sed -i 's|http://127.0.7.|https://127.0.7.|g; s|http://${HOST}|https://${HOST}|g' blocks/*
SCHEME=https QUORATE_CACERT=$SITE/tls/ca.crt CURL_CA_BUNDLE=$SITE/tls/ca.crt

mkdir fixture
tar -xzf "$REPOSITORY/tests/fixtures/cluster-11088eb.tar.gz" -C fixture
mv fixture/archive bucket
cp fixture/key.txt key.txt
cp -R fixture/n1/sync-files sync-files
RECIPIENT=$(grep -Eo 'age1[a-z0-9]{50,}' key.txt)
ROOT=$(<fixture/root.token) BILLING=$(<fixture/billing.token)
quorate tls init --node n1=n1.example --node n2=n2.example --node n3=n3.example --node n4=10.0.0.4 --node n11=10.1.0.1
cp tls/ca.crt sync-files/

# at N: as 'on', for an administrator. 'serve', 'recover' and 'restore' find the machine's settings through the environment.
at() {
    on "$1"
    QUORATE_ENDPOINT=https://$HOST:7480 QUORATE_CONFIG=/etc/quorate.toml QUORATE_TOKEN=$ROOT
    (($1 != 11)) || QUORATE_TOKEN=$(<fixture/source.token)
}

for n in 1 2 3 4 11; do
    at $n
    cat >/etc/quorate.toml <<SETTINGS
tls_cert = "$SITE/tls/$NAME.crt"
tls_key = "$SITE/tls/$NAME.key"
tls_ca = "$SITE/tls/ca.crt"
encryption_key_from = "$SITE/fixture/data.key"
audit = "write:"
SETTINGS
    ((n == 11)) || cat >>/etc/quorate.toml <<SETTINGS
[[backup]]
name = "main"
url = "s3://bucket/prefix"
recipients = ["age1..."]
flush_interval = "100ms"
SETTINGS
    [[ ! -d fixture/$NAME ]] || mv "fixture/$NAME" /var/lib/quorate
done

# http TOKEN METHOD PATH [BODY]: the body of the response, and its status in a last line.
http() { curl -sS -w '\n%{http_code}\n' ${1:+-H "Authorization: Bearer $1"} -X "$2" ${4:+-d "$4"} "$QUORATE_ENDPOINT$3"; }
answers() { says "^$1\$" http "${@:2}"; }
number() { grep -Eo "\"$1\": ?[0-9]+" | head -n 1 | tr -dc 0-9; }
cluster_id() { http "$ROOT" GET /v1/status | number cluster_id; }
votes() { eventually says " n$1 +(voter|leader)" quorate member list; }
# The exit code is 1 while any alarm is active, also one about the disk of this machine.
alarms() { quorate alarms || (($? == 1)); }
give_sync_files() { mkdir -p /var/lib/quorate/sync-files && cp sync-files/* /var/lib/quorate/sync-files/; }

# Where the mirrored keys are written, and where they arrive.
WRITER=11 READER=
STEPS=() FENCE=0

check_permissions() {
    answers 401 '' GET /v1/kv/config/colour
    answers 401 '' GET '/v1/kv/config/colour?consistency=stale'
    answers 401 "$(<fixture/revoked.token)" GET /v1/kv/config/colour
    answers blue "$BILLING" GET /v1/kv/config/colour
    answers 403 "$BILLING" PUT /v1/kv/config/colour black
    answers 403 "$BILLING" PUT /v1/auth/users/billing '{"roles": ["admin"]}'
}

check_data() {
    local listed step
    listed=$(http "$ROOT" GET /v1/kv)
    for step in "${STEPS[@]}"; do
        says "\"key\": ?\"app/steps/$step\", ?\"value\": ?\"telltale-$step\"" echo "$listed"
    done
    says "\"$(seq -f %05g 0 999 | tr -d '\n')\"" echo "$listed"
    lacks '"queue/1"' echo "$listed"
}

# The fixture's lease still exists, and fencing tokens only grow.
check_leases() {
    local token
    says '"app/leased"' http "$BILLING" GET /v1/leases/77
    answers 200 "$BILLING" POST /v1/leases/77/keepalive
    token=$(http "$BILLING" POST /v1/locks/app/nightly '{"lease": 77}' | number fencing_token)
    test "$token" -gt "$FENCE"
    FENCE=$token
    answers 200 "$BILLING" DELETE '/v1/locks/app/nightly?lease=77'
}

check_syncs() {
    eventually says "\"subject\":\"orders/$1\"" cat hooked
    (at "${READER:-$2}" && eventually says "^$1\$" quorate get "shop/$1" && answers 409 "$QUORATE_TOKEN" PUT "/v1/kv/shop/$1" refused)
}

# check STEP N...: everything works on the members N, and nothing of the earlier steps is lost.
check() {
    local n
    echo "=== $1, after $SECONDS s"
    for n in "${@:2}"; do at "$n" && ready; done
    STEPS+=("$1")
    eventually answers '20[01]' "$BILLING" PUT "/v1/kv/app/steps/$1?durability=offsite" "telltale-$1"
    answers 201 "$BILLING" PUT "/v1/kv/app/brief/$1?ttl=1s" brief
    answers 201 "$ROOT" PUT "/v1/kv/orders/$1" paid
    (at "$WRITER" && eventually quorate put "shop/$1" "$1")
    answers 507 "$BILLING" PUT /v1/kv/app/small/2 'over the quota'
    answers 200 "$BILLING" GET /v1/outcomes/first
    check_leases
    says "app/steps/$1" quorate audit search --user billing --key "app/steps/$1"
    quorate audit verify
    check_syncs "$1" "$n"
    for n in "${@:2}"; do
        at "$n"
        check_permissions
        check_data
        exits_with 1 grep -r --exclude-dir audit telltale- /var/lib/quorate
    done
    eventually answers 404 "$BILLING" GET "/v1/kv/app/brief/$1"
    eventually lacks 'backup_|sync_|audit_|certificate_' alarms
}

# The syncs of the fixture name the addresses of the run that made it.
declare_syncs() {
    eventually quorate sync add shop --from https://10.1.0.1:7480 --data shop/ --overwrite \
        --remote-token-file remote.token --remote-cacert ca.crt
    quorate sync add hook --to https://hooks.example/quorate --data orders/ --secret-file hook.secret --overwrite
}

# A new cluster has its syncs paused, and raises an alarm for that.
resume_syncs() {
    eventually says sync_paused alarms
    quorate sync resume shop
    quorate sync resume hook
}

# The fixture ages, and an archive without a recent verification and drill raises alarms.
quorate backup verify s3://bucket/prefix --identity key.txt
quorate backup drill s3://bucket/prefix --identity key.txt

# Upgrade.
for n in 11 1 2 3; do
    at $n
    give_sync_files
    ((n != 11)) || echo "$ROOT" >/var/lib/quorate/sync-files/remote.token
    peers=$THREE
    ((n != 11)) || peers=n11=10.1.0.1:7481
    service --name "$NAME" --data-dir /var/lib/quorate --initial-cluster "$peers"
done
for n in 11 1 2 3; do at $n && ready; done
eventually lacks 'http:' quorate member list
declare_syncs
check opened 1 2 3
at 2
printed upgrade 'systemctl stop'
says 'format level 12' quorate level show
check upgraded 1 2 3

# A crash of all members.
for n in 1 2 3; do at $n && systemctl kill quorate; done
for n in 1 2 3; do at $n && systemctl start quorate; done
check restarted 1 2 3

# The administrator's token is lost.
printed runbooks 'auth recover'

# A drill, on an archive that both programs have written.
revision=$(http "$ROOT" PUT '/v1/kv/drilled?durability=offsite' 1 | number mod_revision)
quorate backup drill s3://bucket/prefix --identity key.txt --to-revision "$revision"
quorate backup verify s3://bucket/prefix --level 4 --identity key.txt
quorate audit verify s3://bucket/prefix --identity key.txt

# The quorum is lost; n3 survives.
old_cluster=$(cluster_id)
for n in 1 2 3; do at $n && systemctl kill quorate; done
# The archive may be an entry ahead of n3.
sed -i "/^recipients/a identity_file = \"$PWD/key.txt\"" /etc/quorate.toml
printed recovery 'quorate recover --data-dir /var/lib/quorate'
output_has '^archives: .*main .(not_)?newer'
types "$old_cluster"
printed recovery 'quorate recover --data-dir /var/lib/quorate --as-new-cluster'
output_has 'quorate sync resume shop' 'quorate sync resume hook'
sed -i /^identity_file/d /etc/quorate.toml
printed recovery 'systemctl start quorate && quorate status'
at 1
printed recovery 'mv -T'
give_sync_files
at 2
rm -r /var/lib/quorate
quorate serve --name n2 --data-dir /var/lib/quorate --join n3.example:7481
give_sync_files
votes 1
votes 2
resume_syncs
check recovered 1 2 3

# A member is replaced, and leads.
systemctl kill quorate
at 4
printed runbooks '--replaces n3'
votes 4
eventually lacks n3 quorate member list
eventually says sync_files_missing alarms
give_sync_files
eventually quorate leader transfer n4
check replaced 1 2 4

# All disks are gone.
rm -r "bucket/$(printf %016x "$old_cluster")"
for n in 4 2 1; do at $n && systemctl kill quorate && rm -r /var/lib/quorate; done
types yes
printed recovery '--data-dir /var/lib/quorate --name n1 --peer-addr'
give_sync_files
printed recovery 'quorate serve --name n1 --data-dir /var/lib/quorate --config'
at 2
printed recovery 'quorate serve --name n2'
give_sync_files
votes 2
resume_syncs
check restored 1 2
printed recovery 'quorate backup status'

# With a witness, one of the two serves alone.
mkdir witness
answers 403 "$BILLING" POST /v1/cluster/witness "{\"url\": \"file://$SITE/witness\"}"
eventually quorate member add --witness "$SITE/witness"
systemctl kill quorate
at 1
eventually says witness_engaged alarms
STEPS+=(engaged)
eventually answers '20[01]' "$BILLING" PUT '/v1/kv/app/steps/engaged?durability=offsite' telltale-engaged
check_permissions
check_leases
eventually quorate put orders/engaged paid
(at 11 && eventually quorate put shop/engaged engaged)
check_syncs engaged 1
at 2
systemctl start quorate
ready
eventually says 'on standby' quorate member list

# Switchover, while the source has a lock and a key with a TTL.
at 11
answers 201 "$QUORATE_TOKEN" POST /v1/leases '{"id": 88, "ttl_seconds": 3600}'
source_fence=$(http "$QUORATE_TOKEN" POST /v1/locks/shop/till '{"lease": 88}' | number fencing_token)
quorate put shop/brief brief --ttl 1h
at 1
printed syncs 'sync switch'
lacks '^shop' quorate sync list
WRITER=1 READER=11
check switched 1 2
# Both keys still have a lease, and the next holder's fencing token is greater.
for prefix in shop/brief shop/till/; do
    quorate lease revoke "$(http "$ROOT" GET "/v1/kv?prefix=$prefix" | number lease)"
    lacks "$prefix" quorate list shop/
done
test "$(http "$ROOT" POST /v1/locks/shop/till '{"lease": 77}' | number fencing_token)" -gt "$source_fence"
