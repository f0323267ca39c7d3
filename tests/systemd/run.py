"""Tests the package and the worker under real systemd and cgroup v2. See CONTRIBUTING.md.

The cases of a scenario share one installation and run in order. Arguments select scenarios.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from rig import HERE, IMAGE, ROOT, Rig, run, wait_for

RELEASE = "a29bf41"
TASKS = "/system.slice/longshore-worker-tasks.service"


def same(found, expected):
    assert found == expected, f"expected {expected!r}, found {found!r}"


def start_task(rig, name):
    rig.cli("flow", "start", "probe/main", "--name", name, "--where", f"name={rig.worker}", "--wait")
    return task_pid(rig, name)


def task_pid(rig, name):
    return wait_for(f"task {name}", lambda: rig.ssh(f"ps -o pid= -p $(cat /srv/{name}.pid)", check=False))


def worker_pid(rig):
    return rig.ssh("systemctl show --property=MainPID --value longshore-worker")


def check_limits(rig, pid):
    cgroup = rig.ssh(f"cut -d: -f3 /proc/{pid}/cgroup")
    same(str(Path(cgroup).parent), TASKS)
    same(rig.ssh(f"cd /sys/fs/cgroup{cgroup}; cat memory.max cpu.max"), "67108864\n50000 100000")


def check_reboot(rig, *names):
    before = rig.boot_id()
    rig.ssh("rm -f /var/tmp/*.stop")
    rig.exec("systemctl reboot", timeout="60s", check=False)
    wait_for("the reboot", lambda: rig.boot_id() not in ("", before))
    for name in names:
        same(rig.ssh(f"cat /var/tmp/{name}.stop").split(), ["TERM", "mounted", "online"])
        check_limits(rig, task_pid(rig, name))
    rig.wait_connected()


def tasks_have_limits_in_a_delegated_cgroup(rig):
    pid = start_task(rig, "first")
    rig.ssh("systemctl daemon-reload; test ! -e /sys/fs/cgroup/longshore")
    same(rig.ssh("systemctl show --property=Delegate --value longshore-worker-tasks"), "yes")
    check_limits(rig, pid)
    rig.cli("flow", "start", "probe/hog", "--name", "hog", "--where", f"name={rig.worker}")
    wait_for("the OOM kill", lambda: "out of memory (its limit is 32 MiB)" in rig.cli("task", "logs", "hog").stdout)
    same(task_pid(rig, "first"), pid)


def commands_have_the_users_variables(rig):
    same(rig.exec("echo $HOME $USER $LOGNAME $SHELL").stdout, f"{rig.worker} | /root root root /bin/bash\n")


def commands_may_use_chrt_and_setarch(rig):
    rig.exec("chrt --fifo 1 true; setarch --addr-no-randomize true")


def setsid_always_detaches(rig):
    for number in range(3):
        script = f"sleep 3; echo late; touch /srv/detached-{number}"
        rig.cli("exec", rig.worker, "--", "setsid", "sh", "-c", script)
        rig.exec(f"setsid sh -c '{script}-shell' &")
    wait_for("all detached commands", lambda: rig.ssh("ls /srv | grep -c detached", check=False) == "6")


def dpkg_through_exec_restarts_the_worker_and_completes(rig):
    task, worker = task_pid(rig, "first"), worker_pid(rig)
    assert rig.exec("dpkg -i /root/new.deb; echo installed").stdout.endswith("| installed\n")
    same(rig.ssh("dpkg --audit"), "")
    wait_for("the restart", lambda: worker_pid(rig) not in ("0", worker))
    rig.wait_connected()
    same(task_pid(rig, "first"), task)


def the_timeout_holds_while_the_worker_is_stopped(rig):
    script = "trap 'touch /srv/term' TERM; echo $$ >/srv/late; systemctl stop longshore-worker; "
    done = rig.exec(script + "while :; do sleep 5 || :; done", timeout="30s", check=False)
    assert done.returncode and "unknown: " in done.stderr, done
    wait_for("SIGKILL", lambda: rig.ssh("test -e /proc/$(cat /srv/late) || echo gone"))
    rig.ssh("test -e /srv/term; systemctl start longshore-worker")
    rig.wait_connected()


def a_reinstall_through_exec_brings_the_worker_back(rig):
    task = task_pid(rig, "first")
    # On a slow host the control node may give up before the worker is back.
    rig.exec(f"dpkg -r longshore; test ! -e /proc/{task}; dpkg -i /root/new.deb; touch /srv/reinstalled", check=False)
    wait_for("the reinstall", lambda: rig.ssh("ls /srv/reinstalled", check=False))
    rig.wait_connected()
    same(rig.ssh("dpkg --audit; systemctl is-enabled longshore-worker"), "enabled")
    check_limits(rig, task_pid(rig, "first"))


def a_reboot_sends_one_sigterm_while_network_and_mounts_are_up(rig):
    check_reboot(rig, "first")


def purge_leaves_nothing(rig):
    rig.ssh("dpkg -P longshore")
    same(rig.ssh("find /etc /var/lib -maxdepth 4 -name 'longshore*'; pgrep -x longshore-guard || :"), "")
    wait_for("the end of the tasks' unit", lambda: rig.ssh(f"test -e /sys/fs/cgroup{TASKS} || echo gone"))


def the_released_worker_survives_dpkg_through_exec(rig):
    task, worker = start_task(rig, "kept"), worker_pid(rig)
    rig.exec("dpkg -i /root/new.deb")
    wait_for("the restart", lambda: worker_pid(rig) not in ("0", worker))
    rig.wait_connected()
    same((rig.ssh("dpkg --audit"), task_pid(rig, "kept")), ("", task))


def node_upgrade_keeps_old_guards_and_delegates_under_the_old_unit(rig):
    task = start_task(rig, "old")
    rig.cli("node", "upgrade", rig.binary, rig.worker)
    rig.wait_connected()
    same(task_pid(rig, "old"), task)
    check_limits(rig, start_task(rig, "new"))
    assert rig.exec("systemctl restart longshore-worker; echo back").stdout.endswith("| back\n")


def a_reboot_stops_old_and_new_guards_in_order(rig):
    check_reboot(rig, "old", "new")


def a_reinstall_enables_the_worker_that_the_released_package_disabled(rig):
    rig.ssh("dpkg -r longshore; dpkg -i /root/new.deb; systemctl is-enabled longshore-worker")
    rig.wait_connected()


# The package that is installed first, and the cases.
SCENARIOS = {
    "fresh": (
        "new.deb",
        tasks_have_limits_in_a_delegated_cgroup,
        commands_have_the_users_variables,
        commands_may_use_chrt_and_setarch,
        setsid_always_detaches,
        dpkg_through_exec_restarts_the_worker_and_completes,
        the_timeout_holds_while_the_worker_is_stopped,
        a_reinstall_through_exec_brings_the_worker_back,
        a_reboot_sends_one_sigterm_while_network_and_mounts_are_up,
    ),
    "package-upgrade": ("old.deb", the_released_worker_survives_dpkg_through_exec, commands_may_use_chrt_and_setarch),
    "node-upgrade": (
        "old.deb",
        node_upgrade_keeps_old_guards_and_delegates_under_the_old_unit,
        commands_have_the_users_variables,
        a_reboot_stops_old_and_new_guards_in_order,
        a_reinstall_enables_the_worker_that_the_released_package_disabled,
    ),
}


def binary_of(source, variable, target, name="longshore"):
    if variable in os.environ:
        given = Path(os.environ[variable]).resolve()
        return given if name == "longshore" else given.with_name(name)
    build = ["cargo", "build", "--release", "--locked", "-p", name, "--target-dir", target]
    subprocess.run(build, cwd=source, check=True)
    return target / "release" / name


def prepare(directory, packages):
    """Builds the image, the packages, and the stripped binary, which it returns."""
    if not (IMAGE / "disk.raw").exists():
        subprocess.run([HERE / "build-image", IMAGE], check=True)
    binary = directory / "longshore"
    for name in ("longshore", "longshore-flow"):
        run("strip", "-o", directory / name, binary_of(ROOT, "SYSTEMD_TEST_BINARY", ROOT / "target", name))
    os.rename(run(ROOT / "packaging/build-deb", binary, directory).stdout.strip(), directory / "new.deb")
    if "old.deb" in packages:
        source = ROOT / "target/systemd-release"
        source.mkdir(parents=True, exist_ok=True)
        run("git", "-C", ROOT, "archive", "-o", directory / "old.tar", RELEASE)
        run("tar", "-xf", directory / "old.tar", "-C", source)
        old = binary_of(source, "SYSTEMD_TEST_OLD_BINARY", source / "target")
        os.rename(run(source / "packaging/build-deb", old, directory).stdout.strip(), directory / "old.deb")
    return binary


def main():
    # Unwind, so that the guest is stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    scenarios = {name: SCENARIOS[name] for name in sys.argv[1:] or SCENARIOS}
    packages = {"new.deb"} | {package for package, *_ in scenarios.values()}
    directory = Path(tempfile.mkdtemp(prefix="longshore-systemd-"))
    print(f"logs are in {directory}, which is kept after a failure", flush=True)
    with Rig(prepare(directory, packages), directory) as rig:
        rig.start()
        rig.callback(lambda: (directory / "journal.log").write_text(rig.ssh("journalctl -n 2000", check=False)))
        for package in packages:
            rig.copy(directory / package, f"/root/{package}")
        rig.cli("app", "deploy", HERE / "probe")
        for name, (package, *cases) in scenarios.items():
            rig.install(f"/root/{package}", name)
            for case in [*cases, purge_leaves_nothing]:
                print(f"{name}: {case.__name__} ... ", end="", flush=True)
                case(rig)
                print("ok", flush=True)
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
