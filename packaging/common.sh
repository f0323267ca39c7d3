# Functions shared by the packaging scripts, which must set `here` to this directory.
# shellcheck shell=sh disable=SC2154,SC2034

# The oldest glibc that release artifacts support: that of Debian 10 and RHEL 8.
GLIBC=2.28
SUMMARY="Run programs on thousands of machines that you cannot reach"
DESCRIPTION="A few control nodes form a cluster. Workers connect to them from anywhere, and need
no open port. Nothing runs after the installation: \`longshore join\` makes this
machine a worker, \`longshore init\` creates a new cluster."

fail() {
    echo "$(basename "$0"): $*" >&2
    exit 1
}

need() {
    for tool; do
        command -v "$tool" >/dev/null || fail "$tool is missing; docs/internals/releasing.md lists the tools needed to build a release"
    done
}

# Prints Rust's target for an architecture.
triple() {
    case $1 in
        amd64 | x86-64 | x86_64) echo x86_64-unknown-linux-gnu ;;
        arm64 | aarch64) echo aarch64-unknown-linux-gnu ;;
        *) fail "unsupported architecture '$1'; expected amd64 or arm64" ;;
    esac
}

# Prints Debian's name for the architecture of a binary.
architecture() {
    case $(LC_ALL=C readelf -h "$1" | sed -n 's/^ *Machine: *//p') in
        *X86-64) echo amd64 ;;
        AArch64) echo arm64 ;;
        *) "$1" version >/dev/null && dpkg --print-architecture || fail "$1 is not a binary for amd64, arm64 or this machine" ;;
    esac
}

# Prints the oldest glibc version that can run all of the given binaries.
glibc() {
    readelf -W --version-info "$@" | grep -o 'GLIBC_2\.[0-9]*' | sort -V | tail -n 1 | cut -d_ -f2
}

# Fails if a binary does not run with the oldest supported glibc.
check_glibc() {
    needed=$(glibc "$1")
    dpkg --compare-versions "$needed" le "$GLIBC" || fail "$1 needs glibc $needed, but must run on $GLIBC"
}

# Prints the Debian packages of the shared libraries, other than glibc, that the given binaries need.
libraries() {
    readelf -W --dynamic "$@" | sed -n 's/.*(NEEDED).*\[\(.*\)\.so.*/\1/p' | sort -u | while read -r library; do
        case $library in
            ld-linux* | libc | libdl | libm | libpthread | librt | libutil) ;;
            libgcc_s) echo libgcc-s1 ;;
            *) fail "no known Debian package provides the library $library" ;;
        esac
    done
}

# Runs a longshore binary that is native to this machine: $NATIVE_LONGSHORE, or else $program.
native() {
    "${NATIVE_LONGSHORE:-$program}" "$@"
}

version() {
    line=$(native version) || fail "set NATIVE_LONGSHORE to the same release, built for this machine"
    echo "$line" | cut -d' ' -f2
}

# Installs $program and $runtime under the prefix $1.
install_binaries() {
    install -D "$program" "$1/bin/longshore"
    install "$runtime" "$1/bin/longshore-flow"
    for binary in "$1/bin/longshore" "$1/bin/longshore-flow"; do
        # Binaries from the dist profile are already stripped, and `strip` supports only the host's architecture.
        if readelf -W --sections "$binary" | grep -q '\.symtab'; then strip "$binary"; fi
    done
    install -D -m 644 -t "$1/share/doc/longshore" "$here"/../LICENSE-*
}

# Installs man pages and completions under the prefix $1. $2 is zsh's completion directory, which depends on the prefix.
install_help() {
    native man "$1/share/man/man1"
    gzip -9n "$1"/share/man/man1/*.1
    install -d "$1/share/bash-completion/completions" "$1/share/zsh/$2" "$1/share/fish/vendor_completions.d"
    native completions bash >"$1/share/bash-completion/completions/longshore"
    native completions zsh >"$1/share/zsh/$2/_longshore"
    native completions fish >"$1/share/fish/vendor_completions.d/longshore.fish"
}

# Like install_help, with the documentation.
install_documents() {
    install_help "$@"
    install -D -m 644 -t "$1/share/doc/longshore" "$here/../README.md" "$here/../CHANGELOG.md"
    install -D -m 644 -t "$1/share/doc/longshore/troy" "$here"/../troy/docs/*.md
    install -D -m 644 -t "$1/share/longshore/prometheus" "$here/prometheus/alerts.yml"
}

# Installs the files of a package under the root $1. $2 is zsh's completion directory.
install_package() {
    install_binaries "$1/usr"
    install_documents "$1/usr" "$2"
    install -D -m 644 -t "$1/usr/lib/systemd/system" "$here"/*.service
    install -D -m 644 "$here/default" "$1/etc/default/longshore"
}

# Creates the empty staging directory $tree.
create_tree() {
    umask 022
    tree=$(mktemp -d)
    trap 'rm -rf "$tree"' EXIT
    chmod 755 "$tree"
}

# Parses the arguments BINARY and OUTPUT_DIR, and creates $tree.
begin() {
    program=${1:-$here/../target/release/longshore}
    runtime=$(dirname "$program")/longshore-flow
    folder=${2:-$here/../target}
    [ -x "$program" ] || fail "$program is missing"
    [ -x "$runtime" ] || fail "$runtime is missing; build it with \`cargo build --release -p longshore-flow\`"
    version=$(version)
    architecture=$(architecture "$program")
    mkdir -p "$folder"
    create_tree
}
