"""Runs examples/chat on a local cluster, with clients, a load balancer and network links that can be cut."""

import contextlib
import http.client
import itertools
import json
import os
import re
import signal
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from time import monotonic as now

from harness import HERE, TIMEOUT, Cluster, wait_for

REQUEST_ERRORS = (OSError, http.client.HTTPException)


def spawn_thread(action, *args):
    threading.Thread(target=action, args=args, daemon=True).start()


def seconds_until(probe, since):
    while not probe():
        assert now() < since + 2 * TIMEOUT, "the condition was never met"
        time.sleep(0.05)
    return now() - since


@contextlib.contextmanager
def paced(rate, action):
    """Calls `action` `rate` times per second, regardless of latency. The yielded list gets the results on exit."""
    calls, results, done, started = [], [], threading.Event(), now()

    def schedule():
        while not done.wait(started + len(calls) / rate - now()):
            calls.append(pool.submit(action))

    with ThreadPoolExecutor(128) as pool:
        scheduler = pool.submit(schedule)
        try:
            yield results
        finally:
            done.set()
            scheduler.result()
    results.extend(call.result() for call in calls)


class Server:
    def __init__(self, name, address):
        self.name, self.address = name, address

    def open(self, request, body=None):
        connection = http.client.HTTPConnection(self.address, timeout=30)
        connection.request(*request.split(), body and json.dumps(body), {"Content-Type": "application/json"})
        return connection.getresponse()

    def call(self, request, body=None):
        """Returns the status and the JSON body. The status is 0 if there is no response."""
        try:
            with self.open(request, body) as response:
                assert response.headers["Content-Type"] == "application/json"
                return response.status, json.load(response)
        except REQUEST_ERRORS as error:
            return 0, {"error": str(error)}

    def is_ready(self):
        return self.call("GET /ready")[0] == 200

    def page(self, query):
        status, body = self.call(f"GET /messages?{query}")
        assert status == 200, body
        return [(each["seq"], each["text"]) for each in body["messages"]]

    def list(self, channel="general", after=0):
        messages = []
        while page := self.page(f"channel={channel}&after={messages[-1][0] if messages else after}"):
            messages += page
        return messages

    def live(self, after):
        """Yields messages until the connection closes."""
        with contextlib.suppress(*REQUEST_ERRORS), self.open(f"GET /live?after={after}") as response:
            for line in response:
                if line.startswith(b'data: {"seq"') and line.endswith(b"\n"):
                    message = json.loads(line[6:])
                    yield message["seq"], message["text"]

    def watch(self):
        """Records in `arrived` when each message reaches a live client."""
        self.arrived = {}
        spawn_thread(self.arrived.update, ((seq, now()) for seq, _ in self.live(0)))


class Link:
    """An HTTP CONNECT proxy to the control nodes that silently drops all bytes while `up` is clear."""

    def __init__(self, subnet):
        self.controls = [f"{subnet}.{number}" for number in (1, 2, 3)]
        self.listener, self.up = socket.create_server((f"{subnet}.60", 0)), threading.Event()
        self.url = "http://{}:{}".format(*self.listener.getsockname())
        self.up.set()
        spawn_thread(self.serve)

    def serve(self):
        while True:
            spawn_thread(self.connect, self.listener.accept()[0])

    def connect(self, client):
        with contextlib.suppress(OSError, IndexError), client:
            host, port = client.recv(4096).decode().split()[1].split(":")
            assert host in self.controls, host
            with socket.create_connection((host, port)) as control:
                client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
                spawn_thread(self.copy, control, client)
                self.copy(client, control)

    def copy(self, source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if self.up.is_set():
                    target.sendall(data)
        self.up.wait()
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


class Chat(Cluster):
    def start_servers(self, workers=3, links=()):
        self.servers, self.numbers, self.turns = [], itertools.count(), itertools.count()
        # One tuple per acknowledged message: (sequence number, text, channel, server, request start time).
        self.acknowledged = []
        self.start([self.cli] * 3)
        self.controls = list(self.nodes.values())
        sources = ["examples/chat", "examples/copy-client", "clients"]
        subprocess.run(["cp", "-r", "--parents", *sources, self.dir], cwd=HERE / "../..", check=True)
        wait_for("the topic", lambda: self.json("topic create chat"))
        self.text("app deploy examples/chat")
        self.text(f"flow start chat --arg host={self.subnet}.80")
        return [self.add_server({"proxy.url": links[i].url} if links else {}) for i in range(workers)]

    def add_server(self, settings=None):
        name = f"w{len(self.nodes) - 2}"
        self.add(name, self.cli, settings={"worker.runtimes": ["exec"]} | (settings or {}))
        tasks = wait_for("a task", lambda: [it["task"] for it in self.json("task list") if it["node_name"] == name])
        printed = wait_for(
            "the server's address", lambda: re.search("open http://(.*)/", self.text(f"task logs {tasks[0]}"))
        )
        server = Server(name, printed[1])
        seconds_until(server.is_ready, now())
        self.servers.append(server)
        return server

    def crash(self, server):
        """Kills a worker and its chat server."""
        node = self.nodes[server.name]
        node.stop(signal.SIGKILL)
        for guard in self.guards():
            if f"{node.data}/" in Path(f"/proc/{guard}/cmdline").read_text():
                os.kill(guard, signal.SIGKILL)
        seconds_until(lambda: server.call("GET /health")[0] == 0, now())

    def restart_worker(self, server):
        self.nodes[server.name].start()
        seconds_until(server.is_ready, now())

    def balancer(self):
        """Returns a context manager that refreshes `healthy` every second."""

        def check():
            self.healthy = [server for server in self.servers if server.is_ready()]

        check()
        return paced(1, check)

    def pick(self, servers):
        assert servers, "no server is ready"
        return servers[next(self.turns) % len(servers)]

    def send(self, servers, channel="general"):
        """Sends one message to the next server, round-robin. Returns its sequence number if it is acknowledged."""
        server, text, started = self.pick(servers), f"message {next(self.numbers)}", now()
        status, body = server.call(f"POST /messages?channel={channel}", {"name": "load", "text": text})
        if status == 200:
            self.acknowledged.append((body["seq"], text, channel, server, started))
        return body.get("seq")

    def flood(self, count, clients, channel="general"):
        """Sends as fast as possible until `count` messages are acknowledged."""
        with ThreadPoolExecutor(clients) as pool:
            list(pool.map(lambda _: seconds_until(lambda: self.send(self.servers, channel), now()), range(count)))

    def fill(self, count):
        """Appends to the topic directly."""
        lines = "".join(f'{{"name": "load", "text": "old {number}"}}\n' for number in range(count))
        command = [self.cli, f"--api=unix://{self.controls[0].socket}", *"topic append chat --key general -".split()]
        subprocess.run(command, input=lines.encode(), env=self.env, capture_output=True, check=True)

    def log(self, channel="general", after=0):
        """Reads the channel's messages from the topic, and asserts that none is lost or duplicated."""
        records = map(json.loads, self.text(f"topic read chat --from {after} -o json").splitlines())
        log = [(it["offset"] + 1, json.loads(it["value"])["text"]) for it in records if it.get("key") == channel]
        assert len({text for _, text in log}) == len(log), "a message is duplicated"
        lost = {(seq, text) for seq, text, to, *_ in self.acknowledged if to == channel and seq > after} - set(log)
        assert not lost, f"{len(lost)} acknowledged messages are lost"
        return log

    def converge(self, after=0):
        """Sends one more message, waits until every server's list equals the topic, and returns that list."""
        self.flood(1, 1)
        log = self.log(after=after)
        for server in self.servers:
            wait_for(f"{server.name} to equal the topic", lambda server=server: server.list(after=after) == log)
        return log
