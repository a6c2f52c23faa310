# For scripts/release and scripts/package-test: the architectures of a release, by Debian's and Docker's names.
# shellcheck shell=bash disable=SC2034

readonly ARCHITECTURES=(amd64 arm64)
# The names of `uname -m`, which RPM, QEMU and Rust use too.
declare -rA CPU=([amd64]=x86_64 [arm64]=aarch64)
# The oldest glibc that a release runs on. build-program links against it.
readonly GLIBC_FLOOR=2.17

# architecture_of PROGRAM: from the ELF header. Fails for any other file or architecture.
architecture_of() {
    case $(LC_ALL=C readelf --file-header "$1" 2>/dev/null) in
        *ELF64*'little endian'*Machine:*X86-64*) echo amd64 ;;
        *ELF64*'little endian'*Machine:*AArch64*) echo arm64 ;;
        *) return 1 ;;
    esac
}

# glibc_of PROGRAM: the oldest glibc that has all its symbol versions, and at least GLIBC_FLOOR.
glibc_of() {
    {
        echo "$GLIBC_FLOOR"
        LC_ALL=C readelf --version-info --wide "$1" |
            sed -nE 's/GLIBC_ABI_DT_RELR/GLIBC_2.36/; s/.*Name: GLIBC_([0-9.]+) .*/\1/p'
    } | sort --version-sort | tail -n 1
}

# emulator ARCHITECTURE: prints the path of QEMU. It is statically linked, so it also runs in any container.
emulator() {
    local path
    path=$(command -v "qemu-${CPU[$1]}-static") && realpath "$path"
}
