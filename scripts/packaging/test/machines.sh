# For scripts/package-test: assertions, and machines, which are containers that run systemd.
# shellcheck shell=bash disable=SC2154

readonly RUN=quorate-package-test-$$
readonly WAIT_SECONDS_MAX=150
# apt takes minutes on a busy disk.
readonly COMMAND_SECONDS_MAX=600
work=$(mktemp -d)
machines=()
# Removed at the end, in reverse order: "KIND NAME" for `docker KIND rm`.
resources=()
# What the commands on the machines find in their environment.
variables=()

say() { printf '==> %4d s  %s\n' "$SECONDS" "$*"; }
fail() {
    printf 'package-test: FAILED: %s\n' "$*" >&2
    exit 1
}

cleanup() {
    local status=$? name kind index
    trap - EXIT ERR
    if [ "$status" -ne 0 ]; then
        for name in "${machines[@]}"; do
            echo "--- $name"
            docker exec "$RUN-$name" journalctl --unit quorate --unit etcd --lines 25 --no-pager --output cat 2>&1 || true
        done
    fi
    for ((index = ${#resources[@]} - 1; index >= 0; index--)); do
        read -r kind name <<<"${resources[index]}"
        case $kind in
            container) docker rm --force --volumes "$name" ;;
            *) docker "$kind" rm "$name" ;;
        esac >/dev/null 2>&1 || true
    done
    rm -rf "$work"
    exit "$status"
}
trap cleanup EXIT
trap 'echo "package-test: ${BASH_SOURCE[0]}:$LINENO: $BASH_COMMAND" >&2' ERR

# attempt MACHINE SCRIPT: runs it as root in /opt.
attempt() {
    docker exec --workdir /opt "${variables[@]/#/--env=}" "$RUN-$1" \
        timeout "$COMMAND_SECONDS_MAX" bash -Eeuo pipefail -c "$2"
}

# on MACHINE SCRIPT: must succeed. Its output is shown only if it does not.
on() { attempt "$@" >"$work/output" 2>&1 || fail "on $1: $2"$'\n'"$(<"$work/output")"; }

# prints MACHINE SCRIPT PATTERN: must succeed, and print a line that matches.
prints() {
    on "$1" "$2"
    grep -qE -- "$3" "$work/output" || fail "on $1: $2"$'\n'"printed no /$3/:"$'\n'"$(<"$work/output")"
}

# refused MACHINE SCRIPT PATTERN: must fail, and print a line that matches.
refused() { prints "$1" "if $2; then exit 1; fi" "$3"; }

# eventually MACHINE SCRIPT
eventually() {
    local deadline=$((SECONDS + WAIT_SECONDS_MAX))
    until attempt "$@" >"$work/output" 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || fail "not within $WAIT_SECONDS_MAX s on $1: $2"$'\n'"$(<"$work/output")"
        sleep 0.5
    done
}

# property MACHINE NAME: prints that property of the service.
property() { attempt "$1" "systemctl show --value --property $2 quorate"; }

# has MACHINE PROPERTY VALUE
has() { prints "$1" "systemctl show --value --property $2 quorate" "^$3\$"; }

# logged MACHINE PATTERN: waits for such a line in the service's journal.
logged() { eventually "$1" "journalctl --unit quorate --output cat | grep -E -- ${2@Q}"; }

# manual WORDS: prints the one block of commands in docs/start/install.md that has these words.
manual() {
    awk -v words="$1" '
        /^```/ { if (inside && index(block, words)) { printf "%s", block; found++ } inside = ($0 == "```sh"); block = ""; next }
        inside { block = block $0 "\n" }
        END { if (found != 1) print "echo docs/start/install.md must have one such block; exit 1" }' docs/start/install.md
}

# released PATTERN: prints the path of the one file of the release that matches.
released() {
    local found
    found=$(awk '{ print $2 }' "$files/SHA256SUMS" | grep -E -- "$1") ||
        fail "$files/SHA256SUMS lists no file like /$1/; choose parts with --only"
    echo "$files/$found"
}

copy() { docker cp --quiet "$2" "$RUN-$1:${3:-/opt/}"; }

# copy_released MACHINE PATTERN: copies the files of all architectures, so that the manual's commands must choose.
copy_released() {
    local name names
    names=$(awk '{ print $2 }' "$files/SHA256SUMS" | grep -E -- "$2") ||
        fail "$files/SHA256SUMS lists no file like /$2/; choose parts with --only"
    for name in $names; do copy "$1" "$files/$name"; done
}

prepare_machines() {
    if [ -z "$machine_image" ]; then
        say "making a Debian image with systemd"
        machine_image=$RUN:machine
        resources+=("image $machine_image")
        scripts/packaging/debian-image "$machine_image" systemd curl man-db
    fi
    [[ ${resources[*]} != *network* ]] || return 0
    resources+=("network $RUN")
    docker network create --internal "$RUN" >/dev/null
}

# boot NAME [DOCKER-OPTION...]: a clean machine that the others reach as NAME.example.
boot() {
    local name=$1
    shift
    prepare_machines
    resources+=("container $RUN-$name")
    # In its own cgroup namespace, systemd sees and manages nothing but this container.
    docker run --detach --name "$RUN-$name" --hostname "$name" --network "$RUN" --network-alias "$name.example" \
        --cgroupns private --cap-add SYS_ADMIN --tmpfs /run --tmpfs /run/lock --env container=docker \
        --stop-signal SIGRTMIN+3 "$@" "$machine_image" \
        sh -c 'umount -R /sys/fs/cgroup && mount -t cgroup2 none /sys/fs/cgroup && exec /lib/systemd/systemd' \
        >/dev/null
    machines+=("$name")
    booted "$name"
    # As in Debian's own images: an fsync for each file makes apt very slow.
    on "$name" 'echo force-unsafe-io >/etc/dpkg/dpkg.cfg.d/unsafe-io'
}

booted() { eventually "$1" 'systemctl is-active multi-user.target'; }

# serves_console_and_grpc MACHINE URL: what the build embeds is in the program.
serves_console_and_grpc() {
    local file
    for file in main.js lib/api.js logo.svg; do
        prints "$1" "curl -fsS $2/console/$file | sha256sum" "^$(sha256sum <"src/console/assets/$file")"
    done
    # A Range of the key "greeting", as a gRPC frame; then the same through the JSON gateway, which needs the descriptors.
    prints "$1" "printf '\\0\\0\\0\\0\\n\\n\\bgreeting' | curl -fsS --http2-prior-knowledge --data-binary @- \
        -H 'Content-Type: application/grpc' $2/etcdserverpb.KV/Range | grep -ao hello" '^hello$'
    prints "$1" "curl -fsS -d '{\"key\": \"Z3JlZXRpbmc=\"}' $2/v3/kv/range" 'aGVsbG8='
}
