# For scripts/package-test: the crate, the contents of the release, the tarball and the image.
# shellcheck shell=bash disable=SC2154

unpack_crate() {
    [ ! -d "$work/crate" ] || return 0
    cargo package --quiet --locked --no-verify --allow-dirty --target-dir "$work/packaged"
    mkdir "$work/crate"
    tar -xzf "$work"/packaged/package/quorate-*.crate -C "$work/crate" --strip-components=1
}

test_crate() {
    local file path
    say "cargo package has every file that the build reads"
    unpack_crate
    # The console's assets and the generated gRPC code are below src/.
    diff --recursive --brief src "$work/crate/src" || fail "cargo package leaves out files of src/"
    grep -rE --only-matching --include '*.rs' 'include_(str|bytes)!\((concat!\(env!\("CARGO_MANIFEST_DIR"\), )?"[^"]+"' src \
        >"$work/includes"
    while IFS=: read -r file path; do
        path=${path%\"}
        path=${path##*\"}
        [[ $path == /* ]] || path=$(dirname "$file")/$path
        [ -f "$work/crate/$path" ] || fail "$file includes $path, which cargo package leaves out"
    done <"$work/includes"
    cargo metadata --locked --format-version 1 --filter-platform host-tuple --manifest-path "$work/crate/Cargo.toml" >/dev/null
}

test_cargo_install() {
    local source target=${CARGO_TARGET_DIR:-$PWD/target}/package-test
    local install=(cargo install --locked --target-dir "$target")
    # Cargo would take a build from other sources as up to date.
    local clean=(cargo clean --quiet --release --package quorate --target-dir "$target")
    say "cargo install from a git URL (the last commit)"
    "${clean[@]}"
    "${install[@]}" --root "$work/from-git" --git "file://$PWD" --rev "$(git rev-parse HEAD)" quorate
    say "cargo install from the output of cargo package"
    unpack_crate
    "${clean[@]}"
    "${install[@]}" --root "$work/from-crate" --path "$work/crate"
    for source in from-git from-crate; do runs_without_sources "$source" "$work/$source/bin/quorate"; done
}

# runs_without_sources MACHINE PROGRAM
runs_without_sources() {
    boot "$1"
    copy "$1" "$2" /usr/local/bin/quorate
    on "$1" 'quorate serve --name n1 --data-dir data --initial-cluster n1=127.0.0.1:7481 >log 2>&1 &'
    eventually "$1" 'quorate put greeting hello'
    serves_console_and_grpc "$1" http://127.0.0.1:7480
}

# equal WHAT ACTUAL EXPECTED
equal() { [ "$2" = "$3" ] || fail "$1 is \"$2\", but must be \"$3\""; }

# unpack_program ARCHITECTURE: prints the path of the tarball's program.
unpack_program() {
    local tarball
    tarball=$(released "-linux-$1")
    mkdir -p "$work/$1"
    tar -xzf "$tarball" -C "$work/$1" --strip-components=2 --wildcards '*/bin/quorate'
    echo "$work/$1/quorate"
}

# check_debian_fields PACKAGE ARCHITECTURE GLIBC
check_debian_fields() {
    equal "the architecture of $1" "$(dpkg-deb --field "$1" Architecture)" "$2"
    equal "Depends of $1" "$(dpkg-deb --field "$1" Depends | sed 's/ libgcc-s1,//')" "libc6 (>= $3), ca-certificates, passwd"
    equal "the archive $1" "$(ar t "$1" | xargs)" 'debian-binary control.tar.xz data.tar.xz'
}

# check_rpm_fields PACKAGE ARCHITECTURE GLIBC
check_rpm_fields() {
    # The features of rpm 4.14, in RHEL 8, that the package may need. Digest 8 is SHA-256.
    local known='rpmlib\((CompressedFileNames|FileDigests|PayloadFilesHavePrefix|PayloadIsXz|TildeInVersions)\)'
    known+='|(lib(c|m|dl|pthread|rt|util|gcc_s)|ld-linux[-a-z0-9]*)\.so\.[0-9]\(.*\)\(64bit\)|rtld\(GNU_HASH\)'
    known+='|/bin/sh|ca-certificates|coreutils|shadow-utils|glibc|config\(quorate\)|(user|group)\(quorate\)'
    equal "the format of $1" "$(query_rpm "$1" --queryformat '%{ARCH} %{PAYLOADCOMPRESSOR} %{FILEDIGESTALGO} %{PAYLOADDIGESTALGO}')" \
        "${CPU[$2]} xz 8 8"
    equal "the glibc of $1" "$(query_rpm "$1" --requires | grep '^glibc ')" "glibc >= $3"
    ! query_rpm "$1" --requires | cut -d ' ' -f 1 | grep -vxE "$known" || fail "$1 has these dependencies, which RHEL 8 may lack"
    ! query_rpm "$1" --scripts | grep % || fail "the scripts of $1 have a macro that was not expanded"
    ! query_rpm "$1" --xml | grep -F -e "$PWD" -e "${TMPDIR:-/tmp}/" || fail "the header of $1 has a path of this machine"
}

# check_image_fields ARCHIVE ARCHITECTURE
check_image_fields() {
    local config configs
    configs=$(tar -xzOf "$1" manifest.json | grep -oP '"Config":"\K[^"]+')
    equal "the number of images in $1" "$(wc -l <<<"$configs")" 2
    for config in $configs; do
        equal "the platform of an image in $1" \
            "$(tar -xzOf "$1" "$config" | python3 -c 'import json, sys; print("{os}/{architecture}".format(**json.load(sys.stdin)))')" "linux/$2"
    done
}

# check_files ARCHITECTURE
check_files() {
    local file tarball package rpm glibc root=$work/unpacked program=$work/unpacked/tarball/bin/quorate
    tarball=$(released "-linux-$1")
    package=$(released "_$1\\.deb\$")
    rpm=$(released "\\.${CPU[$1]}\\.rpm\$")
    mkdir -p "$root"/{tarball,rpm}
    tar -xzf "$tarball" -C "$root/tarball" --strip-components=1
    dpkg-deb --raw-extract "$package" "$root/package"
    rpm2archive - <"$rpm" | tar -xz -C "$root/rpm"

    equal "the architecture of the program in $tarball" "$(architecture_of "$program")" "$1"
    glibc=$(glibc_of "$program")
    [ "$glibc" = "$GLIBC_FLOOR" ] || echo "package-test: warning: the program for $1 needs glibc $glibc; do not publish these files"
    check_debian_fields "$package" "$1" "$glibc"
    check_rpm_fields "$rpm" "$1" "$glibc"
    if grep -q -- -image- "$files/SHA256SUMS"; then
        file=$(released "-image-$1")
        check_image_fields "$file" "$1"
    fi

    for file in "$root"/{package,rpm}; do
        cmp "$program" "$file/usr/bin/quorate"
        cmp scripts/packaging/quorate.service "$file/usr/lib/systemd/system/quorate.service"
        cmp scripts/packaging/quorate.toml "$file/etc/quorate.toml"
    done
    (cd "$root/package" && md5sum --check --quiet DEBIAN/md5sums)
    diff --recursive "$root/tarball/share" "$root/rpm/usr/share"
    for file in "$root/tarball/share" "$root/package/usr/share"; do
        cmp docs/monitoring/alerts.yml "$file/quorate/alerts.yml"
        cmp docs/monitoring/dashboard.json "$file/quorate/dashboard.json"
        cmp "$files/THIRD-PARTY-LICENSES" "$file/doc/quorate/THIRD-PARTY-LICENSES"
        grep -q snapshot_log_bytes "$file/quorate/all-settings.toml"
        zgrep -q 'initial\\-cluster' "$file/man/man1/quorate-serve.1.gz"
        grep -q 'complete .*quorate' "$file/bash-completion/completions/quorate"
        grep -q 'complete .*quorate' "$file/fish/vendor_completions.d/quorate.fish"
        grep -q '#compdef quorate' "$file"/zsh/*/_quorate
    done
    # scripts/release checks the program itself.
    ! grep -rlF -e "$PWD/" -e "${CARGO_HOME:-$HOME/.cargo}/" "$root"/tarball/{lib,share} "$root"/package/{DEBIAN,etc,usr/lib,usr/share} ||
        fail "these files contain a path of this machine"
    rm -rf "$root"
}

test_files() {
    local architecture crate licenses=$files/THIRD-PARTY-LICENSES
    say "checksums and licences"
    (cd "$files" && sha256sum --check --quiet SHA256SUMS)
    # A crate with a licence file, one without, and bundled C code; and no crate that only tests use.
    for crate in '^tokio .*: LICENSE' '^openraft .*: standard text' '^zstd-sys .*: zstd/LICENSE'; do
        grep -q "$crate" "$licenses" || fail "$licenses has no line like /$crate/"
    done
    ! grep '^proptest ' "$licenses" || fail "$licenses lists a crate that is not in the program"
    for architecture in "${architectures[@]}"; do
        say "the contents and the fields of the files for $architecture"
        check_files "$architecture"
    done
}

test_tarball() {
    boot single
    say "a single node from the tarball"
    copy_released single -linux-
    on single "$(manual 'tar -xzf')"
    prints single 'man --where quorate-serve' '^/usr/local/'
    on single "$(manual 'put greeting')"
    prints single 'systemctl show --property ExecStart quorate' 'path=/usr/local/bin/quorate'
    serves_console_and_grpc single http://127.0.0.1:7480

    say "every setting that the configuration suggests is valid"
    on single "systemctl stop quorate; rm -r /var/lib/quorate
        quorate tls init --node n1=n1.example
        cp tls/ca.crt /etc/quorate; cp tls/n1.crt /etc/quorate/node.crt; cp tls/n1.key /etc/quorate/node.key
        head -c 32 /dev/urandom | sha256sum | cut -c -64 >/etc/quorate/data.key
        sed -E 's/^#([a-z[])/\\1/' /usr/local/share/quorate/quorate.toml >suggested.toml
        quorate config check suggested.toml"
}

# load_images ARCHITECTURE: loads the release's images as $RUN:ARCHITECTURE and $RUN:ARCHITECTURE-etcd.
load_images() {
    local archive name tag
    local -A previous
    [[ ${resources[*]} != *"image $RUN:$1-etcd"* ]] || return 0
    archive=$(released "-image-$1")
    # Loading sets the release's tags, so put back what those tags named before.
    for tag in $(tar -xzOf "$archive" manifest.json | grep -oP '"RepoTags":\["\K[^"]+'); do
        previous[$tag]=$(docker image ls --quiet "$tag")
    done
    if [ "$1" = "$native" ]; then
        # Only this release's archives, because DIR can have older ones too.
        mkdir "$work/archives"
        awk '/-image-/ { print $2 }' "$files/SHA256SUMS" | while read -r name; do ln -s "$files/$name" "$work/archives"; done
        env --chdir "$work/archives" bash -ec "$(manual 'docker load')" >/dev/null
    else
        docker load --quiet --input "$archive" >/dev/null
    fi
    for tag in "${!previous[@]}"; do
        name=$RUN:$1
        [[ $tag != *-etcd?(:latest) ]] || name+=-etcd
        resources+=("image $name")
        docker tag "$tag" "$name"
        if [ -n "${previous[$tag]}" ]; then docker tag "${previous[$tag]}" "$tag"; else docker image rm "$tag" >/dev/null; fi
    done
}

# serves CONTAINER ENDPOINT SCRIPT: the node accepts a write, and the script succeeds.
serves() {
    local deadline=$((SECONDS + WAIT_SECONDS_MAX))
    until docker exec "$1" quorate put greeting hello --endpoint "$2" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || fail "the node in $1 accepts no write: $(docker logs "$1" 2>&1)"
        sleep 0.5
    done
    docker exec "$1" bash -ec "$3"
}

# stops CONTAINER
stops() {
    docker stop --time 60 "$1" >/dev/null
    [ "$(docker wait "$1")" = 0 ] || fail "the node in $1 did not shut down cleanly"
}

# shellcheck disable=SC2016
test_image() {
    local name=$RUN:$native container=$RUN-image
    say "a node in the container image"
    load_images "$native"
    resources+=("container $container")
    docker run --detach --name "$container" --network none --read-only --cap-drop ALL "$name" \
        serve --name n1 --data-dir /var/lib/quorate --initial-cluster n1=127.0.0.1:7481 >/dev/null
    serves "$container" http://127.0.0.1:7480 '[ "$(id -u):$(id -g)" = 10001:10001 ]
        [ -s /etc/ssl/certs/ca-certificates.crt ]
        [ -s /usr/local/share/doc/quorate/THIRD-PARTY-LICENSES ]'

    say "a client command as the first process of a container ends on SIGTERM"
    resources+=("container $container-watch")
    docker run --detach --name "$container-watch" --network "container:$container" "$name" watch signal >/dev/null
    local deadline=$((SECONDS + 60))
    until [ -n "$(docker logs "$container-watch" 2>/dev/null)" ]; do
        [ "$SECONDS" -lt "$deadline" ] || fail "watch prints no change: $(docker logs "$container-watch" 2>&1)"
        docker exec "$container" quorate put signal seen >/dev/null
    done
    docker stop --time 60 "$container-watch" >/dev/null
    [ "$(docker wait "$container-watch")" = 143 ] || fail "watch ignored SIGTERM"
    stops "$container"
    ! docker history --no-trunc "$name" | grep -F "$PWD" || fail "the image's history has a path of this machine"

    say "a node in the image that replaces etcd's, with its default command"
    resources+=("container $container-etcd")
    docker run --detach --name "$container-etcd" --network none --env ETCD_DATA_DIR=/var/lib/etcd "$name-etcd" >/dev/null
    serves "$container-etcd" http://127.0.0.1:2379 '[ "$(id -u)" = 0 ]
        [ "$(command -v etcd)" = /usr/local/bin/etcd ]
        [ -d /var/lib/etcd ]'

    say "etcdctl probes that node, and etcdutl restores its snapshot"
    # Without a shell, as the kubelet runs a probe.
    docker exec "$container-etcd" etcdctl endpoint health || fail "the probe fails in the image that replaces etcd's"
    docker exec --workdir /tmp "$container-etcd" bash -exc '/usr/local/bin/etcdctl snapshot save backup.db
        /usr/local/bin/etcdutl snapshot restore backup.db --data-dir restored
        grep -q "The etcd Authors" /usr/local/share/doc/etcd/copyright
        grep -q "Apache License" /usr/local/share/doc/etcd/LICENSE-APACHE' >"$work/output" 2>&1 || fail "$(<"$work/output")"
    stops "$container-etcd"
    if docker run --rm --network none "$name-etcd" etcdctl endpoint health >"$work/output" 2>&1 ||
        ! grep -q 'is unhealthy' "$work/output"; then
        fail "without a node, the probe must report an unhealthy endpoint: $(<"$work/output")"
    fi
}
