# shellcheck shell=bash disable=SC2034,SC2329 # blocks and stage.sh use them
# production.md, then the runbooks on that cluster: a replacement, a restore and a lost quorum.

SCHEME=https CLIENT_PORT=:7480 PEER_PORT=:7481
mkdir bucket

# The operator's machine has the context. A node has only what was copied to its home directory.
operator() { HOME=$SITE; unset QUORATE_ENDPOINT; }
at() { on "$1"; HOME=$DISK/home; unset QUORATE_ENDPOINT; }

# Gives each node of 'init' the ports of this scene.
quorate() { command quorate "${@/,zone=/,client-port=${CLIENT_PORT#:},peer-port=${PEER_PORT#:},zone=}"; }

# Copies to a machine's home directory, and moves the paths in a node's folder into that machine.
scp() (
    target=${3%%:*}
    at "${target##*.}"
    mkdir -p "$HOME"
    cp "$1" "$2" "$HOME/${3#*:}"
    [[ ! -d $2 ]] || sed -i "s|/et[c]/|/etc/|g; s|/var/li[b]/|/var/lib/|g" ~/quorate-node/{install.sh,quorate.toml}
    echo "exec quorate serve --config /etc/quorate.toml" >"$DISK/unit"
)

# The scene has one user. 'install' records which paths the service's user gets, and 'runuser' accepts no others.
install() {
    local words=()
    [[ $* != *'-o quorate'* && $* != *'-g quorate -m 0640'* ]] || echo "${*: -1}" >>"$DISK/readable"
    while (($#)); do
        case $1 in
        -o | -g) shift ;;
        *) words+=("$1") ;;
        esac
        shift
    done
    command install "${words[@]}"
}
runuser() {
    [[ ${*:1:3} == '-u quorate --' ]] || return 2
    for word; do [[ ! -e $word ]] || grep -Fxq -- "$word" "$DISK/readable" || return 1; done
    "${@:4}"
}

has_voters() { [[ $(quorate member list | grep -E ' (voter|leader) .*dc[123].*https:' | grep -Eo ' n[0-9] ' | sort | tr -d ' \n') == "$1" ]]; }
joins_n1() { sed -Ei 's/^(initial_cluster|join) = .*/join = ["n1.example:7481"]/' /etc/quorate.toml; }
loses_disk() { at "$1"; systemctl kill quorate; rm -r /var/lib/quorate; }
files() { find prod .config -type f -exec cksum {} + | sort; ls . prod; }

# rejects PATTERN ARGUMENT...: 'init' fails with this message, and changes nothing.
rejects() {
    local earlier
    earlier=$(files)
    says "$1" exits_with 2 quorate init "${@:2}"
    [[ $(files) == "$earlier" ]]
}

operator
printed production 'quorate init'
output_has 'scp -rp prod/n3 root@n3.example:quorate-node' 'auth enable --setup-secret-file prod/operator/setup.secret'
lacks 'quorate_|SECRET|PRIVATE|[0-9a-f]{64}' cat block.out
lacks . find prod -perm /077
exits_with 1 grep -rF -e "$(<prod/operator/root.token)" -e AGE-SECRET prod/n[123]

rejects 'already has a cluster' prod --node a=n1.example --backup s3://bucket/prefix
rejects "context 'prod' already exists" prod --dir other --node a=n1.example --backup s3://bucket/prefix
rejects 'name a is used twice' other --node a=n1.example --node a=n2.example --backup s3://bucket/prefix
rejects 'has a port' other --node a=n1.example:1 --backup s3://bucket/prefix
rejects 's3://' other --node a=n1.example --backup nonsense
echo AWS_ACCESS_KEY_ID=me >half.env
rejects 'no aws_secret_access_key' other --node a=n1.example --backup s3://other --credentials-file half.env
rejects 'give one of n1, n2, n3' prod --node n4=10.0.0.4 --replaces n9
rejects "can't create prod/operator" prod --add --node n4=10.0.0.4 --node operator=10.0.0.5

printed production 'scp -rp'
at 1
printed production 'install.sh'
for n in 2 3; do at $n; bash -eu block; done
for n in 1 2 3; do at $n; ready; done

# The script never replaces a node's key.
cp prod/n1/data.key ~/quorate-node/
says 'data.key exists with other content' exits_with 2 bash ~/quorate-node/install.sh
cp /etc/quorate/data.key ~/quorate-node/
[[ $(</etc/quorate/data.key) == "$(<prod/n3/data.key)" ]]

anonymous() { quorate --endpoint https://n1.example:7480 --cacert prod/operator/ca.crt "$@"; }
says 'require-auth' exits_with 3 anonymous put a b --timeout 1s
says 'setup secret' exits_with 1 anonymous auth enable
says 'setup secret' exits_with 1 anonymous auth user set eve --role admin
operator
printed production 'auth enable'
output_has 'you are root'
lacks quorate_ cat block.out
says 'you are root' bash -eu block
exits_with 1 anonymous put a b
exits_with 1 anonymous --token-file prod/n1/setup.secret put a b
eventually says '"full":\{' quorate backup status --output json
printed production 'backup drill'
output_has '^states_compared: +[1-9]'
# Alarms clear once a second.
eventually lacks 'backup target|advertises|authentication|security' quorate doctor
says 'revision 1$' quorate put some/key kept

# A member is replaced.
loses_disk 2
operator
printed runbooks 'quorate init'
at 4
printed runbooks 'install.sh && systemctl enable'
operator
printed runbooks 'context set'
eventually has_voters n1n3n4
# The lost member may have been the archiver, whose role moves after a timeout.
eventually says 'archived at revision 1,' quorate backup run main --wait

# All disks are gone.
for n in 1 3 4; do loses_disk $n; bash ~/quorate-node/install.sh; done
operator
printed runbooks 'scp -p'
at 1
types yes
printed runbooks '-- quorate restore'
output_has 'client_url: +https://n1.example:7480'
lacks . find "$DISK" -name backup.key
operator
printed runbooks '--any'
says '^kept$' quorate get some/key
at 3
joins_n1
printed runbooks 'mv -T'
operator
eventually has_voters n1n3

# The quorum is lost.
quorate put some/key newer
cluster=$(quorate status --wait 1m --any --output json | grep -Eo '"cluster_id": ?[0-9]+' | tr -dc 0-9)
loses_disk 3
operator
printed runbooks 'scp -p'
at 1
types "$cluster"
printed runbooks '-- quorate recover'
lacks . find "$DISK" -name backup.key
operator
printed runbooks '--any'
at 4
joins_n1
printed runbooks 'mv -T'
operator
eventually has_voters n1n4
says '^newer$' quorate get some/key
exits_with 1 anonymous get some/key
eventually says 'archived at revision [0-9]{10}' quorate backup run main --wait

# What 'doctor' finds.
mkdir second
quorate backup add second "file://$SITE/second"
eventually says 'target second has no retention' quorate doctor
quorate backup set second keep.window=7d
eventually lacks 'no retention' quorate doctor
quorate member set n4 --client-url http://10.0.0.4:7480
eventually says 'n4 serves TLS, but advertises http://' quorate doctor

# A restore corrects such a URL, but only for the node that the file describes.
restore_copy() {
    quorate restore --from "file://$SITE/bucket" --cluster "$(printf %016x "$cluster")" --yes \
        --identity prod/operator/backup.key --config /etc/quorate.toml --client-url http://10.0.0.4:7480 "$@"
}
says 'needs --data-dir, --name' exits_with 2 restore_copy --data-dir copy
says 'client_url: +https://10.0.0.4:7480' restore_copy --data-dir copy --name n4 --peer-addr 10.0.0.4:7481
says 'client_url: +http://10.0.0.4:7480' restore_copy --data-dir lab --name lab --peer-addr 10.0.0.4:7481

# Only a cluster beyond loopback needs a backup. 'doctor' reaches this one at its endpoint, not at the advertised URL.
SCHEME=http
on 5
service --name n5 --data-dir /var/lib/quorate --initial-cluster n5=10.0.0.5:7481
ready
lacks 'no backup target' quorate doctor
quorate member set n5 --client-url http://n5.invalid:7480
says '"no_backup"' quorate doctor --output json
quorate doctor --bundle support.tar.gz
says '"no_backup"' tar -xzOf support.tar.gz quorate-bundle/diagnosis.json

# The list of a bucket's clusters shows which have data.
says 'last written [^,]*, revision [0-9]{10,} or later' exits_with 2 quorate restore plan --from "file://$SITE/bucket"

# A node that the old cluster did not know gets the zone and URL of its file, whatever the source of its data.
quorate snapshot save n5.snapshot
gzip -dc "$REPOSITORY/tests/manual/etcd.db.gz" >etcd.db
cat >n6.toml <<END
name = "n6"
zone = "dc6"
data_dir = "/var/lib/quorate"
peer_addr = "10.0.0.5:7481"
advertise_client_url = "http://n6.invalid:7480"
END
starts_from() {
    systemctl stop quorate
    rm -r /var/lib/quorate
    quorate "$@" --config n6.toml
    service --config "$SITE/n6.toml"
    ready
    says 'n6 .* dc6 .*n6.invalid' quorate member list --token-file prod/operator/root.token
}
starts_from restore --yes --from "file://$SITE/bucket" --cluster "$cluster" --identity prod/operator/backup.key
starts_from restore --yes --from n5.snapshot
starts_from recover --yes --as-new-cluster --from n5.snapshot --data-dir /var/lib/quorate --name n6 --peer-addr 10.0.0.5:7481
starts_from migrate --from etcd.db --data-dir /var/lib/quorate --name n6 --peer-addr 10.0.0.5:7481

# Data without authentication stays closed, and so do its hashes.
service --config "$SITE/n6.toml" --require-auth --setup-secret-file "$SITE/prod/n1/setup.secret"
ready
for method in hash hashkv; do says require-auth curl -sd '{}' "http://10.0.0.5:7480/v3/maintenance/$method"; done
