"""Measures how long a flow needs to drain a backlog over a slow link, compared with a plain TCP transfer.

Each case runs in its own pair of network namespaces, which have no route to the outside:

    servers (this process) ──── veth, with `tc tbf` in both directions ──── site (the flow, or its worker)
"""

import argparse
import base64
import contextlib
import http.server
import json
import os
import random
import shlex
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from harness import Cluster, wait_for

SUBNET = "10.78.0"
SERVER, SITE = f"{SUBNET}.1", f"{SUBNET}.2"
# A case may take this many times as long as the plain TCP transfer.
MAX_RATIO = 1.25
JSON_LINES = 'codec = "json", preprocessors = ["separate"], postprocessors = ["separate"]'


class Testbed:
    """The link, the backlog and the processes of one case. `cleanup` ends the processes."""

    def __init__(self, options, cleanup):
        self.options, self.cleanup = options, cleanup
        self.dir = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        # A task may run as another Unix user.
        self.dir.chmod(0o777)
        self.input, self.output = self.dir / "in.json", self.dir / "out.json"
        self.lines = [event(number, options.size) for number in range(options.backlog // options.size)]
        self.input.write_bytes(b"".join(self.lines))
        self.output.touch()
        self.output.chmod(0o666)
        self.reader = connector("file", JSON_LINES, path=str(self.input), mode="read")
        self.writer = connector("file", JSON_LINES, path=str(self.output), mode="append")
        self.at_site = self.create_link()

    def create_link(self):
        """Returns the prefix that runs a command at the site."""
        holder = self.spawn("unshare", "--net", "sleep", "infinity").pid
        wait_for("the namespace", lambda: os.readlink(f"/proc/{holder}/ns/net") != os.readlink("/proc/self/ns/net"))
        at_site = ["nsenter", f"--net=/proc/{holder}/ns/net"]
        run(*f"ip link add name link0 type veth peer name link0 netns {holder}".split())
        for prefix, address in ([], SERVER), (at_site, SITE):
            for line in (
                f"ip addr add {address}/24 dev link0",
                "ip link set link0 up gso_max_size 1500",
                "ip link set lo up",
                f"tc qdisc add dev link0 root tbf rate {self.options.kbit}kbit burst 4k latency 500ms",
            ):
                run(*prefix, *line.split())
        return at_site

    def spawn(self, *command, stdout=None):
        log = self.cleanup.enter_context((self.dir / "log").open("ab"))
        process = subprocess.Popen(command, cwd=self.dir, stdin=subprocess.DEVNULL, stdout=stdout or log, stderr=log)
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)
        return process

    def start_server(self, executable, port, config):
        (self.dir / "server.conf").write_text(config)
        self.spawn(executable, "-c", "server.conf")
        return self.cleanup.enter_context(wait_for(executable, lambda: socket.create_connection((SERVER, port))))

    def start_flow(self, source, sink):
        (self.dir / "main.troy").write_text(flow(source, sink))
        self.spawn(*self.at_site, self.options.binary.with_name("longshore-flow"), "run", "main.troy")

    def count_output(self):
        return self.output.read_bytes().count(b"\n")

    def measure(self, start, count, received):
        """Calls `start`, and waits until `count` covers the backlog. `received` returns the events, as JSON."""
        started = time.monotonic()
        deadline = started + 60 + 4 * self.options.backlog * 8 / (self.options.kbit * 1000)
        start()
        while True:
            if count() >= len(self.lines):
                seconds = time.monotonic() - started
                numbers = [json.loads(line)["n"] for line in received()]
                if len(set(numbers)) == len(self.lines):
                    repeats = len(numbers) - len(self.lines)
                    return {"seconds": seconds, "repeats": repeats, "ordered": numbers == sorted(numbers)}
            assert time.monotonic() < deadline, f"{count()} events arrived\n{(self.dir / 'log').read_text()[-2000:]}"
            time.sleep(0.25)

    def measure_output(self, start):
        return self.measure(start, self.count_output, lambda: self.output.read_bytes().split(b"\n")[:-1])


class JetStream:
    """A NATS server with the stream LOGS, and a client on the server's side of the link."""

    def __init__(self, bed):
        config = f'listen: "{SERVER}:4222"\njetstream {{ store_dir: "store" }}\nping_max: 100\n'
        self.stream = bed.start_server("nats-server", 4222, config).makefile("rwb")
        self.stream.write(b'CONNECT {"verbose":false}\r\nSUB reply 1\r\n')
        self.api("STREAM.CREATE.LOGS", name="LOGS", subjects=["logs"])
        self.connector = connector("nats", url=f"{SERVER}:4222", stream="LOGS", subject="logs", consumer="site")

    def request(self, subject, body):
        self.stream.write(b"PUB %s reply %d\r\n%s\r\n" % (subject.encode(), len(body), body))
        self.stream.flush()
        while not (line := self.stream.readline()).startswith(b"MSG"):
            assert line, "the server closed the connection"
        reply = json.loads(self.stream.read(int(line.split()[-1]) + 2))
        assert "error" not in reply, reply
        return reply

    def api(self, subject, **fields):
        return self.request(f"$JS.API.{subject}", json.dumps(fields).encode())

    def count(self):
        return self.api("STREAM.INFO.LOGS")["state"]["messages"]

    def messages(self):
        replies = (self.api("STREAM.MSG.GET.LOGS", seq=index + 1) for index in range(self.count()))
        return [base64.b64decode(reply["message"]["data"]) for reply in replies]


def event(number, size):
    """Returns a JSON line of `size` bytes with random text."""
    head = b'{"n":%d,"text":"' % number
    return head + base64.b64encode(random.Random(number).randbytes(size))[: size - len(head) - 3] + b'"}\n'


def connector(kind, settings='codec = "json"', **config):
    return f"{kind} with {settings}, config = {json.dumps(config)}"


def flow(source, sink):
    return f"""define flow main flow
      use tremor::pipelines;
      define connector source from {source} end;
      define connector sink from {sink} end;
      create connector source; create connector sink; create pipeline p from pipelines::passthrough;
      connect /connector/source to /pipeline/p; connect /pipeline/p to /connector/sink;
    end;"""


def run(*command, **options):
    subprocess.run(command, check=True, **options)


def plain_tcp(bed):
    listener = bed.cleanup.enter_context(socket.create_server((SERVER, 9000)))
    bed.spawn(*bed.at_site, "bash", "-c", f"exec cat in.json >/dev/tcp/{SERVER}/9000")
    with listener.accept()[0] as peer:
        started = time.monotonic()
        assert peer.makefile("rb").read() == b"".join(bed.lines)
        return {"seconds": time.monotonic() - started, "repeats": 0, "ordered": True}


def http_sink(bed):
    bodies = []

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self):
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.wfile.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    server = http.server.ThreadingHTTPServer((SERVER, 8080), Handler)
    server.handle_error = lambda *_: None
    threading.Thread(target=server.serve_forever, daemon=True).start()
    sink = connector("http_client", url=f"http://{SERVER}:8080/", method="POST")
    return bed.measure(lambda: bed.start_flow(bed.reader, sink), lambda: len(bodies), bodies.copy)


def start_mosquitto(bed):
    """Starts a broker that queues the topic `logs` for the client `reader`. Returns that client's command line."""
    bed.start_server("mosquitto", 1883, f"listener 1883 {SERVER}\nallow_anonymous true\nmax_queued_messages 1000000\n")
    subscribe = f"mosquitto_sub -h {SERVER} -t logs -q 1 -c -i reader".split()
    run(*subscribe, "-E")
    return subscribe


def mqtt_sink(bed):
    bed.spawn(*start_mosquitto(bed), stdout=bed.cleanup.enter_context(bed.output.open("ab")))
    return bed.measure_output(lambda: bed.start_flow(bed.reader, connector("mqtt", url=SERVER, topic="logs")))


def mqtt_source(bed):
    start_mosquitto(bed)
    run(*f"mosquitto_pub -h {SERVER} -t logs -q 1 -l".split(), input=b"".join(bed.lines))
    source = connector("mqtt", url=SERVER, topic="logs", client_id="reader")
    return bed.measure_output(lambda: bed.start_flow(source, bed.writer))


def jetstream_sink(bed):
    nats = JetStream(bed)
    return bed.measure(lambda: bed.start_flow(bed.reader, nats.connector), nats.count, nats.messages)


def jetstream_source(bed):
    nats = JetStream(bed)
    for line in bed.lines:
        nats.request("logs", line.strip())
    return bed.measure_output(lambda: bed.start_flow(nats.connector, bed.writer))


def start_cluster(bed, source, sink):
    """Starts a control node with the topic `logs`, and a worker at the site. Deploys the flow as the app `drain`."""
    binary = bed.options.binary
    cluster = bed.cleanup.enter_context(Cluster(binary))
    cluster.subnet = SUBNET
    settings = {"cluster.discovery": [cluster.uri()]}
    cluster.start([binary], settings=settings)
    worker = bed.dir / "worker"
    worker.write_text(f'#!/bin/sh\nexec {shlex.join([*bed.at_site, str(binary)])} "$@"\n')
    worker.chmod(0o755)
    cluster.add("w1", worker, settings=settings)
    (cluster.dir / "drain").mkdir()
    (cluster.dir / "drain/main.troy").write_text(flow(source, sink))
    cluster.text("topic create logs --partitions 1")
    cluster.text("app deploy drain")
    return cluster


def topic_sink(bed):
    cluster = start_cluster(bed, bed.reader, connector("cluster_topic", topic="logs"))
    return bed.measure(
        lambda: cluster.text("flow start drain/main"),
        lambda: sum(partition["end"] for partition in cluster.api("GET /v1/topics/logs")["offsets"]),
        lambda: [record["value"] for record in cluster.lines("topic read logs")],
    )


def topic_source(bed):
    cluster = start_cluster(bed, connector("cluster_topic", topic="logs"), bed.writer)
    cluster.text("topic append logs -", stdin=bed.input.read_text())
    return bed.measure_output(lambda: cluster.text("flow start drain/main"))


CASES = {
    case.__name__: case
    for case in (
        plain_tcp,
        http_sink,
        mqtt_sink,
        mqtt_source,
        jetstream_sink,
        jetstream_source,
        topic_sink,
        topic_source,
    )
}


def run_cases(options):
    """Runs the cases side by side, and prints a table. Returns whether all were fast enough."""
    command = ["unshare", "--net", sys.executable, "-B", *sys.argv]
    names = dict.fromkeys(["plain_tcp", *(options.case or CASES)])
    children = {name: subprocess.Popen([*command, f"--child={name}"], stdout=subprocess.PIPE) for name in names}
    results = {name: json.loads(child.communicate()[0] or "null") for name, child in children.items()}
    assert results["plain_tcp"], "the baseline failed; this benchmark requires root, `ip` and `tc`"
    print(f"{'CASE':18}{'SECONDS':>8}{'RATIO':>7}{'REPEATS':>9}  ORDERED")
    passed = True
    for name, result in results.items():
        if result is None:
            print(f"{name:18}{'failed':>8}")
            passed = False
            continue
        ratio = result["seconds"] / results["plain_tcp"]["seconds"]
        ordered = "yes" if result["ordered"] else "no"
        print(f"{name:18}{result['seconds']:8.1f}{ratio:7.2f}{result['repeats']:9}  {ordered}")
        passed = passed and ratio <= MAX_RATIO
    return passed


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("binary", type=lambda path: Path(path).resolve(), help="longshore, beside longshore-flow")
    parser.add_argument("--case", action="append", choices=CASES, help="repeatable; default: all")
    parser.add_argument("--kbit", type=int, default=512, help="the rate of the link in kbit/s")
    parser.add_argument("--backlog", type=int, default=4_000_000, help="the size of the backlog in bytes")
    parser.add_argument("--size", type=int, default=4000, help="the size of an event in bytes")
    parser.add_argument("--child", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.child:
        sys.exit(0 if run_cases(options) else 1)
    with contextlib.ExitStack() as cleanup:
        print(json.dumps(CASES[options.child](Testbed(options, cleanup))))


if __name__ == "__main__":
    main()
