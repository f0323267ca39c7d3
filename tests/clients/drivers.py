"""Controls a client in another process, and can lose the responses that it is waiting for."""

from __future__ import annotations

import contextlib
import json
import os
import select
import socket
import socketserver
import subprocess
import threading
from pathlib import Path
from typing import Any

from harness import TIMEOUT

ROOT = Path(__file__).resolve().parents[2]


class Failure(Exception):
    """An error that the client has raised."""

    def __init__(self, code: str, outcome: str, conflict: bool, detail: str) -> None:
        super().__init__(f"{code}, {outcome}: {detail}")
        self.code, self.outcome, self.conflict = code, outcome, conflict


class Remote:
    """An object in a driver: the client, a stream or a lock. Its methods have the Python client's signatures."""

    def __init__(self, process: subprocess.Popen[str], index: int = 0) -> None:
        self.process, self.index = process, index

    def __getattr__(self, method: str) -> Any:
        def call(*args: object, **options: object) -> Any:
            assert self.process.stdin and self.process.stdout
            line = json.dumps([self.index, method, args, options], default=lambda value: {"bytes": list(value)})
            print(line, file=self.process.stdin, flush=True)
            assert select.select([self.process.stdout], [], [], TIMEOUT)[0], f"{method} did not return"
            reply = json.loads(self.process.stdout.readline())
            if "error" in reply:
                raise Failure(**reply["error"])
            is_object = method in ("watch", "read", "requests", "lock", "map")
            return Remote(self.process, reply["result"]) if is_object else reply["result"]

        return call


def start_driver(command: list[str], socket_path: Path, timeout: float, *remote: str) -> subprocess.Popen[str]:
    """`remote` is a token and the addresses of control nodes, for a client outside the cluster."""
    env = os.environ | {"LONGSHORE_SOCKET": str(socket_path), "PYTHONPATH": str(ROOT / "clients/python")}
    pipe = subprocess.PIPE
    return subprocess.Popen([*command, json.dumps(timeout), *remote], stdin=pipe, stdout=pipe, env=env, text=True)


class LossyProxy(socketserver.ThreadingUnixStreamServer):
    """Forwards to an app socket, but drops the responses to the next `losses` writes."""

    daemon_threads = True

    def __init__(self, path: Path, target: Path) -> None:
        super().__init__(str(path), socketserver.BaseRequestHandler)
        self.path, self.target, self.losses = path, target, 0
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, client: Any, _: object) -> None:
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as worker:
            worker.connect(str(self.target))
            is_write = is_answered = True
            while True:
                source = select.select([client, worker], [], [])[0][0]
                if not (data := source.recv(65536)):
                    return
                if source is client and is_answered:
                    is_write = not data.startswith(b"G")
                is_answered = source is worker
                if source is worker and is_write and self.losses:
                    self.losses -= 1
                    return
                (worker if source is client else client).sendall(data)
