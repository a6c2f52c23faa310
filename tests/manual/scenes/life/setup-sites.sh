# shellcheck shell=bash disable=SC2034,SC2154,SC2329 # blocks, stage.sh and other parts use them
# production.md: three sites.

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
MEMBERS='1 2 3'
for n in $MEMBERS; do at "$n"; eventually says 'auth enable' curl -sk "https://$HOST:7480/readyz"; done

# The script never replaces a node's key.
cp prod/n1/data.key ~/quorate-node/
says 'data.key exists with other content' exits_with 2 bash ~/quorate-node/install.sh
cp /etc/quorate/data.key ~/quorate-node/
[[ $(</etc/quorate/data.key) == "$(<prod/n3/data.key)" ]]

says 'no cluster responds' exits_with 3 anonymous put a b --timeout 1s
says 'setup secret' curl -sk -X POST -H 'Content-Type: application/json' -d '{"members": []}' https://n1.example:7480/v1/cluster/bootstrap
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
