# shellcheck shell=bash disable=SC2015
# What stands in front of every scene: machines with one service each, and words to look at what a block did.
# Hosts, ports and paths are those of the manual, here and in the scenes; site.rs replaces them.

# Standard output comes as the keyboard of the terminal that is standard input.
exec 9>&1 1>&2
# Blocks have all variables and functions.
set -a

THREE=n1=n1.example:7481,n2=n2.example:7481,n3=n3.example:7481

# on N: what follows happens on machine N, and asks its node. REST is what a block leaves out of 'quorate serve'.
on() {
    NAME=n$1 HOST=127.0.7.$1 DISK=$SITE/machine-$1
    export QUORATE_ENDPOINT=http://$HOST:7480
    REST="--name $NAME --data-dir /var/lib/quorate --initial-cluster $NAME=$HOST:7481"
    mkdir -p /var/lib/ /etc/
}

eventually() {
    local end=$((SECONDS + 60))
    until "$@" >"$SITE/tried" 2>&1; do
        ((SECONDS < end)) || { echo "never: $*"; cat "$SITE/tried"; return 1; }
        sleep 0.1
    done
}

# says PATTERN COMMAND...: it succeeds, and a line of what it prints fits.
says() {
    local text
    text=$("${@:2}" 2>&1) && grep -Eq -- "$1" <<<"$text" || { echo "not '$1' from ${*:2}: $text"; return 1; }
}

# lacks PATTERN COMMAND...: it succeeds, and no line fits.
lacks() {
    local text
    text=$("${@:2}" 2>&1) && ! grep -Eq -- "$1" <<<"$text" || { echo "'$1' from ${*:2}: $text"; return 1; }
}

# ends CODE COMMAND...
ends() {
    local code=0
    "${@:2}" || code=$?
    ((code == $1)) || { echo "exit code $code from ${*:2}"; return 1; }
}

# Runs the block that site.rs has put in the place of page and words.
printed() {
    mv "blocks/$1" block
    sed 's/^/$ /' block
    bash -eu block >told 2>&1 || { cat told; return 1; }
    cat told
}

# told PATTERN...: the last block has printed each.
told() { for pattern; do says "$pattern" cat told; done; }

# What the operator answers to the next question.
types() { echo "$1" >&9; }

ready() { eventually curl -fsSk "${SCHEME:-http}://$HOST:7480/readyz"; }

# Beside start and stop: 'kill' is a crash.
systemctl() {
    [[ $2 == quorate ]] || return 5
    case $1 in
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
    stop) kill -TERM "$(<"$DISK/pid")" && eventually test ! -e "$DISK/pid" ;;
    kill) kill -KILL "$(<"$DISK/pid")" && eventually test ! -e "$DISK/pid" ;;
    *) return 2 ;;
    esac
}

# Makes 'quorate serve' with these flags the service of this machine, in the place of one that runs.
service() {
    [[ ! -e $DISK/pid ]] || systemctl stop quorate
    echo "exec quorate serve ${*@Q}" >"$DISK/unit"
    systemctl start quorate
}

# member N FLAG...: starts one of three first members.
member() {
    on "$1"
    service --name "$NAME" --data-dir /var/lib/quorate --zone "dc$1" --initial-cluster "$THREE" "${@:2}"
}

# alone N FLAG...: a cluster of one.
alone() {
    on "$1"
    # shellcheck disable=SC2086 # several words
    quorate serve $REST "${@:2}"
}

# What an operator does between the commands of a block; a scene may define it anew. It is given the next one's arguments.
before() { :; }

# The program; what does not end by itself runs as in a terminal of its own.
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
