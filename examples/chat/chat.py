#!/usr/bin/env python3
"""A chat server. It appends messages to a topic, and serves reads from this worker's replica."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import signal
import sqlite3
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from urllib.parse import parse_qsl

import longshore
from replica import DEFAULT_CHANNEL, TOPIC, Replica

MAX_BODY = 16 * 1024
MAX_PAGE = 1000
SEND_TIMEOUT = 4
# Seconds between SIGTERM and exit, so that a load balancer can see /ready fail.
DRAIN_TIME = 2
FILES = {
    "/": ("index.html", "text/html"),
    "/chat.js": ("chat.js", "text/javascript"),
    "/chat.css": ("chat.css", "text/css"),
}
DATA = Path(os.environ["LONGSHORE_DATA"])

client = longshore.Client(timeout=SEND_TIMEOUT)
replica = Replica(DATA / "chat.db")
stopping = threading.Event()


class Problem(Exception):
    """An error response. With the outcome "unknown", the message may still appear."""

    def __init__(self, status: int, detail: str, outcome: str = "not_done") -> None:
        super().__init__(detail)
        self.status, self.outcome = status, outcome


def status() -> dict[str, object]:
    return {"node": os.environ["LONGSHORE_NODE"], "ready": replica.is_fresh() and not stopping.is_set()}


class Handler(BaseHTTPRequestHandler):
    timeout = 30
    disable_nagle_algorithm = True

    def route(self) -> None:
        path, _, query = self.path.partition("?")
        routes: dict[str, dict[str, Callable[[], None]]] = {
            **{file: {"GET": lambda: self.send_file(*FILES[path])} for file in FILES},
            "/messages": {"GET": self.list_messages, "POST": self.post_message},
            "/live": {"GET": self.stream},
            "/channels": {
                "GET": lambda: self.reply(replica.channels()),
                "PUT": lambda: self.reply({"already": not replica.join(self.channel())}),
                "DELETE": lambda: self.reply({"already": not replica.leave(self.channel())}),
            },
            "/health": {"GET": lambda: self.reply(status())},
            "/ready": {"GET": lambda: self.reply(now := status(), 200 if now["ready"] else 503)},
        }
        self.methods = routes.get(path, {})
        try:
            self.query = dict(parse_qsl(query, keep_blank_values=True, errors="strict"))
            self.body = self.read_body()
            if self.command not in self.methods:
                raise Problem(405, "method not allowed") if self.methods else Problem(404, "no such path")
            self.methods[self.command]()
        except (Problem, longshore.Error) as problem:
            self.reply({"error": str(problem), "outcome": problem.outcome}, problem.status)
        except sqlite3.Error as error:
            self.reply({"error": f"the local copy failed: {error}", "outcome": "not_done"}, 503)
        except (ValueError, OverflowError, RecursionError) as error:
            self.reply({"error": f"invalid request: {error}", "outcome": "not_done"}, 400)

    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = do_OPTIONS = route

    def read_body(self) -> bytes:
        size = max(int(self.headers.get("Content-Length", 0)), 0)
        if size <= MAX_BODY:
            return self.rfile.read(size)
        # Closing with unread data would reset the connection before the client sees the error.
        while size and (chunk := self.rfile.read(min(size, MAX_BODY))):
            size -= len(chunk)
        raise Problem(413, f"a message has at most {MAX_BODY} bytes")

    def channel(self) -> str:
        name = self.query.get("channel", DEFAULT_CHANNEL)
        if not 1 <= len(name) <= 100:
            raise Problem(400, "a channel's name has 1 to 100 characters")
        return name

    def after(self) -> int | None:
        given = self.headers.get("Last-Event-ID") or self.query.get("after")
        return int(given) if given else None

    def list_messages(self) -> None:
        limit = int(self.query.get("limit", MAX_PAGE))
        if not 1 <= limit <= MAX_PAGE:
            raise Problem(400, f"limit is 1 to {MAX_PAGE}")
        stale, rows = not replica.is_fresh(), replica.messages(self.channel(), self.after(), limit)
        self.reply({"stale": stale, "messages": [json.loads(message) for _, message in rows]})

    def post_message(self) -> None:
        # This prevents CSRF: browsers do not allow other origins to send this content type.
        if self.headers.get_content_type() != "application/json":
            raise Problem(415, "send Content-Type: application/json")
        sent = json.loads(self.body)
        name, text = (sent.get("name", ""), sent.get("text")) if isinstance(sent, dict) else ("", None)
        if not (isinstance(name, str) and isinstance(text, str) and text):
            raise Problem(400, 'send {"name": "...", "text": "..."}, with some text')
        channel, message = self.channel(), json.dumps({"name": name, "text": text}, ensure_ascii=False)
        if not client.identity()["connected"]:
            raise Problem(503, "this server is not connected to the cluster; the message was not sent")
        stored = client.append(TOPIC, message, key=channel, partition=0)
        self.reply({"ok": True, "seq": stored["offset"] + 1})

    def stream(self) -> None:
        """Streams server-sent events. Nothing is queued for a slow client; it only has a position in the replica."""
        channel, after, started = self.channel(), self.after(), time.monotonic()
        # Join here, because behind a load balancer a separate request might reach another server.
        if self.query.get("join") == "true":
            replica.join(channel)
        rows = replica.messages(channel, after, MAX_PAGE)
        self.send_head(200, "text/event-stream")
        while not stopping.is_set():
            events = "".join(f"id: {seq}\ndata: {message}\n\n" for seq, message in rows)
            self.wfile.write(f"{events}event: status\ndata: {json.dumps(status())}\n\n".encode())
            after = rows[-1][0] if rows else after or 0
            if replica.is_beyond_end(after, started):
                self.wfile.write(b"event: reset\nid: 0\ndata: {}\n\n")
                after = 0
            with replica.changed:
                if not replica.messages(channel, after, 1):
                    replica.changed.wait(1)
                rows = replica.messages(channel, after, MAX_PAGE)

    def send_file(self, name: str, content_type: str) -> None:
        self.send_body(200, f"{content_type}; charset=utf-8", Path("web", name).read_bytes())

    def reply(self, value: object, code: int = 200) -> None:
        self.send_body(code, "application/json", json.dumps(value).encode() + b"\n")

    def send_body(self, code: int, content_type: str, body: bytes) -> None:
        self.send_head(code, content_type, len(body))
        self.wfile.write(body)

    def send_head(self, code: int, content_type: str, size: int | None = None) -> None:
        self.send_response(code)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Security-Policy", "default-src 'self'; img-src data:")
        self.send_header("Cache-Control", "no-store")
        self.send_header("Allow", ", ".join(self.methods))
        if size is not None:
            self.send_header("Content-Length", str(size))
        self.end_headers()

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()

    def log_message(self, format: str, *args: object) -> None:
        """No access log."""


class Server(ThreadingTCPServer):
    """Unlike HTTPServer, does no DNS lookup at startup, which would hang while the network is down."""

    allow_reuse_address = daemon_threads = True
    request_queue_size = 128


def listen(host: str, first_port: int) -> Server:
    """Listens on the first free port, since workers may share a machine. Prefers the port of the previous run."""
    ports = range(first_port, min(first_port + 100, 65536))
    note = DATA / "port"
    last = note.read_text() if note.exists() else ""
    for port in sorted(ports, key=lambda port: str(port) != last):
        try:
            server = Server((host, port), Handler)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                continue
            raise SystemExit(f"cannot listen on {host}:{port}: {error}") from error
        if str(port) != last:
            note.write_text(str(port))
        print(f"open http://{host}:{server.server_address[1]}/", flush=True)
        return server
    raise SystemExit(f"no port from {first_port} on is free; choose another with --arg port=N")


def repeat(action: Callable[[], None]) -> None:
    """Runs `action` in a loop. Consecutive identical failures are logged only once."""
    last = ""
    while True:
        try:
            action()
            last = ""
        except (longshore.Error, OSError, sqlite3.Error) as error:
            if str(error) != last:
                print(f"{action.__name__}: {error}", flush=True)
            last = str(error)
        time.sleep(1)


def main() -> None:
    args = json.loads(os.environ["LONGSHORE_ARGS"])
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    for action in (listen(args["host"], args["port"]).serve_forever, replica.follow, replica.probe):
        threading.Thread(target=repeat, args=(action,), daemon=True).start()
    stopping.wait()
    time.sleep(DRAIN_TIME)


main()
