#!/bin/sh
# Installs or upgrades Longshore from the files of one release. `--help` lists the options.
# Everything is in functions, so that a partly downloaded copy of this script does nothing.
set -eu

usage() {
    cat <<END
Usage: install.sh --url URL [--client] [--prefix DIR]

Downloads the file for this machine, verifies its checksum, and installs it: the package
on Debian and RPM systems, the tarball on other Linux systems, and the client on a Mac.

  --url URL     The directory with the release's files and their SHA256SUMS
                [env: LONGSHORE_DOWNLOAD_URL]
  --client      Install only the command line, which cannot run a node
  --prefix DIR  Unpack a tarball here, instead of installing a package [default: /usr/local]
END
}

fail() {
    printf 'install.sh: %s\n' "$*" >&2
    exit 1
}

has() {
    command -v "$1" >/dev/null
}

parse_arguments() {
    url=${LONGSHORE_DOWNLOAD_URL:-} prefix='' format=''
    while [ $# -gt 0 ]; do
        case $1 in
            --url=?*) url=${1#*=} ;;
            --prefix=?*) prefix=${1#*=} ;;
            --url | --prefix)
                [ -n "${2:-}" ] || fail "$1 needs a value"
                if [ "$1" = --url ]; then url=$2; else prefix=$2; fi
                shift
                ;;
            --client) format=client ;;
            -h | --help) usage && exit ;;
            *) fail "unknown option '$1'; see --help" ;;
        esac
        shift
    done
    # A shell does not expand --prefix=~/.local.
    case $prefix in
        '' | /*) ;;
        *) fail "--prefix must be an absolute path, as in --prefix ~/.local" ;;
    esac
    case $url in
        https://?* | http://?* | file://?*) ;;
        *) fail "give the address of the release's files, as in --url https://HOST/PATH" ;;
    esac
}

detect_platform() {
    case $(uname -m) in
        x86_64) architecture=amd64 rpm_architecture=x86_64 ;;
        aarch64 | arm64) architecture=arm64 rpm_architecture=aarch64 ;;
        *) fail "there is no build for $(uname -m); Longshore runs on amd64 and arm64" ;;
    esac
    case $(uname -s) in
        Linux)
            os=linux
            glibc_minor=$(getconf GNU_LIBC_VERSION 2>/dev/null | cut -d. -f2)
            [ "${glibc_minor:-0}" -ge 28 ] || fail "Longshore needs glibc 2.28 or later"
            # The 32-bit Raspberry Pi OS has a 64-bit kernel.
            [ "$(getconf LONG_BIT)" = 64 ] || fail "Longshore needs a 64-bit operating system"
            ;;
        Darwin)
            os=macos format=client
            # Under Rosetta, uname reports x86_64.
            [ "$(sysctl -n hw.optional.arm64 2>/dev/null)" != 1 ] || architecture=arm64
            ;;
        *) fail "there is no build for $(uname -s)" ;;
    esac
}

choose_format() {
    if [ "$format" = client ]; then
        suffix=-$os-$architecture-client.tar.gz
    # A binary in /usr/local would hide a package's.
    elif [ -z "$prefix" ] && [ ! -e /usr/local/bin/longshore ] && dpkg -s dpkg >/dev/null 2>&1; then
        format=deb suffix=_$architecture.deb
    elif [ -z "$prefix" ] && [ ! -e /usr/local/bin/longshore ] && rpm -q rpm >/dev/null 2>&1; then
        format=rpm suffix=.$rpm_architecture.rpm
    else
        format=tarball suffix=-$os-$architecture.tar.gz
    fi
    prefix=${prefix:-/usr/local}
    prefix=${prefix%/}
}

check_destination() {
    if [ "$format" = deb ] || [ "$format" = rpm ]; then
        [ "$(id -u)" = 0 ] || fail "installing the package needs root; use sudo, or --prefix ~/.local"
        [ -w /usr/bin ] || fail "/usr is read-only, so no package can be installed; use --prefix /usr/local"
        return
    fi
    if [ "$prefix" = /usr/local ] && [ -e /usr/bin/longshore ]; then
        fail "a binary in /usr/local/bin would hide the package's /usr/bin/longshore; keep only one of them"
    fi
    if [ "$format" = client ] && "$prefix/bin/longshore" version -o json 2>/dev/null | grep -q '"feature_level"'; then
        fail "$prefix/bin/longshore is the full binary, which a node may need; upgrade it without --client"
    fi
    if ! mkdir -p "$prefix/bin" 2>/dev/null || [ ! -w "$prefix" ] || [ ! -w "$prefix/bin" ]; then
        fail "cannot write to $prefix; use sudo, or --prefix ~/.local"
    fi
}

# Downloads the file $1 into $work. It resumes for as long as attempts make progress.
download() {
    : >"$work/$1"
    failures=0
    while :; do
        before=$(wc -c <"$work/$1")
        curl --fail --silent --show-error --location --proto-redir "=https,${url%%:*}" --globoff --continue-at - \
            --connect-timeout 60 --speed-limit 1 --speed-time 60 --output "$work/$1" "${url%/}/$1" && return
        # The server cannot resume.
        [ $? != 33 ] || : >"$work/$1"
        [ "$(wc -c <"$work/$1")" -gt "$before" ] || failures=$((failures + 1))
        [ $failures -lt 3 ] || fail "cannot download $1; nothing was installed"
        sleep $failures
    done
}

# Downloads and verifies the file that ends with $suffix, and sets $file to its path.
fetch_release_file() {
    download SHA256SUMS
    line=$(tr -d '\r' <"$work/SHA256SUMS" | grep -E "^[0-9a-f]{64} [ *]longshore[-_][0-9A-Za-z.+-]+$suffix\$") ||
        fail "SHA256SUMS at that address lists no file longshore*$suffix"
    [ "$(echo "$line" | wc -l)" -eq 1 ] || fail "SHA256SUMS lists several releases; give the address of one"
    name=${line##*[ *]}
    file=$work/$name
    echo "downloading $name"
    download "$name"
    if has sha256sum; then actual=$(sha256sum <"$file"); else actual=$(shasum -a 256 <"$file"); fi
    [ "${actual%% *}" = "${line%% *}" ] || fail "$name does not match its checksum; nothing was installed"
}

# Unpacks beside the destination and then renames, so that a full disk or a power cut leaves a whole binary.
install_tarball() {
    staging=$(mktemp -d "$prefix/.longshore.XXXXXX")
    tar -xzf "$file" -C "$staging" --strip-components 1 --no-same-owner
    "$staging/bin/longshore" version >/dev/null || fail "the binary does not run here; nothing was installed"
    sync
    (cd "$staging" && find . -type f) | while read -r path; do
        mkdir -p "$prefix/${path%/*}"
        mv -f "$staging/$path" "$prefix/$path"
    done
    # A renamed file keeps the SELinux label of its first directory.
    if has restorecon; then restorecon "$prefix"/bin/longshore* || true; fi
}

# As with the packages, running services restart and their tasks keep running. Existing units may have been edited.
install_units() {
    if [ "$prefix" != /usr/local ] || [ ! -w /etc/systemd/system ]; then
        echo "no service was installed or restarted; the units in $prefix/share/longshore/systemd are for /usr/local"
        return
    fi
    for unit in longshore-control.service longshore-worker.service; do
        [ -e /etc/systemd/system/$unit ] || cp "$prefix/share/longshore/systemd/$unit" /etc/systemd/system
    done
    if [ -d /run/systemd/system ]; then
        systemctl daemon-reload
        systemctl try-restart longshore-control.service longshore-worker.service
    fi
}

main() {
    parse_arguments "$@"
    has curl || fail "curl is missing"
    umask 022
    detect_platform
    choose_format
    check_destination
    work=$(mktemp -d) staging=''
    trap 'rm -rf "$work" ${staging:+"$staging"}' EXIT
    trap 'exit 1' HUP INT TERM
    fetch_release_file
    case $format in
        deb)
            # apt reads the file as its own user. Unlike dpkg, it waits for unattended upgrades and refuses a downgrade.
            chmod 755 "$work"
            DEBIAN_FRONTEND=noninteractive apt-get install -qq -o DPkg::Lock::Timeout=600 \
                -o DPkg::Options::=--force-confold "$file" </dev/null
            prefix=/usr
            ;;
        rpm)
            # The checksum has verified it. RPM 6 also demands a signature by default, which the package lacks.
            rpm --upgrade --replacepkgs --nosignature "$file"
            prefix=/usr
            ;;
        *) install_tarball ;;
    esac
    if [ "$format" = tarball ]; then install_units; fi
    version=$("$prefix/bin/longshore" version)
    echo "installed $prefix/bin/longshore: $version"
    case :$PATH: in *":$prefix/bin:"*) ;; *) echo "add $prefix/bin to your PATH" ;; esac
}

{ main "$@"; }
