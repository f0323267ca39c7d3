"""A test cluster on loopback addresses in which each node and the CLI can run a different release."""

import contextlib
import http.client
import http.server
import json
import os
import random
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

HERE = Path(__file__).resolve().parent


def releases_with(fixtures: str) -> dict[tuple[int, ...], Path]:
    """Returns the directories of the releases that have these fixtures in releases.txt, by version and oldest first."""
    rows = [line.split() for line in (HERE / "releases.txt").read_text().splitlines() if not line.startswith("#")]
    return {tuple(map(int, version.split("."))): HERE / commit for version, commit, _, has in rows if has == fixtures}


RELEASES = releases_with("all")
USAGE_ONLY_RELEASES = releases_with("usage")
FIXTURES = RELEASES[0, 1, 0]
# Fixed, because task records and responses contain absolute paths.
RECORDING_DIR = Path("/tmp/longshore-fixtures")
# In seconds. Generous, because no test depends on timing.
TIMEOUT = 120
# The lowest feature level at which a cluster serves.
FLOOR_LEVEL = 13


def binary_from_env(suffix):
    """Returns the path in LONGSHORE_OLD or LONGSHORE_NEW."""
    return Path(os.environ[f"LONGSHORE_{suffix}"]).resolve(strict=True)


def feature_level(binary):
    return json.loads(subprocess.check_output([binary, "version", "-o", "json"]))["feature_level"]


def release(binary):
    """Returns the release of a binary, such as (0, 4, 2)."""
    text = json.loads(subprocess.check_output([binary, "version", "-o", "json"]))["release"]
    return tuple(map(int, re.findall(r"\d+", text)[:3]))


def wait_for(what, probe):
    """Polls until `probe` returns a truthy value, and returns that. Retries after failed assertions and I/O."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        started = time.monotonic()
        try:
            if last := probe():
                return last
        except (AssertionError, OSError, http.client.HTTPException) as error:
            last = error
        assert time.monotonic() < deadline, f"timed out after {TIMEOUT} s waiting for {what}: {last}"
        # A cheap probe is repeated soon. One that starts a process must leave the CPU to the nodes.
        time.sleep(min(0.05 + 5 * (time.monotonic() - started), 0.5))


def call(path, request, body=None, headers=None):
    """Sends `METHOD /path` to a Unix socket. The caller closes the response."""
    connection = http.client.HTTPConnection("localhost")
    with socket.socket(socket.AF_UNIX) as connection.sock:
        connection.sock.settimeout(TIMEOUT)
        connection.sock.connect(str(path))
        connection.request(*request.split(), json.dumps(body) if isinstance(body, dict) else body, headers or {})
        return connection.getresponse()


def receive(url, status=204):
    """Accepts one webhook message, and returns its path, headers and body."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            received.extend([self.path, self.headers, self.rfile.read(int(self.headers["Content-Length"]))])
            self.send_response(status)
            self.end_headers()

    received = []
    with http.server.HTTPServer((url.hostname, url.port), Handler) as server:
        server.timeout = TIMEOUT
        server.handle_request()
    assert received, "the webhook was not called"
    return received


def reserve_subnet(reservation: socket.socket) -> str:
    """Returns a subnet that no concurrent test gets while the Unix socket `reservation` is open."""
    for _ in range(100):
        # This range does not overlap the subnets of tests/harness.
        subnet = f"127.{random.randrange(230, 255)}.{random.randrange(256)}"
        with contextlib.suppress(OSError):
            reservation.bind(f"\0longshore-compat-{subnet}")
            return subnet
    raise AssertionError("no subnet is free")


@contextlib.contextmanager
def exclusive(name: str) -> Iterator[None]:
    """Excludes other tests that use the same stored address."""
    with socket.socket(socket.AF_UNIX) as lock:
        wait_for(f"other tests to release {name}", lambda: lock.bind(f"\0longshore-compat-{name}") is None)
        yield


class Node:
    def __init__(self, cluster, name, binary):
        self.cluster, self.name, self.binary = cluster, name, binary
        self.data = cluster.dir / name
        self.socket = self.data / "api.sock"
        self.log = cluster.dir / f"{name}.log"
        self.process = None

    def start(self, *flags):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [self.binary, "run", "-c", self.cluster.dir / f"{self.name}.toml", *flags],
                env=self.cluster.env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def stop(self, signum=signal.SIGTERM):
        self.process.send_signal(signum)
        self.process.wait(TIMEOUT)

    def restart(self, binary=None, signum=signal.SIGTERM):
        """Restarts the node. Passing `binary` simulates a package upgrade or downgrade."""
        self.stop(signum)
        self.binary = binary or self.binary
        self.start()
        self.wait_up()

    def wait_up(self):
        if self.name.startswith("c"):
            wait_for(f"{self.name} to serve reads", lambda: self.cluster.api("GET /v1/nodes", at=self.name))
        else:
            # This spares most attempts of the request, but the state alone may be that of an earlier run.
            self.wait_ready()
            wait_for(f"{self.name} to respond", lambda: self.cluster.text(f"request {self.name} echo 1"))
        self.wait_ready()

    def wait_ready(self) -> None:
        wait_for(f"{self.name} to be ready", lambda: self.cluster.api(f"GET /v1/nodes/{self.name}")["state"] == "ready")


class Cluster:
    """Control nodes are c1, c2, …, workers w1, w2, …. Exiting the `with` block kills all nodes and tasks."""

    def __init__(self, cli, directory=None):
        self.cli = cli
        self.dir = Path(directory or tempfile.mkdtemp()).resolve()
        self.dir.chmod(0o711)
        self.env = {"PATH": os.environ["PATH"], "HOME": str(self.dir)}
        self.reservation = socket.socket(socket.AF_UNIX)
        self.subnet = reserve_subnet(self.reservation)
        self.nodes = {}
        shutil.copytree(HERE / "apps", self.dir / "apps")
        (self.dir / "inbox").mkdir()

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        self.kill_all()
        self.reservation.close()
        if failure:
            for node in self.nodes.values():
                print(f"--- {node.name}:", *node.log.read_text().splitlines()[-15:], sep="\n", file=sys.stderr)
        # Unpacked archives are read-only.
        subprocess.run(["chmod", "-R", "u+rwX", self.dir], check=False)
        shutil.rmtree(self.dir, ignore_errors=True)

    def guards(self):
        pids = []
        for proc_dir in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (proc_dir / "cmdline").read_bytes().startswith(f"longshore\0guard\0{self.dir}/".encode()):
                    pids.append(int(proc_dir.name))
        return pids

    def kill_all(self):
        for node in self.nodes.values():
            node.stop(signal.SIGKILL)
        for guard in self.guards():
            with contextlib.suppress(ProcessLookupError):
                os.kill(guard, signal.SIGKILL)

    def uri(self, number=1):
        return f"longshore://{self.subnet}.{number}:8139;transport=tls"

    def listeners(self, number: str) -> str:
        """Returns the `[[listen]]` tables of a control node."""
        return f'[[listen]]\nuri = "{self.uri(number)}"\n'

    def add(self, name, binary, *flags, settings=None):
        """Configures a node, starts it, and waits until it is ready."""
        node = self.launch(name, binary, *flags, settings=settings)
        node.wait_up()
        return node

    def launch(self, name, binary, *flags, settings=None):
        role = "control" if name.startswith("c") else "worker"
        keys = {
            "node.name": name,
            "node.roles": [role],
            "node.data_dir": name,
            "cluster.name": "compat",
            "cluster.discovery": [self.uri(number) for number in (1, 2, 3)],
            "auth.secret_file": f"init/{role}.secret",
        }
        if role == "control":
            keys |= {"auth.verifiers_file": "init/verifiers.json", "api.listen": f"{self.subnet}.{name[1:]}:8138"}
            # Long timeouts avoid spurious elections on a busy machine.
            keys |= {"timers.election_min": "1s", "timers.election_max": "2s"}
        else:
            keys |= {"node.labels": f"edge;site={name}", "worker.runtimes": ["exec", "troy"]}
            keys |= {"worker.exec": "any", "worker.files": [str(self.dir / "inbox")]}
        text = "".join(f"{key} = {json.dumps(value)}\n" for key, value in (keys | (settings or {})).items())
        if role == "control":
            text += self.listeners(name[1:])
        (self.dir / f"{name}.toml").write_text(text)
        node = self.nodes[name] = Node(self, name, binary)
        node.start(*flags)
        return node

    def start(self, controls, workers=(), settings=None):
        """Bootstraps the cluster with one node per binary. `settings` apply to the control nodes."""
        self.text("init init --cluster compat --iterations 4096", cli=controls[0])
        for number, binary in enumerate(controls, 1):
            self.add(f"c{number}", binary, *["--bootstrap=force"] if number == 1 else [], settings=settings)
        self.wait_voters(len(controls))
        for number, binary in enumerate(workers, 1):
            self.add(f"w{number}", binary)

    def join(self, name: str, token: str) -> dict[str, str]:
        """Redeems a join token, and returns the settings with which the worker authenticates."""
        # The labels that `launch` configures count only if the machine joins with them, which a held one cannot.
        labels = "" if ":hold+" in token else f"--labels 'edge;site={name}'"
        joined = self.json(f"join {self.uri()} --token {token} --name {name} {labels} --dir joined-{name}")
        return {"auth.credential": joined["credential"], "auth.secret_file": f"joined-{name}/worker.secret"}

    def wait_level(self, level: int) -> None:
        wait_for(f"feature level {level}", lambda: self.json("cluster level")["level"] == level)

    def wait_rollout(self, instance: str, state: str, field: str = "upgrade") -> None:
        def reached() -> bool:
            rollout = self.api(f"GET /v1/instances/{instance}")[field]
            assert rollout and rollout["state"] == state, rollout
            return True

        wait_for(f"the rollout of {instance} to be {state}", reached)

    def wait_voters(self, count):
        def settled():
            status = self.json("cluster status")
            voters = [each for each in status["members"] if each["role"] == "voter" and each["alive"]]
            assert len(voters) == count and status["leader"] and not status["voters_changing"], status
            return status

        return wait_for(f"{count} live voters", settled)

    def run(self, line, at="c1", cli=None, stdin=""):
        """Runs a CLI command against node `at`. With `at=None`, the CLI uses its current context."""
        return subprocess.run(
            [cli or self.cli, f"--timeout={TIMEOUT}s", *shlex.split(line)],
            env=self.env | ({"LONGSHORE_API": f"unix://{self.dir}/{at}/api.sock"} if at else {}),
            cwd=self.dir,
            input=stdin,
            capture_output=True,
            encoding="utf-8",
            timeout=10 * TIMEOUT,
            check=False,
        )

    def text(self, line, **options):
        result = self.run(line, **options)
        assert result.returncode == 0, (
            f"longshore {line}: exit code {result.returncode}: {result.stdout}{result.stderr}"
        )
        return result.stdout

    def json(self, line, **options):
        return json.loads(self.text(f"{line} -o json", **options))

    def lines(self, line):
        return [json.loads(each) for each in self.text(f"{line} -o json").splitlines()]

    def api(self, request, body=None, at="c1"):
        with call(self.nodes[at].socket, request, body) as response:
            payload = response.read()
        assert response.status < 300, f"{request}: {response.status} {payload}"
        return json.loads(payload) if payload else None

    def instances_with(self, kind: str) -> set[str]:
        """Returns the names that `status` lists for this kind of problem."""
        problems = json.loads(self.run("status -o json").stdout)["problems"]
        return {problem["name"] for problem in problems if problem["kind"] == kind}

    def compact(self):
        """Writes more than 64 MiB to trigger a snapshot on c1, and returns the snapshot's path."""
        for _ in range(65):
            self.api("PUT /v1/kv/ballast", bytes(2**20))
        return wait_for("a snapshot", lambda: next(self.dir.glob("c1/snapshots/*.snap"), None))

    def deploy(self, release, name="ledger"):
        (self.dir / "apps/ledger/release").write_text(f"{release}\n")
        self.text(f"app deploy apps/ledger --name {name}")

    def report(self, instance, node="w1", app="ledger", after=None):
        """Returns the report that a task of apps/ledger published. With `after`, waits for a different report."""

        def published():
            value = self.json(f"kv get apps/{app}/{instance}/{node}")["value"]
            report = dict(line.split("=", 1) for line in value.splitlines())
            return report != after and report

        return wait_for(f"the report of {instance} on {node}", published)

    def stored_report(self, instance: str, node: str, after: object = None) -> dict[str, str]:
        """Like `report`, but reads the file that apps/till and apps/depot write, so it needs no control node."""

        def written() -> dict[str, str]:
            files = self.dir.glob(f"{node}/tasks/{instance}-*/data/*/report")
            report = dict(line.split("=", 1) for file in files for line in file.read_text("utf-8").splitlines())
            return report if report != after else {}

        return wait_for(f"the stored report of {instance} on {node}", written)

    def wait_tasks(self, instance, *states):
        def reached():
            tasks = self.json(f"task list --instance {instance}")
            assert sorted(task["state"] for task in tasks) == sorted(states), tasks
            return True

        wait_for(f"the tasks of {instance} to be {states}", reached)
