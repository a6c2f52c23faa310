# shellcheck shell=bash
# Stands in for scp, systemd and the user 'quorate' while the manual's commands run. See ../manual.py.
# Each machine is a folder in $MACHINES, and $HOME is the current one.

# Copies a node's folder to its machine, and moves the paths in it there.
scp() {
    local target=${3#*@}
    local machine=$MACHINES/${target%%:*}
    mkdir -p "$machine"/{etc,var/lib}
    cp "$1" "$2" "$machine/${target#*:}"
    sed -Ei "s#/(etc|var/lib)/#$machine&#g" "$machine/${target#*:}"/{*.sh,*.toml}
}

install() {
    local words=()
    while (($#)); do
        case $1 in
        -o | -g) shift ;;
        *) words+=("$1") ;;
        esac
        shift
    done
    command install "${words[@]}"
}

chown() { :; }

runuser() { [[ ${*:1:3} == '-u quorate --' ]] && "${@:4}"; }

# manual.py starts the node once it is enabled. Until then, the service is inactive.
systemctl() {
    [[ $* == 'enable --now quorate' ]] || return 3
    touch "$HOME/enabled"
}
