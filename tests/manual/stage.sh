# shellcheck shell=bash disable=SC2015
# The prelude of every scene: simulated machines with one service each, and assertions.
# Hosts, ports and paths are those of the manual, here and in the scenes; site.rs replaces them.

# Standard input is a pseudo-terminal, and standard output is its other end. Keep that end as descriptor 9.
exec 9>&1 1>&2
# Export all variables and functions to the blocks.
set -a

THREE=n1=n1.example:7481,n2=n2.example:7481,n3=n3.example:7481

# on N: later commands run on machine N, against its node. REST has the flags that a block abbreviates as '…'.
on() {
    NAME=n$1 HOST=127.0.7.$1 DISK=$SITE/machine-$1
    export QUORATE_ENDPOINT=http://$HOST:7480
    REST="--name $NAME --data-dir /var/lib/quorate --initial-cluster $NAME=$HOST:7481"
    mkdir -p /var/lib/ /etc/
}

eventually() {
    local end=$((SECONDS + 60))
    until "$@" >"$SITE/tried" 2>&1; do
        ((SECONDS < end)) || { echo "timed out: $*"; cat "$SITE/tried"; return 1; }
        sleep 0.1
    done
}

# says PATTERN COMMAND...: the command succeeds, and a line of its output matches.
says() {
    local text
    text=$("${@:2}" 2>&1) && grep -Eq -- "$1" <<<"$text" || { echo "not '$1' from ${*:2}: $text"; return 1; }
}

# lacks PATTERN COMMAND...: the command succeeds, and no line matches.
lacks() {
    local text
    text=$("${@:2}" 2>&1) && ! grep -Eq -- "$1" <<<"$text" || { echo "'$1' from ${*:2}: $text"; return 1; }
}

# exits_with CODE COMMAND...: the command exits with this code.
exits_with() {
    local code=0
    "${@:2}" || code=$?
    ((code == $1)) || { echo "exit code $code from ${*:2}"; return 1; }
}

# printed PAGE 'WORDS' [CODE]: runs a block of the manual, which exits with this code or 0. site.rs has replaced the page
# and the words with the block's file name.
printed() {
    local code=0
    [[ ! -e blocks/$1 ]] || mv "blocks/$1" "block-$1"
    cp "block-$1" block
    sed 's/^/$ /' block
    bash -eu block >block.out 2>&1 || code=$?
    cat block.out
    ((code == ${2:-0})) || { echo "exit code $code"; return 1; }
}

# output_has PATTERN...: the output of the last block matches each pattern.
output_has() { for pattern; do says "$pattern" cat block.out; done; }

# Types the answer to the next prompt.
types() { echo "$1" >&9; }

ready() { eventually curl -fsSk "${SCHEME:-http}://$HOST:7480/readyz"; }

# A fake systemctl. Its kill simulates a crash.
systemctl() {
    [[ $* != 'enable --now quorate' ]] || set -- start quorate
    [[ ${*: -1} == quorate ]] || return 5
    case ${*:1:$#-1} in
    start)
        [[ ! -e $DISK/pid ]] || return 0
        (
            QUORATE_CLIENT_ADDR=$HOST:7480 QUORATE_PEER_ADDR=$HOST:7481 bash "$DISK/unit" &
            echo $! >"$DISK/pid"
            wait || true
            rm "$DISK/pid"
        ) >>"$DISK/journal" 2>&1 &
        eventually test -s "$DISK/pid"
        ;;
    stop) [[ ! -e $DISK/pid ]] || { kill -TERM "$(<"$DISK/pid")" && eventually test ! -e "$DISK/pid"; } ;;
    restart) systemctl stop quorate && systemctl start quorate ;;
    reload) kill -HUP "$(<"$DISK/pid")" ;;
    is-active | 'is-active --quiet' | '--quiet is-active') [[ -e $DISK/pid ]] ;;
    cat) [[ -e $DISK/unit ]] && echo "ExecStart=$(<"$DISK/unit")" ;;
    kill) kill -KILL "$(<"$DISK/pid")" && eventually test ! -e "$DISK/pid" ;;
    *) return 2 ;;
    esac
}

# The program finds the function through this script.
mkdir "$SITE/bin"
printf '%s\n' '#!/bin/bash' 'systemctl "$@"' >"$SITE/bin/systemctl"
chmod +x "$SITE/bin/systemctl"
PATH=$SITE/bin:$PATH

# Makes 'quorate serve' with these flags the service of this machine, and stops the previous one.
service() {
    [[ ! -e $DISK/pid ]] || systemctl stop quorate
    echo "exec quorate serve ${*@Q}" >"$DISK/unit"
    systemctl start quorate
}

# member N FLAG...: starts one of three initial members.
member() {
    on "$1"
    service --name "$NAME" --data-dir /var/lib/quorate --zone "dc$1" --initial-cluster "$THREE" "${@:2}"
}

# alone N FLAG...: starts a single-node cluster.
alone() {
    on "$1"
    # shellcheck disable=SC2086 # several words
    quorate serve $REST "${@:2}"
}

# A hook that runs before each quorate command, with its arguments. Scenes redefine it to act within a block.
before() { :; }

# Wraps the program, so that long-running commands run in the background.
quorate() {
    before "$@"
    case "$*" in
    serve\ *) service "${@:2}" && ready ;;
    import\ *--follow*)
        (exec quorate "$@") >following 2>&1 &
        eventually says 'caught up' cat following && kill -INT $! && wait $!
        ;;
    *) command quorate "$@" ;;
    esac
}

finish() {
    (($? == 0)) || tail -n 12 machine-*/journal || true
    for DISK in "$SITE"/machine-*; do [[ ! -e $DISK/pid ]] || systemctl kill quorate; done
    echo "$SECONDS s"
}
trap finish EXIT
on 1
