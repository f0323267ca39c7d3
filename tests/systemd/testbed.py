"""A control node on the host's loopback, and an emulated Debian guest that can reach nothing else."""

import contextlib
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
IMAGE = Path(os.environ.get("SYSTEMD_TEST_IMAGE", ROOT / "target/systemd-image")).resolve()
# The name in the guide to images. The guest cannot resolve it until a test adds it to /etc/hosts.
CLUSTER_HOST = "cluster.example.com"
# Timeout of a single step, in seconds. Emulation on a busy host is very slow.
STEP_TIMEOUT = 900
TIMERS_CONFIG = '[timers]\nsession_lost_after = "60s"\nconnect_timeout = "60s"\nupgrade_grace = "10m"\n'
# Plain TCP: under emulation, decrypting a whole binary starves the session of a debug build.
CONTROL_CONFIG = """[node]
name = "control"
roles = ["control"]
data_dir = "data"
[cluster]
name = "test"
discovery = ["longshore://127.0.0.1:{port};transport=tcp"]
[auth]
secret_file = "control.secret"
verifiers_file = "verifiers.json"
[[listen]]
uri = "longshore://127.0.0.1:{port};transport=tcp"
[[listen]]
uri = "longshore://127.0.0.1:{tls_port};transport=tls"
[tls]
cert_file = "../ca.pem"
key_file = "../ca.key"
[api]
listen = "127.0.0.1:{api}"
"""
WORKER_CONFIG = """[node]
name = "{name}"
roles = ["worker"]
data_dir = "/var/lib/longshore/worker"
[cluster]
name = "test"
discovery = ["longshore://10.0.2.100:8139;transport=tcp"]
[auth]
secret_file = "worker.secret"
[worker]
exec = "any"
"""


def run(*args, check=True, stdin=subprocess.DEVNULL):
    result = subprocess.run(
        [*map(str, args)], stdin=stdin, capture_output=True, text=True, timeout=STEP_TIMEOUT, check=False
    )
    assert not (check and result.returncode), f"{args[-4:]}: exit {result.returncode}\n{result.stdout}{result.stderr}"
    return result


def wait_for(what, probe):
    deadline = time.monotonic() + STEP_TIMEOUT
    while not (value := probe()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(3)
    return value


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


class Testbed(contextlib.ExitStack):
    def __init__(self, binary, directory):
        super().__init__()
        self.binary, self.dir = binary, directory
        self.port, self.tls_port, self.ssh_port = free_port(), free_port(), free_port()
        self.worker = None

    def start(self):
        control = self.dir / "control"
        run(self.binary, "init", control, "--cluster", "test", "--iterations", "4096")
        run(
            *("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", f"/CN={CLUSTER_HOST}"),
            *("-addext", f"subjectAltName=DNS:{CLUSTER_HOST}", "-addext", "basicConstraints=critical,CA:FALSE"),
            *("-keyout", self.dir / "ca.key", "-out", self.dir / "ca.pem"),
        )
        config = CONTROL_CONFIG.format(port=self.port, tls_port=self.tls_port, api=free_port())
        (control / "control.toml").write_text(config + TIMERS_CONFIG)
        self.spawn("control.log", self.binary, "run", "-c", control / "control.toml", "--bootstrap")
        network = f"user,id=n,restrict=on,hostfwd=tcp:127.0.0.1:{self.ssh_port}-:22"
        network += f",guestfwd=tcp:10.0.2.100:8139-cmd:{sys.executable} {HERE / 'relay.py'} {self.port}"
        network += f",guestfwd=tcp:10.0.2.101:8139-cmd:{sys.executable} {HERE / 'relay.py'} {self.tls_port}"
        qemu = self.spawn(
            "console.log",
            *("qemu-system-x86_64", "-accel", "tcg", "-m", "1024", "-nodefaults", "-display", "none"),
            *("-kernel", IMAGE / "vmlinuz", "-initrd", IMAGE / "initrd", "-serial", "stdio"),
            *("-append", "root=/dev/vda rw console=ttyS0 mitigations=off no_timer_check loglevel=4"),
            *("-drive", f"file={IMAGE / 'disk.raw'},format=raw,if=virtio,snapshot=on", "-device", "virtio-rng-pci"),
            *("-netdev", network, "-device", "virtio-net-pci,netdev=n,romfile="),
        )
        wait_for("the guest to boot", lambda: qemu.poll() is not None or self.boot_id())
        assert qemu.poll() is None, (self.dir / "console.log").read_text()
        # Tasks write to /srv, and systemd-tmpfiles resets its mode at each boot.
        self.ssh("ln -s /dev/null /etc/tmpfiles.d/home.conf; chmod 1777 /srv")

    def spawn(self, log, *args):
        with open(self.dir / log, "w") as output:
            process = subprocess.Popen(args, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        self.callback(process.wait)
        self.callback(process.terminate)
        return process

    def ssh(self, script, **options):
        """Runs a script in the guest over SSH, bypassing Longshore, and returns its output."""
        settings = ["StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=error", "BatchMode=yes"]
        settings += ["ControlMaster=auto", f"ControlPath={self.dir}/ssh", "ControlPersist=120", "IdentitiesOnly=yes"]
        settings += ["ConnectTimeout=30", "ServerAliveInterval=20", "KexAlgorithms=curve25519-sha256"]
        ssh = ["ssh", "-F", "none", "-i", IMAGE / "key", "-p", self.ssh_port, *(f"-o{each}" for each in settings)]
        return run(*ssh, "root@127.0.0.1", f"set -e; {script}", **options).stdout.strip()

    def copy(self, local, remote):
        with open(local, "rb") as content:
            self.ssh(f"umask 077; cat >{remote}", stdin=content)

    def boot_id(self):
        return self.ssh("cat /proc/sys/kernel/random/boot_id", check=False)

    def reboot(self):
        before = self.boot_id()
        self.ssh("systemctl reboot", check=False)
        wait_for("the reboot", lambda: self.boot_id() not in ("", before))

    def cli(self, *args, timeout="10m", check=True):
        api = f"unix://{self.dir}/control/data/api.sock"
        return run(self.binary, "--api", api, "--timeout", timeout, *args, check=check)

    def exec(self, script, **options):
        return self.cli("exec", self.worker, "--", "sh", "-ec", script, **options)

    def wait_connected(self):
        wait_for("the worker", lambda: self.exec("true", timeout="60s", check=False).returncode == 0)

    def start_worker(self, name):
        """Starts the guest's installation as a new worker."""
        self.worker = name
        self.ssh("mkdir -p /etc/longshore")
        (self.dir / "worker.toml").write_text(WORKER_CONFIG.format(name=name) + TIMERS_CONFIG)
        self.copy(self.dir / "worker.toml", "/etc/longshore/worker.toml")
        self.copy(self.dir / "control/worker.secret", "/etc/longshore/worker.secret")
        self.ssh("systemctl enable --now longshore-worker")
        self.wait_connected()
