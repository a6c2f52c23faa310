# shellcheck shell=bash disable=SC2034,SC2154,SC2329 # blocks, stage.sh and other parts use them
# Machines that get their folders from 'quorate init'. MEMBERS has the machine numbers of the cluster 'prod'.

SCHEME=https CLIENT_PORT=:7480 PEER_PORT=:7481
mkdir bucket

# The operator's machine has the context. A node has only what was copied to its home directory.
operator() { HOME=$SITE; unset QUORATE_ENDPOINT QUORATE_CONFIG; }
at() {
    on "$1"
    HOME=$DISK/home
    unset QUORATE_ENDPOINT
    # The default of 'quorate node', on this machine.
    QUORATE_CONFIG=/etc/quorate.toml
}

# Gives each node of 'init' the ports of this scene, and replaces the manual's restore point.
quorate() {
    set -- "${@/2026-11-20T09:30:00Z/${POINT:-}}"
    command quorate "${@/,zone=/,client-port=${CLIENT_PORT#:},peer-port=${PEER_PORT#:},zone=}"
}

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

has_voters() { [[ $(quorate member list | grep -E ' (voter|leader) .*https:' | grep -Eo ' n[0-9] ' | sort | tr -d ' \n') == "$1" ]]; }
has_all_voters() { has_voters "n${MEMBERS// /n}"; }
loses_disk() { at "$1"; systemctl kill quorate; rm -r /var/lib/quorate; }
anonymous() { quorate --endpoint https://n1.example:7480 --cacert prod/operator/ca.crt "$@"; }
