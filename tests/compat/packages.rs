//! Installs, uses and removes the Debian package and the RPM in an overlay of this machine's file system.

use crate::harness::process::{BINARY, stderr};
use longshore_testkit::{has_executables, has_root, skip};
use std::path::Path;
use std::process::{Command, Output};

/// Mounts an overlay of the whole file system under `$1`, copies the package `$3` into it, and runs the script `$2`
/// there. The overlay disappears with the process.
const OVERLAY_SCRIPT: &str = r#"
mount --make-rprivate / && mount -t tmpfs tmpfs "$1" && mkdir "$1/upper" "$1/work" "$1/root" &&
mount -t overlay overlay -o "lowerdir=/,upperdir=$1/upper,workdir=$1/work" "$1/root" || exit 99
for dir in proc dev; do mount --rbind /$dir "$1/root/$dir"; done
mount -t tmpfs tmpfs "$1/root/run"
cp "$3" "$1/root/run/longshore.${3##*.}" && exec chroot "$1/root" /bin/sh -exc "$2"
"#;

/// An administrator's use of the package, from installation to purge. The first failing command aborts the script.
const DEB_SCRIPT: &str = r#"
# Otherwise each installation indexes all man pages of the machine.
rm -f /var/lib/man-db/auto-update
# Release 0.1.0 had the Troy runtime in a package of its own.
mkdir -p -m 755 /run/old/DEBIAN && install -D /bin/false /run/old/usr/bin/longshore-flow
printf 'Package: longshore-flow\nVersion: 0.1.0\nArchitecture: all\nMaintainer: test\nDescription: old\n' >/run/old/DEBIAN/control
dpkg-deb --build /run/old /run/old.deb
dpkg -i /run/old.deb
dpkg -i /run/longshore.deb
longshore-flow --version
test "$(dpkg -S /usr/bin/longshore-flow)" = "longshore: /usr/bin/longshore-flow"
test "$(command -v longshore)" = /usr/bin/longshore
longshore init /etc/longshore
longshore config check -c /etc/longshore/control.toml
longshore config show -c /etc/longshore/control.toml | grep /var/lib/longshore/control-1
if command -v systemd-analyze; then systemd-analyze verify longshore-control.service longshore-worker.service; fi
mkdir -p /var/lib/longshore/worker
dpkg -r longshore
test ! -e /usr/bin/longshore
test ! -e /usr/bin/longshore-flow
test ! -e /usr/lib/systemd/system/longshore-worker.service
test -s /etc/longshore/worker.secret
mkdir -p /var/lib/longshore/worker/tasks/shop-2 /run/bin
echo '{"project":{"name":"shop-1a2b"}}' >/var/lib/longshore/worker/tasks/shop-2/project.json
printf '#!/bin/sh\ncase "$*" in *=shop-1a2b) cat /run/containers ;; esac\n' >/run/bin/docker && chmod +x /run/bin/docker
export PATH=/run/bin:$PATH
echo 4f5e6d >/run/containers
if dpkg -P longshore; then exit 1; fi
test -d /var/lib/longshore/worker/tasks/shop-2
: >/run/containers
dpkg -P longshore
test ! -e /etc/longshore
test ! -e /etc/default/longshore
test ! -e /var/lib/longshore
echo all done
"#;

/// The same for the RPM, with a mock of systemctl. `tests/systemd/run.py rpm` upgrades it under the real one.
const RPM_SCRIPT: &str = r#"
mkdir -p /run/systemd/system
# The removal must not find the tasks of a real worker on this machine.
rm -rf /var/lib/longshore
rm -f /usr/bin/systemctl /usr/bin/dpkg
printf '#!/bin/sh\necho "$*" >>/run/calls\n' >/usr/bin/systemctl && chmod +x /usr/bin/systemctl
rpm --install --nodeps /run/longshore.rpm 2>/run/errors
test -z "$(grep 'not found' /run/errors)"
grep -x 'start longshore-worker.service' /run/calls
longshore-flow --version
longshore init /etc/longshore
echo CONTROL_OPTIONS=--bootstrap >/etc/default/longshore
: >/run/calls
rpm --reinstall --nodeps /run/longshore.rpm
test "$(grep -v daemon-reload /run/calls)" = "try-restart longshore-control.service longshore-worker.service"
grep -x CONTROL_OPTIONS=--bootstrap /etc/default/longshore
echo 'exit 1' >>/usr/bin/systemctl
rpm --erase longshore
grep ^stop /run/calls
test ! -e /usr/bin/longshore
test -s /etc/longshore/worker.secret
echo all done
"#;

/// Builds a package in `dir` and returns its path.
fn build_package(format: &str, dir: &Path) -> Result<String, String> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("packaging/build-{format}"));
    let built = Command::new(script).arg(BINARY).arg(dir).output().map_err(|error| error.to_string())?;
    if !built.status.success() {
        return Err(stderr(&built));
    }
    Ok(String::from_utf8(built.stdout).unwrap().trim().to_owned())
}

/// Runs `script` in a throwaway overlay of the file system, with the package at `/run/longshore.deb` or `.rpm`.
fn run_in_overlay(script: &str, package: &str) -> Output {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "--pid", "--fork", "--mount-proc", "sh", "-c", OVERLAY_SCRIPT, "sh"])
        .arg(dir.path())
        .arg(script)
        .arg(package);
    command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").output().unwrap()
}

#[test]
fn the_debian_package_is_installed_used_and_removed() {
    check_package("deb", &["dpkg", "dpkg-deb"], DEB_SCRIPT);
}

#[test]
fn the_rpm_is_installed_upgraded_and_removed() {
    check_package("rpm", &["rpm", "rpmbuild"], RPM_SCRIPT);
}

fn check_package(format: &str, tools: &[&str], script: &str) {
    if !has_root() || !has_executables(tools) || !has_executables(&["strip", "unshare"]) {
        return;
    }
    if !Command::new("unshare").args(["--mount", "true"]).output().unwrap().status.success() {
        return skip("this machine allows no mount namespace");
    }
    if !Path::new(BINARY).with_file_name("longshore-flow").exists() {
        return skip("longshore-flow, which `cargo test --workspace` builds");
    }
    let dir = tempfile::tempdir().unwrap();
    let package = build_package(format, dir.path()).unwrap();
    let output = run_in_overlay(script, &package);
    if output.status.code() == Some(99) {
        return skip(format!("no overlay of the file system: {}", stderr(&output)));
    }
    assert!(output.status.success(), "{}", stderr(&output));
    assert!(String::from_utf8_lossy(&output.stdout).ends_with("all done\n"));
}
