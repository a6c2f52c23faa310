#!/bin/bash
# Installs this folder for the service 'quorate'. Run it as root.
#
# Usage: install.sh [--force] [--timeout SECONDS]
#
# A running node is reloaded or restarted as needed. A stopped node is not started.
#   --timeout   how long to wait for a safe restart, and then for the node (default: 300)
#   --force     restart even if the cluster then has no quorum, and accept a CA that the node does not know
#
# Exit codes: 0 installed, 1 rolled back, 2 refused, 3 installed, but the node does not serve.
set -eu
cd "$(dirname "$0")"

etc=/etc/quorate
config=/etc/quorate.toml
variables=/etc/default/quorate
staged=$etc/.staged
# The files from before a change that the node has not applied yet. An interrupted run leaves this folder.
previous=$etc/replaced/pending

say() { echo "install.sh: $1" >&2; }
fail() {
    say "$1; nothing was changed"
    exit 2
}
differs() { [[ -e $2 ]] && ! cmp -s "$1" "$2"; }

# setting KEY FILE: the value of a top-level string.
setting() { sed -En "/^[[:space:]]*\[/q; s/^[[:space:]]*$1[[:space:]]*=[[:space:]]*[\"']([^\"']*)[\"'].*/\1/p" "$2"; }

# The lines of a configuration that matter to a running node.
effective() {
    grep -Ev '^[[:space:]]*(#|$|(peers|join|initial_cluster|replaces)[[:space:]]*=)' "$1" | tr -d '\r' || true
}

# The keys and table headers of a configuration, sorted. One that occurs twice is listed twice.
keys_in() {
    effective "$1" | sed -En 's/^[[:space:]]*(\[\[?[a-z_.]+\]\]?|[a-z0-9_]+[[:space:]]*=).*/\1/p' | tr -d ' \t=' | sort
}

# Exports the service's variables, which may hold credentials, keys and settings. Like systemd, it skips other lines.
export_variables() {
    local line name value
    [[ -f $variables ]] || return 0
    while IFS= read -r line || [[ $line ]]; do
        [[ $line =~ ^[[:space:]]*([A-Za-z_][A-Za-z0-9_]*)[[:space:]]*=[[:space:]]*(.*[^[:space:]])? ]] || continue
        name=${BASH_REMATCH[1]} value=${BASH_REMATCH[2]}
        [[ $value != \"*\" && $value != \'*\' ]] || value=${value:1:-1}
        # The script must still find its programs.
        [[ $name == PATH ]] || export "$name=$value"
    done <$variables
}

# Each certificate of a file on one line.
certificates() { tr -d '\r\n' <"$1" | grep -Eo 'BEGIN CERTIFICATE-+[^-]+' || true; }

version_in() { if [[ -s $1/version ]]; then tr -dc 0-9 <"$1/version"; else echo 0; fi; }

# Where a file of this folder belongs.
target_of() {
    case $1 in
    quorate.toml) echo "$config" ;;
    sync-files/*) echo "$sync_dir/${1#*/}" ;;
    *) echo "$etc/$1" ;;
    esac
}

# await_node SECONDS [OPTION...]: waits until the node serves.
await_node() { quorate init "$node" --await-node "$config" --timeout "$1s" "${@:2}"; }

is_running() { systemctl is-active quorate >/dev/null 2>&1; }

read_arguments() {
    force=false timeout=300
    while (($#)); do
        if [[ $1 == --force ]]; then
            force=true
        elif [[ $1 == --timeout && ${2:-} =~ ^[1-9][0-9]*$ ]]; then
            timeout=$2
            shift
        else
            fail "usage: install.sh [--force] [--timeout SECONDS]"
        fi
        shift
    done
}

read_folder() {
    # The certificate follows the keys and the CA, because the operator takes it as proof of those.
    contents=(setup.secret)
    for file in store.credentials witness.credentials sync-files/*; do [[ ! -f $file ]] || contents+=("$file"); done
    contents+=(ca.crt data.key quorate.toml node.key node.crt version)
    for file in "${contents[@]}"; do
        [[ -s $file || $file == sync-files/* ]] || fail "$file is missing; copy the whole folder"
    done
    node=$(setting name quorate.toml)
    [[ $node ]] || fail "quorate.toml has no name; copy the whole folder"
    if (($(version_in "$node") > $(version_in .))); then
        fail "a newer folder was copied into this one; run: bash $PWD/$node/install.sh"
    fi
    sync_dir=$(setting sync_files quorate.toml)
    [[ $sync_dir ]] || sync_dir=$(setting data_dir quorate.toml)/sync-files
}

# Refuses a folder that is not a successor of the installed one.
check_successor() {
    local other active lost keep='move it away if no node needs it'
    # The packaged file has only comments and the default data directory.
    is_new=true
    if [[ -e $config ]] && grep -Evq '^[[:space:]]*(#|$)|^data_dir = "/var/lib/quorate"$' "$config"; then
        is_new=false
    fi
    if [[ ! -e $etc/setup.secret ]]; then
        $is_new || ! differs quorate.toml "$config" || fail "$config has other settings; $keep"
        for file in "${contents[@]}"; do
            ! differs "$file" "$etc/$file" || fail "$etc/$file exists with other content; $keep"
        done
    fi
    if differs setup.secret $etc/setup.secret; then
        fail "this is another cluster's folder: $etc/setup.secret exists with other content; copy this node's folder"
    fi
    if ! $is_new; then
        other=$(setting name "$config")
        [[ $other == "$node" ]] || fail "this is the folder of $node, but this machine is $other; copy that node's folder"
        [[ $(setting data_dir "$config") == "$(setting data_dir quorate.toml)" ]] ||
            fail "data_dir in $config differs from the folder's, and this script moves no data; make them the same"
        # Release 0.3.0 installed no version, and its settings were changed on the nodes.
        lost=$(comm -23 <(keys_in "$config") <(keys_in quorate.toml) | uniq | paste -sd ' ')
        [[ -e $etc/version || -z $lost ]] ||
            fail "the folder lacks these settings of $config: $lost. Add them to operator/common.toml, or remove them here"
    fi
    if (($(version_in .) < $(version_in $etc))); then
        fail "this folder has version $(version_in .), but version $(version_in $etc) is installed; copy the newest folder"
    fi
    if differs data.key $etc/data.key; then
        active=$(sed 's/#.*//' $etc/data.key | grep -Eo '[A-Za-z0-9+/_-]{43,}' | head -n 1)
        grep -Fq -- "$active" data.key || fail "$etc/data.key exists with other content, and the folder lacks its key; $keep"
    fi
    if ! $force && differs ca.crt $etc/ca.crt && ! grep -Fxqf <(certificates $etc/ca.crt) <(certificates ca.crt); then
        fail "this node knows none of the folder's CAs; give --force only if the other members already trust one"
    fi
}

# Runs 'config check' on the staged files. That also proves that the keys open the data directory.
check_staged() {
    local report paths=()
    for file in "${contents[@]}"; do
        [[ $file == */* ]] || paths+=(-e "s|$etc/${file}\([\"']\)|$staged/${file}\1|g")
    done
    sed "${paths[@]}" quorate.toml >$staged/mapped
    install -g quorate -m 0640 $staged/mapped $staged/quorate.toml
    is_valid=true
    report=$(export_variables && runuser -u quorate -- quorate config check $staged/quorate.toml 2>&1) ||
        is_valid=false
    report=${report//"$staged/quorate.toml"/$config}
    grep -v 'assuming that the running node has it' <<<"${report//"$staged"/$etc}" || true
}

# Copies the changed files next to their places, so that the switch is quick.
stage() {
    rm -rf $staged
    install -d -g quorate -m 0750 $staged $staged/sync-files
    changed=()
    for file in "${contents[@]}"; do
        install -o quorate -g quorate -m 0600 "$file" "$staged/$file"
        sync "$staged/$file"
        cmp -s "$file" "$(target_of "$file")" || changed+=("$file")
    done
}

# Saves each file that will be replaced, unless an interrupted run has saved it.
save_previous() {
    install -d -m 0700 $etc/replaced $previous $previous/sync-files
    for file in "${changed[@]}"; do
        [[ -e $(target_of "$file") && ! -e $previous/$file ]] || continue
        cp -p "$(target_of "$file")" $previous/partial
        sync $previous/partial
        mv $previous/partial "$previous/$file"
    done
    sync $previous
}

# A node reads these files only when it starts.
needs_restart() {
    local old
    for file in quorate.toml store.credentials witness.credentials; do
        for old in "$previous/$file" "$(target_of $file)"; do
            [[ ! -e $file || ! -e $old || $(effective $file) == "$(effective "$old")" ]] || return 0
        done
    done
    return 1
}

switch_files() {
    for file in "${changed[@]}"; do
        [[ $file != sync-files/* || -d $sync_dir ]] || install -d -o quorate -g quorate -m 0700 "$sync_dir"
        if [[ $file == quorate.toml ]]; then
            install -g quorate -m 0640 quorate.toml "$config"
        else
            mv -f "$staged/$file" "$(target_of "$file")"
        fi
    done
}

# Ends a change.
keep_previous() {
    sync $config $etc
    rmdir $previous/sync-files $previous 2>/dev/null && return
    local kept
    kept=$etc/replaced/$(date -u +%Y%m%dT%H%M%SZ).$$
    mv -T $previous "$kept"
    say "the replaced files are in $kept"
}

# The key file stays, because the node may already need its new key.
roll_back() {
    for file in "${contents[@]}"; do
        [[ $file != data.key && -e $previous/$file ]] || continue
        cp -p "$previous/$file" "$(target_of "$file").old-$$"
        mv -f "$(target_of "$file").old-$$" "$(target_of "$file")"
    done
    [[ -e $previous/version || " ${changed[*]} " != *' version '* ]] || rm -f $etc/version
    sync $config $etc
    systemctl "$action" quorate && { ! $was_ready || serves_again; } && result='serves with' || result='fails even with'
    keep_previous
    say "$1, so the change was rolled back; $node $result the previous files. See: journalctl --unit quorate"
    exit 1
}

serves_again() {
    local end=$((SECONDS + timeout)) reason
    until reason=$(await_node 2 2>&1); do
        if ((SECONDS >= end)) || ! is_running; then
            echo "$reason" >&2
            return 1
        fi
        sleep 0.2
    done
}

apply_to_running_node() {
    action=reload was_ready=true
    ! needs_restart || action=restart
    local was_pending=false
    [[ ! -d $previous ]] || was_pending=true
    save_previous
    if [[ $action == restart ]] && ! $force; then
        say "waiting up to $timeout s until the cluster has a quorum without $node"
        if ! await_node "$timeout" --await-turn quorate.toml; then
            $was_pending || rm -r $previous
            fail "a restart of $node could cost the quorum; try again when all members serve, or give --force"
        fi
    else
        await_node 2 2>/dev/null || was_ready=false
    fi
    switch_files
    systemctl $action quorate || roll_back "the $action failed"
    if $was_ready && ! serves_again; then
        if $force && is_running; then
            keep_previous
            say "$node has the new files, but does not serve; see: journalctl --unit quorate"
            exit 3
        fi
        roll_back "$node did not serve after the $action"
    fi
    keep_previous
    say "$node runs version $(version_in .) after a $action"
}

read_arguments "$@"
runuser -u quorate -- true || fail "can't act as the user quorate; install Quorate first, and run this as root"
read_folder

[[ -d $etc ]] || install -d -g quorate -m 0750 $etc
exec 8<$etc
flock -n 8 || fail "another install.sh is running"
trap 'rm -rf $staged; flock -u 8' EXIT

check_successor
install -d -o quorate -g quorate -m 0700 /var/lib/quorate
stage
check_staged
# A new node gets its files in any case. Nothing is replaced, and a recovery needs them.
$is_valid || $is_new || fail "the node would not start with this folder"

if [[ ${#changed[@]} == 0 && ! -d $previous ]]; then
    say "$node already has version $(version_in .)"
elif ! $is_new && is_running; then
    apply_to_running_node
else
    save_previous
    switch_files
    if [[ $(systemctl is-active quorate 2>/dev/null) == activating ]]; then
        say "$node is starting, possibly with the previous files; run this script again once it has started"
    else
        keep_previous
    fi
fi
$is_valid || exit 2
