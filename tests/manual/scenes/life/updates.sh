# shellcheck shell=bash disable=SC2034,SC2154,SC2329 # blocks, stage.sh and other parts use them
# Takes the folders of 'quorate init' to running nodes, as maintenance.md says.

# Runs a command in a machine's home directory.
ssh() (
    at "${1##*.}"
    mkdir -p "$HOME" && cd "$HOME" && "${@:2}"
)

# Runs the copy commands that the last block has printed. UPDATED gets their machines.
copy_folders() {
    operator
    grep -E '^ +ssh root@' block.out >copy.sh
    bash -eu copy.sh
    UPDATED=$(grep -Eo '[0-9]+ rm -rf' copy.sh | cut -d ' ' -f 1)
}

install_folder() {
    printed maintenance 'install.sh'
}

# Installs the copied folders, twice on each machine. No node restarts.
reload_nodes() {
    local n pid
    for n in $UPDATED; do
        at "$n"
        pid=$(<"$DISK/pid")
        install_folder
        output_has 'after a reload'
        install_folder
        output_has 'already has version'
        [[ $(<"$DISK/pid") == "$pid" ]]
    done
    operator
}
