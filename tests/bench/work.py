"""Measures `map` and the clients beside Ray, HyperQueue, xargs and GNU parallel. docs/reference/benchmarks.md has the method.

Usage: work.py BINARY [ROW…], in a network namespace that has only loopback.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import http.client
import os
import random
import resource
import shutil
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import longshore
from harness import Cluster, wait_for

ROOT = Path(__file__).resolve().parents[2]
ROUNDS = 3
APP = """
[flows.main]
entry = ["./calc.py"]
ready = "socket"
[requests.square]
[requests.cat]
entry = ["/bin/cat"]
[requests.sleep]
entry = ["/usr/bin/xargs", "sleep"]
slots = 8
"""
CALC = f"""#!{shutil.which("python3", path=os.defpath)}
import longshore
client = longshore.Client()
client.ready()
for request in client.requests():
    client.reply(request, str(int(request.body) ** 2))
"""
NODE_MAP = """
const cluster = new (await import(process.argv[1])).Client(process.argv[2], { token: process.argv[3] });
await Array.fromAsync(cluster.map("work/square", Array.from({ length: Number(process.argv[4]) }, (_, it) => `${it}`)));
"""


def timed(action: Callable[[], object]) -> float:
    started = time.monotonic()
    action()
    return time.monotonic() - started


def compare(title: str, count: float, unit: str, sides: dict[str, Callable[[], object]]) -> None:
    """Runs the sides in turn, and prints each one's median rate."""
    rounds = [[count / timed(action) for action in sides.values()] for _ in range(ROUNDS)]
    print(title)
    for name, rates in zip(sides, zip(*rounds)):
        ratio = statistics.median(ours[0] / rate for ours, rate in zip(rounds, rates))
        print(f"  {name:28} {statistics.median(rates):10.1f} {unit}   the first is {ratio:.2f} times this", flush=True)


def run(*command: str | Path, stdin: str = "") -> None:
    subprocess.run(command, input=stdin.encode(), stdout=subprocess.DEVNULL, check=True)


@contextlib.contextmanager
def background(*command: str | Path) -> Iterator[None]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


def start_slow_line(host: str, target: str, delay: float) -> None:
    """Forwards a control node's port for workers, with this delay in each direction."""

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(65536):
                asyncio.get_running_loop().call_later(delay, writer.write, data)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream = await asyncio.open_connection(target, 8139)
        await asyncio.gather(forward(reader, upstream[1]), forward(upstream[0], writer))

    async def serve() -> None:
        await (await asyncio.start_server(relay, host, 8139)).serve_forever()

    threading.Thread(target=lambda: asyncio.run(serve()), daemon=True).start()


class Rows:
    def __init__(self, cluster: Cluster, binary: Path) -> None:
        self.cluster, self.dir = cluster, cluster.dir
        cluster.start([binary], [binary] * 2)
        app = self.dir / "work"
        app.mkdir()
        (app / "app.toml").write_text(APP)
        (app / "calc.py").write_text(CALC)
        (app / "calc.py").chmod(0o755)
        shutil.copy(longshore.__file__, app / "longshore.py")
        cluster.text("app deploy work")
        cluster.text("flow start work --wait")
        self.url, self.token = (
            f"http://{cluster.subnet}.1:8138",
            cluster.text("token create bench --scope operate").strip(),
        )
        self.client = longshore.Client(self.url, token=self.token)
        self.map: list[str | Path] = [binary, "--api", f"unix://{self.dir}/c1/api.sock", "map"]

    def function(self) -> None:
        import ray

        count = 10_000
        ray.init(num_cpus=2, include_dashboard=False, log_to_driver=False, _node_ip_address="127.0.0.1")
        square: Any = ray.remote(lambda number: number**2)
        ray.get([square.remote(number) for number in range(100)])
        module = ROOT / "clients/javascript/longshore.mjs"
        sides: dict[str, Callable[[], object]] = {
            "the Python client": lambda: list(self.client.map("work/square", map(str, range(count)))),
            "the JavaScript client": lambda: run("node", "-e", NODE_MAP, module, self.url, self.token, str(count)),
            "the command": lambda: run(*self.map, "work/square", "--lines", stdin="7\n" * count),
            "Ray": lambda: ray.get([square.remote(number) for number in range(count)]),
        }
        compare("a Python function in a long-running process", count, "jobs/s", sides)
        ray.shutdown()

    def process(self) -> None:
        from hyperqueue import Job, LocalCluster
        from hyperqueue.cluster import WorkerConfig

        count = 3000
        with LocalCluster(server_dir=str(self.dir / "hq")) as peer:
            for _ in range(2):
                peer.start_worker(WorkerConfig(cores=2))
            client = peer.client()

            def submit() -> None:
                job = Job()
                for _ in range(count):
                    job.program(["/bin/cat"], stdin="job", stdout=None, stderr=None)
                client.wait_for_jobs([client.submit(job)])

            sides: dict[str, Callable[[], object]] = {
                "the command": lambda: run(*self.map, "work/cat", "--lines", stdin="job\n" * count),
                "xargs -P 4": lambda: run("xargs", "-P4", "-n1", "/bin/cat", stdin="/dev/null\n" * count),
                "HyperQueue": submit,
            }
            compare("a process for each job", count, "jobs/s", sides)

    def line(self) -> None:
        relay = f"{self.cluster.subnet}.9"
        start_slow_line(relay, f"{self.cluster.subnet}.1", 0.025)
        settings = {"node.labels": "far", "cluster.discovery": [self.cluster.uri(9)]}
        self.cluster.add("w3", self.cluster.cli, settings=settings)
        count = 1200
        seconds = timed(lambda: run(*self.map, "work/sleep", "--lines", "--where", "far", stdin="0.1\n" * count))
        print(f"jobs of 100 ms over a line of 50 ms: {count * 0.1 / 8 / seconds:.1%} of 8 slots are used")
        self.cluster.nodes["w3"].stop()

    def mixed(self) -> None:
        generator = random.Random(1)
        durations = [0.01 * 1000 ** generator.random() for _ in range(200)]
        slots = [0.0] * 16
        for duration in durations:
            heapq.heapreplace(slots, slots[0] + duration)
        text = "".join(f"{duration:.3f}\n" for duration in durations)
        seconds = timed(lambda: run(*self.map, "work/sleep", "--lines", "--where", "edge", stdin=text))
        print(
            f"200 jobs of 10 ms to 10 s on 16 slots: {seconds:.1f} s, {seconds / max(slots):.2f} times an ideal local pool"
        )

    def files(self) -> None:
        count, source, out = int(os.environ.get("LONGSHORE_WORK_FILES", 1000)), self.dir / "in", self.dir / "out"
        source.mkdir()
        (source / "0").write_bytes(os.urandom(10**7))
        for number in range(1, count):
            os.link(source / "0", source / str(number))
        key, files = self.dir / "key", sorted(source.iterdir())
        run("ssh-keygen", "-q", "-N", "", "-f", key)
        ssh = f"ssh -i {key} -p 2222 -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=error"
        options = [f"-oAuthorizedKeysFile={key}.pub", "-oStrictModes=no", "-oPidFile=none", "-oMaxStartups=100"]

        def into_out(*command: str | Path) -> None:
            out.mkdir()
            run(*command)
            assert sum(file.stat().st_size for file in out.iterdir()) == count * 10**7
            shutil.rmtree(out)

        with background("/usr/sbin/sshd", "-D", "-f/dev/null", "-h", key, "-p2222", *options):
            wait_for("sshd", lambda: subprocess.run([*ssh.split(), "localhost", "true"], check=False).returncode == 0)
            # One shared connection and a pipe are faster than `--transfer` and `--return`, which start rsync twice.
            shared = f"{ssh} -o ControlMaster=auto -o ControlPath={self.dir}/ssh -o ControlPersist=5 localhost"
            sides: dict[str, Callable[[], object]] = {
                "the command": lambda: into_out(*self.map, "work/cat", "--where", "edge", "--out", out, *files),
                "GNU parallel and ssh": lambda: into_out(
                    "parallel", "-j4", f"{shared} cat < {{}} > {out}/{{/}}", ":::", *files
                ),
            }
            compare(f"{count} files of 10 MB, there and back", count * 10, "MB/s", sides)

    def memory(self) -> None:
        def peaks() -> list[int]:
            statuses = (
                Path(f"/proc/{self.cluster.nodes[name].process.pid}/status").read_text() for name in ("c1", "w1")
            )
            return [int(status.split("VmHWM:")[1].split()[0]) // 1024 for status in statuses]

        with (self.dir / "large").open("wb") as file:
            file.truncate(4 * 2**30)
        before = peaks()
        run(*self.map, "work/cat", "--where", "name=w1", "--out", self.dir / "large-out", self.dir / "large")
        run("sh", "-c", 'seq 1000000 | "$@"', "-", *self.map, "work/square", "--lines")
        caller = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss // 1024
        control, worker = (new - old for new, old in zip(peaks(), before))
        print(
            f"a file of 4 GiB and a million lines: the caller takes {caller} MiB, the control node {control} more, the worker {worker} more"
        )

    def puts(self) -> None:
        count, connection = 3000, http.client.HTTPConnection(self.url.removeprefix("http://"))

        def put() -> None:
            connection.request("PUT", "/v1/kv/key", b"value", {"Authorization": f"Bearer {self.token}"})
            connection.getresponse().read()

        sides: dict[str, Callable[[], object]] = {
            "the Python client": lambda: [self.client.put("key", "value") for _ in range(count)],
            "a kept connection": lambda: [put() for _ in range(count)],  # type: ignore[func-returns-value]
        }
        compare("puts, one after another", count, "puts/s", sides)


def main() -> None:
    binary = Path(sys.argv[1]).resolve()
    with Cluster(binary) as cluster:
        rows = Rows(cluster, binary)
        for name in sys.argv[2:] or ["memory", "function", "process", "mixed", "files", "puts", "line"]:
            getattr(rows, name)()


main()
