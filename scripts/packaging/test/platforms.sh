# For scripts/package-test: the other architecture under emulation, and the oldest glibc.
# shellcheck shell=bash disable=SC2154,SC2034

readonly SERVE=(serve --name n1 --data-dir /var/lib/quorate --initial-cluster n1=127.0.0.1:7481)

# start_on ARCHITECTURE CONTAINER IMAGE COMMAND...: also has the tarball's program, as /quorate. Sets `launcher`, which
# must precede each program in that container.
start_on() {
    local program options=()
    program=$(unpack_program "$1")
    launcher=()
    if [ "$1" != "$native" ]; then
        launcher=(/emulator)
        options=(--volume "$(emulator "$1"):/emulator:ro")
    fi
    resources+=("container $2")
    docker run --detach --name "$2" --network none --cap-drop ALL --volume "$program:/quorate:ro" "${options[@]}" \
        --env LD_BIND_NOW=1 --entrypoint '' "$3" "${launcher[@]}" "${@:4}" >/dev/null 2>"$work/output" || fail "$(<"$work/output")"
}

# stores CONTAINER ENDPOINT: the tarball's program writes a key, and reads it.
stores() {
    local client=(docker exec "$1" "${launcher[@]}" /quorate) deadline=$((SECONDS + WAIT_SECONDS_MAX))
    until "${client[@]}" put greeting hello --endpoint "$2" >"$work/output" 2>&1; do
        [[ $SECONDS -lt $deadline && $(docker inspect --format '{{.State.Running}}' "$1") == true ]] ||
            fail "the node in $1 accepts no write: $(<"$work/output")"$'\n'"$(docker logs "$1" 2>&1)"
        sleep 0.5
    done
    equal "the value in $1" "$("${client[@]}" get greeting --endpoint "$2")" hello
}

image_settings() {
    docker image inspect --format \
        '{{with .Config}}{{.User}} {{.WorkingDir}} {{.Volumes}} {{.ExposedPorts}} {{.Entrypoint}} {{.Cmd}} {{.Env}}{{end}}' "$1"
}

# emulate ARCHITECTURE
# shellcheck disable=SC2016
emulate() {
    local container=$RUN-$1 launcher suffix
    say "a node in the image for $1, under emulation"
    load_images "$1"
    start_on "$1" "$container" "$RUN:$1" /usr/local/bin/quorate "${SERVE[@]}"
    stores "$container" http://127.0.0.1:7480
    docker exec "$container" /emulator /usr/bin/cmp /quorate /usr/local/bin/quorate
    equal "the user in $container" "$(docker exec "$container" /emulator /usr/bin/id)" \
        'uid=10001(quorate) gid=10001(quorate) groups=10001(quorate)'
    docker exec "$container" /emulator /bin/bash -ec '[ -s /etc/ssl/certs/ca-certificates.crt ]
        [ -s /usr/local/share/doc/quorate/THIRD-PARTY-LICENSES ]
        [ -w /tmp ]'
    stops "$container"

    say "a node in the image for $1 that replaces etcd's, and etcdctl as its probe"
    start_on "$1" "$container-etcd" "$RUN:$1-etcd" /usr/local/bin/etcd
    stores "$container-etcd" http://127.0.0.1:2379
    docker exec "$container-etcd" /emulator /usr/local/bin/etcdctl endpoint health --command-timeout 60s --dial-timeout 60s
    stops "$container-etcd"

    [[ ${architectures[*]} == *$native* ]] || return 0
    say "the images for $1 have the settings of those for $native"
    load_images "$native"
    for suffix in '' -etcd; do
        equal "the configuration of $RUN:$1$suffix" "$(image_settings "$RUN:$1$suffix")" "$(image_settings "$RUN:$native$suffix")"
    done
}

test_emulated() {
    local architecture
    [ "${architectures[*]}" != "$native" ] || skipped="the release has only $native"
    for architecture in "${architectures[@]}"; do
        [ "$architecture" = "$native" ] || emulate "$architecture"
    done
}

# on_oldest_glibc ARCHITECTURE: the container has nothing but that glibc, which is CentOS 7's.
on_oldest_glibc() {
    local -A package=([amd64]=sysroot_linux-64 [arm64]=sysroot_linux-aarch64)
    local name=$RUN-glibc-$1 prefix=$work/glibc-$1 launcher
    say "a node for $1 on glibc $GLIBC_FLOOR"
    micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge \
        "${package[$1]}=$GLIBC_FLOOR" >/dev/null
    resources+=("image $name")
    tar --create --directory "$prefix/${CPU[$1]}-conda-linux-gnu/sysroot" lib lib64 | docker import - "$name" >/dev/null
    rm -rf "$prefix"
    start_on "$1" "$name" "$name" /quorate "${SERVE[@]}"
    # By name, so that this glibc resolves it.
    stores "$name" http://localhost:7480
    stops "$name"
}

test_glibc() {
    local architecture program glibc
    if ! command -v micromamba >/dev/null; then
        skipped="micromamba is not installed"
        return
    fi
    for architecture in "${architectures[@]}"; do
        program=$(unpack_program "$architecture")
        glibc=$(glibc_of "$program")
        if [ "$glibc" = "$GLIBC_FLOOR" ]; then
            on_oldest_glibc "$architecture"
        else
            skipped+="${skipped:+; }the program for $architecture needs glibc $glibc"
        fi
    done
}
