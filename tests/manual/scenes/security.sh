# shellcheck shell=bash disable=SC2034,SC2329 # blocks and stage.sh use them
# tls.md and contexts.md on one machine; authentication.md, jwt.md and audit-log.md on others.

SCHEME=https REST=${REST#--name n1}
printed tls 'tls init'
output_has '"cluster_id"' READY
exits_with 60 curl -sS https://n1.example:7480/v1/status
(
    unset QUORATE_ENDPOINT QUORATE_CACERT
    printed contexts 'context set prod'
    output_has 'n1 +leader' '\* +prod' 'cacert: .*/tls/ca.crt'
    quorate put through-context 1
    quorate context use --none
)

SCHEME=http
alone 2
before() { echo "${QUORATE_TOKEN:-}" >root.token; }
printed authentication 'auth role set' <<<'correct horse'
before() { :; }
says unauthenticated curl -sS "$QUORATE_ENDPOINT/v1/kv/app/1"
QUORATE_TOKEN=$(grep -Eo '^[^ ]{30,}$' block.out)
quorate put app/1 allowed
exits_with 1 quorate put config/1 refused
QUORATE_TOKEN=$(quorate auth sign-in ada <<<'correct horse')
quorate put secrets/1 hidden

printed jwt '--jwt-keys'
QUORATE_TOKEN=$JWT says hidden quorate get secrets/1
printed jwt 'claim:realm_access'
QUORATE_TOKEN=$JWT says 'admin, app' quorate auth status
echo 'correct horse' >ada.password
QUORATE_TOKEN='' says hidden quorate --login ada --password-file ada.password get secrets/1

QUORATE_TOKEN=$(<root.token)
quorate auth disable
printed audit-log 'audit search'
output_has ' ada ' '"hash"'
quorate get secrets/1
eventually says secrets/1 quorate audit search --key secrets/1

openssl rand -hex 32 >setup.secret
unset QUORATE_TOKEN
alone 3 --setup-secret-file setup.secret
exits_with 1 quorate auth enable
QUORATE_TOKEN=$(<setup.secret)
printed authentication 'auth role set' <<<'correct horse'
exits_with 1 quorate put app/1 refused
