"""A client for Longshore: for a task through its app socket, and for any other program through a control node's API.

Calls are retried while a node restarts or the cluster is unreachable, and a retried write takes effect only once.
This file is the whole library, so an app can include it as `longshore.py`.
"""

from __future__ import annotations

import base64
import collections
import contextlib
import http.client
import ipaddress
import json
import math
import os
import random
import re
import secrets
import select
import socket
import ssl
import struct
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, TypeVar
from urllib.parse import SplitResult, quote, urlencode, urlsplit

Json = dict[str, Any]
_T = TypeVar("_T")

_RETRY_STATUSES = (408, 429, 500, 502, 503, 504)
# The store itself gives these answers, so they hold for all earlier attempts of a write too.
_FINAL_STATUSES = (400, 404, 409, 413)
_MAX_BACKOFF_SECONDS = 1.0
# The worker answers a poll for requests within 30 s, and writes to most idle streams every 10 s.
_IDLE_TIMEOUT_SECONDS = 60.0
_LOCK_POLL_SECONDS = 0.5
# A holder trusts only this part of a lease, because its clock may run slower than the leader's.
_TRUSTED_TTL_FRACTION = 0.9
# Even `lock(timeout=0)` needs its round trips.
_MIN_LOCK_SECONDS = 3.0
_INSTANCE_POLL_SECONDS = 0.2
# A silent address is given up after this time, if there is another.
_FAILOVER_SECONDS = 10.0
# A control node sends a frame of a map every 5 s.
_MAP_SILENCE_SECONDS = 20.0
# Sockets take no infinite timeout.
_MAX_TIMEOUT_SECONDS = 1e6
# The server closes an idle connection after 30 s, and a NAT may forget it.
_KEEP_SECONDS = 20.0
_MAX_KEPT_CONNECTIONS = 32
# A write's retries are recognized by a log index from shortly before it.
_INDEX_SECONDS = 1.0
_MAX_HEAD_LINES = 100
_MAX_LINE_BYTES = 64 * 1024
_STATUS_LINE = re.compile(rb"HTTP/1\.([01]) (\d{3})\b")

# A frame of a map has its length, its kind and a number. docs/reference/api.md describes them.
_FRAME_HEAD = struct.Struct(">IBI")
_JOB, _BEGIN, _DATA, _CREDIT, _DONE, _FAILED, _WANT, _CLOSING = range(1, 9)
_CHUNK_BYTES = 64 * 1024
# No job starts while this many, or this much of their replies, wait for an earlier one.
_MAX_HELD_JOBS = 64 * 1024
_MAX_HELD_BYTES = 32 * 1024 * 1024
# A slow iterator of bodies holds back the replies for no longer than this, and its next item.
_SEND_SECONDS = 0.01
# A transfer that is silent for this long waits for its job.
_TRANSFER_PAUSE_SECONDS = 0.2


class Error(Exception):
    """A failed call. If `outcome` is "unknown", a write or a request may have taken effect."""

    # Set for a request that has failed on a worker, and for a process that has exited.
    node: str | None = None
    exit_code: int | None = None

    def __init__(self, status: int, code: str, detail: str, outcome: str = "not_done", reason: str = "") -> None:
        super().__init__(detail)
        self.status, self.code, self.outcome, self.reason = status, code, outcome, reason

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.status, self.code, str(self)), self.__dict__


class Conflict(Error):
    """A write was refused, because its condition did not hold."""


@dataclass(frozen=True)
class Entry:
    key: str
    value: bytes
    revision: int
    lease: int | None
    # The age of a value that came from the worker's cache.
    stale_seconds: int | None = None


@dataclass(frozen=True)
class Change:
    """An event of a watch. Only "put" and "delete" have a key. After "gap", list the keys again."""

    kind: Literal["start", "put", "delete", "gap"]
    revision: int
    key: str
    value: bytes


@dataclass(frozen=True)
class Record:
    partition: int
    offset: int
    key: str | None
    value: bytes
    time: str
    # The worker of the task that appended the record.
    node: str | None


@dataclass(frozen=True)
class Page:
    """Records of a topic, the ranges of offsets that it no longer has, and the `start` that continues after them."""

    records: list[Record]
    gaps: list[Json]
    position: str


@dataclass(frozen=True)
class Request:
    id: str
    name: str
    body: bytes


@dataclass(frozen=True)
class Response:
    headers: http.client.HTTPMessage
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


class Client:
    """A client that threads and forked processes can share.

    Without `address`, it uses the task's app socket. Otherwise it uses the control nodes at one or more URLs, with a
    `token`. Each call raises `Error` after `timeout` seconds, but a stream reconnects forever.
    """

    def __init__(
        self,
        address: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        ca_file: str | None = None,
        timeout: float = 60,
    ) -> None:
        address = address or os.environ.get("LONGSHORE_SOCKET")
        if not address:
            raise ValueError("LONGSHORE_SOCKET is not set; run this program as a task, or pass an address and a token")
        addresses = [address] if isinstance(address, (str, os.PathLike)) else address
        self._server = _Server([os.fspath(it) for it in addresses], token, ca_file)
        self.timeout = timeout

    def identity(self) -> Json:
        """Describes the task and its worker."""
        return dict(self.call("GET", "/v1/self").json())

    def ready(self) -> None:
        self.call("POST", "/v1/ready")

    def get(self, key: str, *, cached: bool = False) -> Entry | None:
        """Reads a key. With `cached`, an offline worker answers with the last value that it saw."""
        try:
            response = self.call("GET", _key_path(key) + _query(consistency="cached" if cached else None))
        except Error as error:
            if error.reason == "key_not_found":
                return None
            raise
        revision, lease, stale = (response.headers[f"X-Longshore-{name}"] for name in ("Revision", "Lease", "Stale"))
        return Entry(key, response.body, int(revision), int(lease) if lease else None, int(stale) if stale else None)

    def entries(self, prefix: str = "") -> tuple[list[Entry], int]:
        """Lists the keys with a prefix. A watch after the returned revision misses no later change."""
        pages = [self.call("GET", "/v1/kv" + _query(prefix=prefix)).json()]
        while pages[-1]["more"]:
            after = pages[-1]["entries"][-1]["key"]
            pages.append(self.call("GET", "/v1/kv" + _query(prefix=prefix, after=after)).json())
        items = (item for page in pages for item in page["entries"])
        return [Entry(it["key"], _value(it), it["revision"], it["lease"]) for it in items], pages[0]["revision"]

    def put(self, key: str, value: str | bytes, *, revision: int | None = None, ttl: float | None = None) -> int:
        """Writes a key that expires after `ttl` seconds, and returns its new revision.

        Raises `Conflict` unless the key has `revision`, where 0 means that it must be absent.
        """
        path = _key_path(key) + _query(lease=None if ttl is None else f"{round(ttl * 1000)}ms")
        return int(self._write("PUT", path, value, _condition(revision))["revision"])

    def delete(self, key: str, *, revision: int | None = None) -> bool:
        """Returns whether the key existed. Raises `Conflict` unless it has `revision`."""
        return bool(self._write("DELETE", _key_path(key), b"", _condition(revision))["existed"])

    def txn(self, transaction: Json, *, fence: tuple[int, int] | None = None) -> Json:
        """Runs a transaction with `if`, `then` and `else`. `fence` is a partition with its fencing number."""
        headers = {"X-Longshore-Partition": f"{fence[0]}:{fence[1]}"} if fence else {}
        return self._write("POST", "/v1/kv/txn", json.dumps(transaction, ensure_ascii=False), headers)

    def watch(self, prefix: str = "", *, after: int | None = None) -> Iterator[Change]:
        """Yields "start", and then each change once and in order. Without `after`, it starts with the iteration."""
        has_started = False
        for kind, data in self.events("/v1/kv/watch" + _query(prefix=prefix, since=after)):
            if kind in ("put", "delete", "gap") or (kind == "start" and not has_started):
                has_started = True
                yield Change(kind, data["revision"], data.get("key", ""), _value(data))  # type: ignore[arg-type]

    def lock(self, key: str, *, ttl: float = 15, timeout: float | None = None) -> Lock:
        """Waits for a lock, and raises `Conflict` if another holder still has it after `timeout` seconds."""
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        while True:
            now = time.monotonic()
            attempt_deadline = min(now + self.timeout, max(deadline, now + _MIN_LOCK_SECONDS))
            with contextlib.suppress(Conflict):
                if self._until(attempt_deadline).get(key) is None:
                    return Lock(self, key, ttl, attempt_deadline)
            if time.monotonic() >= deadline:
                raise Conflict(409, "conflict", f"the lock '{key}' has another holder")
            time.sleep(random.uniform(0, _LOCK_POLL_SECONDS))

    def append(self, topic: str, value: str | bytes, *, key: str | None = None, partition: int | None = None) -> Json:
        """Appends a record, and returns its `partition` and `offset`."""
        return self._write("POST", _topic_path(topic, "records") + _query(key=key, partition=partition), value)

    def buffer(self, topic: str, value: str | bytes, *, key: str | None = None, request_id: str | None = None) -> None:
        """Stores a record in the outbox, even offline. With a ULID of your own, you can repeat it after a crash."""
        path = _topic_path(topic, "records") + _query(key=key, buffer="true")
        self.call("POST", path, value, {"X-Longshore-Request-Id": request_id or _ulid()})

    def read(
        self,
        topic: str,
        *,
        partition: int | None = None,
        start: str | None = None,
        group: str | None = None,
        follow: bool = True,
    ) -> Iterator[Page]:
        """Yields each record once, from `start` or the offsets of `group`. Pages are empty while the topic is idle."""
        origin: Json = {"from": start, "group": group}
        while True:
            records, gaps = [], []
            query = _query(partition=partition, follow="true", progress="true", **origin)
            for line in self._lines(_topic_path(topic, "records") + query, {}):
                item = json.loads(line.strip() or "{}")
                if "offset" in item:
                    fields = item["partition"], item["offset"], item["key"], _value(item), item["time"]
                    records.append(Record(*fields, item.get("node")))
                elif "gap" in item:
                    gaps.append(item["gap"])
                elif progress := item.get("progress"):
                    origin = {"from": progress["position"], "topic_id": progress["topic_id"]}
                    yield Page(records, gaps, "{topic_id}@{position}".format(**progress))
                    if progress["caught_up"] and not follow:
                        return
                    records, gaps = [], []

    def commit(self, topic: str, group: str, partition: int, offset: int) -> None:
        """Sets the next offset that a consumer group reads."""
        body = json.dumps({"offsets": [{"partition": partition, "offset": offset}]})
        self._write("PUT", _topic_path(topic, "groups", group), body)

    def requests(self) -> Iterator[Request]:
        """Yields the requests to the app. Answer each with `reply`."""
        while True:
            try:
                response = self._attempt("GET", "/v1/requests", b"", {}, _IDLE_TIMEOUT_SECONDS)
            except Error as error:
                if error.status not in _RETRY_STATUSES:
                    raise
                time.sleep(random.uniform(0, _MAX_BACKOFF_SECONDS))
                continue
            if response.body:
                item = response.json()
                if item.get("is_large"):
                    # The request is lost if this fails, and its caller is told so by the reply.
                    try:
                        body = self._attempt("GET", f"/v1/requests/{item['id']}/body", b"", {}, math.inf).body
                    except Error as error:
                        self.reply(Request(item["id"], item["name"], b""), str(error), failed=True)
                        continue
                else:
                    body = item["body"].encode() if "body" in item else base64.b64decode(item.get("body_base64", ""))
                yield Request(item["id"], item["name"], body)

    def reply(self, request: Request, body: str | bytes, *, failed: bool = False) -> None:
        """Answers a request, unless its caller has stopped waiting. With `failed`, `body` is the error message."""
        path = f"/v1/requests/{request.id}/reply" + _query(failed="true" if failed else None)
        try:
            # A long reply is sent at the pace at which the caller receives it.
            self._until(math.inf).call("POST", path, body)
        except Error as error:
            if error.code != "not_found":
                raise

    def is_cancelled(self, request: Request, *, wait: bool = False) -> bool:
        """Returns whether a request's caller has stopped waiting. With `wait`, it waits up to 30 s for that."""
        path = f"/v1/requests/{request.id}/cancellation" + _query(wait="true" if wait else None)
        return bool(self.call("GET", path).json()["cancelled"])

    def request(
        self,
        name: str,
        body: str | bytes = b"",
        *,
        where: str | None = None,
        node: str | None = None,
        task: str | None = None,
        key: str | None = None,
    ) -> bytes:
        """Sends the request `APP` or `APP/NAME` to a worker with a free slot, and returns the reply."""
        timeout = _duration(self.timeout)
        query = _query(request=name, where=where, node=node, task=task, key=key, timeout=timeout, wait=timeout)
        [reply] = _Map(self, query, retries=0).run(iter([body]))
        return reply

    def map(
        self,
        name: str,
        bodies: Iterable[str | bytes],
        *,
        where: str | None = None,
        retries: int = 0,
        timeout: float | None = None,
    ) -> Iterator[bytes]:
        """Sends one request for each body, and yields the replies in that order. Each may run for `timeout` seconds.

        Raises `Error` in place of the reply of a job that has failed `retries` + 1 times. That cancels the later jobs.
        """
        return _Map(self, _query(request=name, where=where, timeout=_duration(timeout)), retries).run(iter(bodies))

    def start(self, flow: str, **options: object) -> Json:
        """Starts `APP` or `APP/FLOW`, and returns the instance. Options are `instance`, `args`, `on`, `where` and more."""
        app, _, name = flow.partition("/")
        path = f"/v1/apps/{quote(app, safe='')}/flows/{quote(name or 'main', safe='')}"
        return self._write("POST", path, json.dumps(options))

    def wait(
        self, instance: str, *, until: Literal["ready", "complete"] = "ready", timeout: float | None = None
    ) -> Json:
        """Waits until all tasks of an instance are ready or have completed, and returns it. Raises if one has failed."""
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        while True:
            shown: Json = self.call("GET", "/v1/instances/" + quote(instance, safe="")).json()
            if "convergence" not in shown:
                raise Error(403, "forbidden", "a site token cannot wait for a whole instance")
            reasons = [it["reason"] for it in shown["convergence"]["reasons"]]
            is_running = any(task["state"] != "complete" for task in shown["tasks"])
            if shown["wanted"] == "stopped" or {"failed", "change_failed", "rollout_failed"}.intersection(reasons):
                raise Error(
                    500, "internal", f"'{instance}' has failed or was stopped; see `longshore flow show`", "done"
                )
            if not reasons and not (until == "complete" and is_running):
                return shown
            if time.monotonic() >= deadline:
                raise Error(504, "timeout", f"'{instance}' is not {until} yet")
            time.sleep(_INSTANCE_POLL_SECONDS)

    def events(self, path: str) -> Iterator[tuple[str, Json]]:
        """Yields the name and data of each server-sent event of a route, such as `/v1/partitions`."""
        headers: dict[str, str] = {}
        while True:
            fields: dict[str, str] = {}
            for line in self._lines(path, headers):
                if line.strip():
                    name, _, value = line.partition(":")
                    fields[name] = value.strip()
                elif "data" in fields:
                    if "id" in fields:
                        headers["Last-Event-ID"] = fields["id"]
                    yield fields["event"], json.loads(fields["data"])
                    fields = {}

    def call(
        self, method: str, path: str, body: str | bytes = b"", headers: Mapping[str, str] | None = None
    ) -> Response:
        """Calls any route. The request must be safe to repeat."""
        return self._retry(lambda timeout: self._attempt(method, path, body, headers or {}, timeout))

    def _retry(self, attempt: Callable[[float], _T]) -> _T:
        deadline, backoff, may_have_applied = time.monotonic() + self.timeout, 0.05, False
        while True:
            try:
                return attempt(max(min(deadline - time.monotonic(), self._server.attempt_seconds), 0.001))
            except Error as error:
                if may_have_applied and error.status not in _FINAL_STATUSES:
                    error.outcome = "unknown"
                may_have_applied = error.outcome == "unknown"
                if error.status not in _RETRY_STATUSES or time.monotonic() + backoff >= deadline:
                    raise
            time.sleep(random.uniform(backoff / 2, backoff))
            backoff = min(2 * backoff, _MAX_BACKOFF_SECONDS)

    def _until(self, deadline: float) -> Client:
        # Every write and reply comes here, and `copy.copy` is slower.
        client = object.__new__(type(self))
        client.__dict__.update(self.__dict__, timeout=deadline - time.monotonic())
        return client

    def _write(self, method: str, path: str, body: str | bytes, headers: Mapping[str, str] | None = None) -> Json:
        """Sends a write with a request id, by which the cluster recognizes its retries."""
        deadline = time.monotonic() + self.timeout
        write_id = {"X-Longshore-Request-Id": _ulid(), "X-Longshore-Since": self._recent_index(deadline)}
        response = self._until(deadline).call(method, path, body, {**write_id, **(headers or {})})
        self._server.index = response.headers["X-Longshore-Index"], time.monotonic()
        return dict(response.json())

    def _recent_index(self, deadline: float) -> str:
        index, received_at = self._server.index
        if time.monotonic() < received_at + _INDEX_SECONDS:
            return index
        if self._server.is_remote:
            return self._until(deadline).call("GET", "/readyz").headers["X-Longshore-Index"]
        # Only a connected worker has a recent one.
        while not (response := self._until(deadline).call("GET", "/v1/self")).json()["connected"]:
            if time.monotonic() + _MAX_BACKOFF_SECONDS >= deadline:
                raise Error(503, "not_connected", "the worker is not connected to the cluster")
            time.sleep(random.uniform(0, _MAX_BACKOFF_SECONDS / 2))
        return response.headers["X-Longshore-Index"]

    def _lines(self, path: str, headers: Mapping[str, str]) -> Iterator[str]:
        """Yields the complete lines of one response. Returns after a pause if the caller should reconnect."""
        try:
            connection = self._server.open("GET", path, b"", headers, _IDLE_TIMEOUT_SECONDS)
            with contextlib.closing(connection):
                yield from (line.decode() for line in iter(connection.read_line, b"") if line.endswith(b"\n"))
        except Error as error:
            if error.status not in _RETRY_STATUSES:
                raise
        time.sleep(random.uniform(0, _MAX_BACKOFF_SECONDS))

    def _attempt(
        self, method: str, path: str, body: str | bytes, headers: Mapping[str, str], timeout: float
    ) -> Response:
        connection = self._server.open(method, path, body, headers, timeout)
        response = Response(connection.response.headers, connection.read(connection.response.read))
        self._server.keep(connection)
        return response


class _Server:
    """The addresses of an app socket or of control nodes, and the idle connections to them."""

    def __init__(self, addresses: list[str], token: str | None, ca_file: str | None) -> None:
        self._arguments = addresses, token, ca_file
        self.urls = [urlsplit(it) if "://" in it else SplitResult("unix", "", it, "", "") for it in addresses]
        for url in self.urls:
            if url.scheme not in ("unix", "http", "https"):
                raise ValueError(f"{url.geturl()} must start with https://, http:// or unix://")
            if token and url.scheme == "http" and not _is_loopback(url.hostname or ""):
                raise ValueError(f"{url.geturl()} would get the token unencrypted; use https://")
        self.is_remote = "://" in addresses[0]
        if token and not self.is_remote:
            raise ValueError(f"'{addresses[0]}' is not the URL of a control node, such as https://HOST:8138")
        self.headers = {"Authorization": f"Bearer {token.strip()}"} if token else {}
        self.tls = ssl.create_default_context(cafile=ca_file) if any(it.scheme == "https" for it in self.urls) else None
        self.attempt_seconds = _FAILOVER_SECONDS if len(self.urls) > 1 else math.inf
        # A log index, and when it was received.
        self.index = "", -math.inf
        self._url = self.urls[0]
        self._pid = os.getpid()
        # Threads share this without a lock, which a fork could copy while it is held.
        self._idle: list[_Connection] = []

    def __reduce__(self) -> tuple[Any, ...]:
        return _Server, self._arguments

    def open(
        self, method: str, path: str, body: str | bytes, headers: Mapping[str, str], timeout: float
    ) -> _Connection:
        """Sends a request, and returns its connection once the head of a successful response has arrived."""
        connection = self.take(None) or _Connection(self, self._url)
        connection.send(method, path, _to_bytes(body), headers, timeout)
        if (status := connection.response.status) >= 400:
            error = _error(status, connection.read(connection.response.read))
            if status in _RETRY_STATUSES:
                self.avoid(connection.url)
            self.keep(connection)
            raise error
        return connection

    def avoid(self, url: SplitResult) -> None:
        if url == self._url:
            self._url = self.urls[(self.urls.index(url) + 1) % len(self.urls)]

    def keep(self, connection: _Connection) -> None:
        connection.kept_at = time.monotonic()
        self._own_idle().append(connection)
        with contextlib.suppress(IndexError):
            while len(self._idle) > _MAX_KEPT_CONNECTIONS or self._idle[0].kept_at < connection.kept_at - _KEEP_SECONDS:
                self._idle.pop(0).close()

    def take(self, map_query: str | None) -> _Connection | None:
        """Returns an idle connection: a plain one, or one that was upgraded to the map with this query."""
        for connection in reversed(self._own_idle()[:]):
            if connection.map_query != map_query:
                continue
            try:
                self._idle.remove(connection)
            except ValueError:
                continue
            if connection.url == self._url and connection.is_usable():
                return connection
            connection.close()
        return None

    def _own_idle(self) -> list[_Connection]:
        # After a fork, the connections belong to the parent.
        if self._pid != os.getpid():
            self._pid, self._idle = os.getpid(), []
        return self._idle


class _Response(http.client.HTTPResponse):
    """Reads its head directly. The base class parses it as an e-mail, which takes a third of a call's time."""

    def begin(self) -> None:
        line = self.fp.readline(_MAX_LINE_BYTES)
        if not (status := _STATUS_LINE.match(line)):
            raise http.client.HTTPException("the response is not HTTP" if line else "the connection was closed")
        self.status, self.headers = int(status[2]), http.client.HTTPMessage()
        while (line := self.fp.readline(_MAX_LINE_BYTES)) != b"\r\n":
            name, colon, value = line.decode("latin-1").partition(":")
            if not colon or len(self.headers) > _MAX_HEAD_LINES:
                raise http.client.HTTPException("the head of the response is incomplete")
            self.headers.set_raw(name, value.strip())
        self.chunked, self.chunk_left = "Transfer-Encoding" in self.headers, None
        length = "0" if self.status in (101, 204, 304) else self.headers.get("Content-Length", "")
        self.length = int(length) if length.isdecimal() and not self.chunked else None
        self.will_close = status[1] == b"0" or self.headers.get("Connection", "").lower() == "close"


class _Connection:
    """An HTTP connection. Its methods close it and raise `Error` if it breaks."""

    response: _Response

    def __init__(self, server: _Server, url: SplitResult) -> None:
        self._server, self.url, self.kept_at, self._outcome = server, url, 0.0, "not_done"
        if url.scheme == "https":
            self._http: http.client.HTTPConnection = http.client.HTTPSConnection(url.netloc, context=server.tls)
        else:
            self._http = http.client.HTTPConnection(url.netloc or "localhost")
        # Set after an upgrade to a map.
        self.map_query: str | None = None
        self.wanted = 0
        self._unparsed = b""

    def send(self, method: str, path: str, body: bytes, headers: Mapping[str, str], timeout: float) -> None:
        prefix = self.url.path.rstrip("/") if self.url.netloc else ""
        fields = {
            "Host": self.url.netloc or "localhost",
            "Accept-Encoding": "identity",
            "Content-Length": len(body),
            **self._server.headers,
            **headers,
        }
        lines = [f"{method} {prefix}{path} HTTP/1.1", *[f"{name}: {value}" for name, value in fields.items()]]
        if " " in path or not "".join(lines).isprintable():
            raise ValueError("the path has a blank, or the path or a header has a control character")
        head = "\r\n".join([*lines, "", ""]).encode()
        self._outcome, self._http.timeout = "not_done", min(timeout, _MAX_TIMEOUT_SECONDS)
        self.read(self._connect)
        self._outcome = "not_done" if method == "GET" or "Upgrade" in headers else "unknown"

        def exchange() -> None:
            # The server refuses an oversized body without reading it, and its response says so.
            with contextlib.suppress(BrokenPipeError):
                # One write wakes the server once.
                self._http.sock.sendall(head + body[:_CHUNK_BYTES])
                if len(body) > _CHUNK_BYTES:
                    self._http.sock.sendall(memoryview(body)[_CHUNK_BYTES:])
            self.response = _Response(self._http.sock, method=method)
            self.response.begin()

        self.read(exchange)

    def read(self, operation: Callable[[], _T]) -> _T:
        try:
            return operation()
        except BaseException as error:
            self.close()
            if not _is_connection_error(error):
                raise
            self._server.avoid(self.url)
            status, code = (
                (401, "unauthenticated") if isinstance(error, ssl.SSLCertVerificationError) else (503, "unavailable")
            )
            raise Error(
                status, code, f"no response from {self.url.netloc or self.url.path}: {error}", self._outcome
            ) from error

    def read_line(self) -> bytes:
        return self.read(self.response.readline)

    def close(self) -> None:
        self._http.close()
        if hasattr(self, "response"):
            self.response.close()

    def __del__(self) -> None:
        with contextlib.suppress(AttributeError):
            self.close()

    def is_usable(self) -> bool:
        if self._http.sock is None or self.response.will_close or time.monotonic() > self.kept_at + _KEEP_SECONDS:
            return False
        try:
            while self.map_query is not None and self.is_readable():
                if self.receive_frames():
                    return False
        except Error:
            return False
        return not self.is_readable()

    def is_readable(self, seconds: float = 0) -> bool:
        if not hasattr(select, "poll"):
            return bool(select.select([self._http.sock], [], [], seconds)[0])
        # Unlike `select`, this takes any descriptor.
        poll = select.poll()
        poll.register(self._http.sock, select.POLLIN)
        return bool(poll.poll(1000 * seconds))

    def start_map(self, query: str) -> None:
        self.map_query, self._outcome = query, "unknown"
        self._http.sock.settimeout(_MAP_SILENCE_SECONDS)

    def send_frame(self, kind: int, number: int, payload: bytes) -> None:
        # The next read fails too, and knows which jobs are lost.
        with contextlib.suppress(Error):
            frame = _FRAME_HEAD.pack(len(payload) + 5, kind, number) + payload
            self.read(lambda: self._http.sock and self._http.sock.sendall(frame))

    def receive_frames(self) -> list[tuple[int, int, bytes]]:
        """Waits for data, and returns the complete frames about jobs."""
        data, frames, start = self._unparsed + self.read(self._receive), [], 0
        while len(data) - start >= _FRAME_HEAD.size:
            length, kind, number = _FRAME_HEAD.unpack_from(data, start)
            if (end := start + 4 + length) > len(data):
                break
            if kind == _WANT:
                self.wanted += number
            else:
                frames.append((kind, number, data[start + _FRAME_HEAD.size : end]))
            start = end
        self._unparsed = data[start:]
        return frames

    def _receive(self) -> bytes:
        if self._http.sock is None or not (data := self.response.fp.read1(4 * _CHUNK_BYTES)):
            raise ConnectionError("the connection was closed")
        return data

    def _connect(self) -> None:
        if self._http.sock is None and self.url.scheme == "unix":
            self._http.sock = socket.socket(socket.AF_UNIX)
            self._http.sock.settimeout(self._http.timeout)
            self._http.sock.connect(self.url.path)
        elif self._http.sock is None:
            self._http.connect()
        self._http.sock.settimeout(self._http.timeout)


@dataclass
class _Job:
    body: bytes
    retries: int
    # How much of the body was sent, or None while the job is not running.
    sent: int | None = None
    reply: list[bytes] = field(default_factory=list)
    result: bytes | Error | None = None


class _Map:
    """The caller's end of a map. The control node schedules the jobs, and says how many it takes."""

    def __init__(self, client: Client, query: str, retries: int) -> None:
        self._client, self._query, self._retries = client, query, retries
        self._connection: _Connection | None = None
        # The jobs whose replies have not been yielded, in order.
        self._jobs: collections.OrderedDict[int, _Job] = collections.OrderedDict()
        self._repeats: collections.deque[int] = collections.deque()
        self._count, self._held_bytes, self._has_bodies = 0, 0, True
        # What the iterator of the bodies has raised.
        self._error: Exception | None = None

    def run(self, bodies: Iterator[str | bytes]) -> Iterator[bytes]:
        try:
            while self._has_bodies or self._jobs:
                connection = self._connection = self._connection or self._connect()
                left_at = time.monotonic()
                is_waiting = self._send_jobs(connection, bodies)
                is_expecting = not self._catch_up(left_at) and (self._has_bodies or self._jobs)
                if is_expecting and (is_waiting or connection.is_readable()):
                    self._receive(connection)
                while self._jobs and (result := next(iter(self._jobs.values())).result) is not None:
                    self._jobs.popitem(last=False)
                    if isinstance(result, Error):
                        raise result
                    self._held_bytes -= len(result)
                    left_at = time.monotonic()
                    yield result
                    self._catch_up(left_at)
            if self._error:
                raise self._error
        finally:
            # Closing the connection cancels the jobs that still run.
            if self._connection and self._jobs:
                self._connection.close()
            elif self._connection:
                self._client._server.keep(self._connection)

    def _connect(self) -> _Connection:
        server, headers = self._client._server, {"Connection": "upgrade", "Upgrade": "longshore-map/1"}
        if not server.is_remote:
            raise ValueError("requests go to a control node; create a Client with an address and a token")
        if connection := server.take(self._query):
            return connection
        connection = self._client._retry(
            lambda limit: server.open("POST", "/v1/map" + self._query, b"", headers, limit)
        )
        connection.start_map(self._query)
        return connection

    def _send_jobs(self, connection: _Connection, bodies: Iterator[str | bytes]) -> bool:
        """Returns whether nothing more can be sent."""
        deadline = time.monotonic() + _SEND_SECONDS
        while connection.wanted:
            if self._repeats:
                number = self._repeats.popleft()
            elif len(self._jobs) >= _MAX_HELD_JOBS or self._held_bytes >= _MAX_HELD_BYTES or not self._has_bodies:
                break
            else:
                try:
                    body = _to_bytes(next(bodies))
                except Exception as error:
                    # The replies to the earlier bodies come first.
                    self._has_bodies, self._error = False, None if isinstance(error, StopIteration) else error
                    break
                number, self._count = self._count, (self._count + 1) % 2**32
                self._jobs[number] = _Job(body, self._retries)
            job = self._jobs[number]
            job.sent = _CHUNK_BYTES
            connection.wanted -= 1
            connection.send_frame(_BEGIN if len(job.body) > _CHUNK_BYTES else _JOB, number, job.body[:_CHUNK_BYTES])
            if time.monotonic() > deadline:
                return False
        return True

    def _catch_up(self, left_at: float) -> bool:
        """Gives long bodies and replies as much time as the caller's code has just taken. Returns whether any moved."""
        away, has_received = time.monotonic() - left_at, False
        while away > _SEND_SECONDS and time.monotonic() < left_at + 2 * away and self._connection:
            is_transferring = any(job.reply or len(job.body) > _CHUNK_BYTES for job in self._jobs.values())
            if not (is_transferring and self._connection.is_readable(min(away, _TRANSFER_PAUSE_SECONDS))):
                break
            self._receive(self._connection)
            has_received = True
        return has_received

    def _receive(self, connection: _Connection) -> None:
        try:
            frames = connection.receive_frames()
        except Error as error:
            self._connection = None
            for number in [number for number, job in self._jobs.items() if job.sent is not None]:
                self._fail(number, error)
            return
        for kind, number, payload in frames:
            if kind == _CLOSING:
                self._close(connection, _error(0, payload))
                return
            job = self._jobs[number]
            if kind == _DATA:
                job.reply.append(payload)
            elif kind == _DONE:
                job.result, job.body, job.reply, job.sent = b"".join(job.reply), b"", [], None
                self._held_bytes += len(job.result)
            elif kind == _FAILED:
                self._fail(number, _error(0, payload))
            elif kind == _CREDIT and job.sent is not None and job.sent < len(job.body) + _CHUNK_BYTES:
                connection.send_frame(_DATA, number, job.body[job.sent : job.sent + _CHUNK_BYTES])
                job.sent += _CHUNK_BYTES

    def _fail(self, number: int, error: Error) -> None:
        job = self._jobs[number]
        job.retries, job.sent, job.reply = job.retries - 1, None, []
        if job.retries >= 0:
            self._repeats.append(number)
        else:
            job.result = error

    def _close(self, connection: _Connection, error: Error) -> None:
        """Puts the error in place of the first reply that is missing."""
        connection.close()
        self._connection = None
        self._jobs[-1] = _Job(b"", 0)
        for job in self._jobs.values():
            job.result = error if job.result is None else job.result


class Lock:
    """A lock from `Client.lock`, which a thread renews until it is released. Use it in a `with` statement."""

    def __init__(self, client: Client, key: str, ttl: float, deadline: float) -> None:
        self._client, self._ttl, self.key = client, ttl, key
        # Set once the lock is lost, which is before anybody else can get it by its expiry.
        self.lost = threading.Event()
        self._released = threading.Event()
        # The fencing number: each holder has a higher one than all earlier holders.
        self.revision = client._until(deadline).put(key, os.environ.get("LONGSHORE_TASK", ""), revision=0, ttl=ttl)
        # A transaction with this among its `if` conditions succeeds only while the lock is held.
        self.condition: Json = {"key": key, "revision": self.revision}
        self._renew(max(deadline, time.monotonic() + _MIN_LOCK_SECONDS))
        threading.Thread(target=self._keep, daemon=True).start()

    def __enter__(self) -> Lock:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    @property
    def held(self) -> bool:
        return not (self.lost.is_set() or self._released.is_set()) and time.monotonic() < self._expires_at()

    def put(self, key: str, value: str | bytes) -> int:
        """Writes a key, and returns its revision. Raises `Conflict` if the lock is no longer held."""
        encoded = base64.b64encode(_to_bytes(value)).decode()
        result = self._client.txn(
            {"if": [self.condition], "then": [{"put": key, "value": encoded, "encoding": "base64"}]}
        )
        if not result["succeeded"]:
            raise self._lose()
        return int(result["revision"])

    def release(self) -> None:
        """Frees the lock. If the cluster is unreachable, the lock expires instead."""
        self._released.set()
        with contextlib.suppress(Error):
            self._client._until(time.monotonic() + self._ttl).delete(self.key, revision=self.revision)

    def _expires_at(self) -> float:
        return self._renewed_at + self._ttl * _TRUSTED_TTL_FRACTION

    def _lose(self) -> Conflict:
        if not self._released.is_set():
            self.lost.set()
        return Conflict(409, "conflict", f"the lock '{self.key}' is no longer held")

    def _read_lease(self, deadline: float) -> int | None:
        entry = self._client._until(deadline).get(self.key)
        if entry is None or entry.revision != self.revision:
            raise self._lose()
        return entry.lease

    def _renew(self, deadline: float) -> None:
        # Read the key each time, because its lease lives on if an operator deletes it.
        lease, sent_at = self._read_lease(deadline), time.monotonic()
        try:
            self._client._until(deadline).call("POST", f"/v1/leases/{lease}/keep")
        except Error:
            # A lease that has just expired is a conflict, and no failure.
            self._read_lease(deadline)
            raise
        self._renewed_at = sent_at

    def _keep(self) -> None:
        with contextlib.suppress(Error):
            while not self._released.wait(self._renewed_at + self._ttl / 4 - time.monotonic()) and self.held:
                self._renew(self._expires_at())
        self._lose()


def _error(status: int, body: bytes) -> Error:
    try:
        problem = json.loads(body)
    except ValueError:
        problem = {"code": "internal", "detail": f"the response has status {status}", "outcome": "unknown"}
    kind = Conflict if problem["code"] == "conflict" and problem["outcome"] == "not_done" else Error
    status = status or problem["status"]
    error = kind(status, problem["code"], problem["detail"], problem["outcome"], problem.get("reason") or "")
    error.node, error.exit_code = problem.get("node_name"), problem.get("exit_code")
    return error


def _is_connection_error(error: BaseException) -> bool:
    """The app's own signal handler may also raise `TimeoutError`, in the middle of a read."""
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    is_from_network = frame.f_globals.get("__name__") in (__name__, "http.client", "socket", "ssl")
    return isinstance(error, (OSError, http.client.HTTPException)) and is_from_network


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _to_bytes(value: str | bytes) -> bytes:
    # Unlike `bytes`, a join refuses a number.
    return value.encode() if isinstance(value, str) else b"".join([value])


def _duration(seconds: float | None) -> str | None:
    return None if seconds is None or seconds == math.inf else f"{math.ceil(seconds * 1000)}ms"


def _key_path(key: str) -> str:
    # Escaping a letter keeps these two keys apart from the routes of the same names.
    return "/v1/kv/" + {"watch": "%77atch", "txn": "%74xn"}.get(key, quote(key, safe=""))


def _topic_path(*segments: str) -> str:
    return "/v1/topics/" + "/".join(quote(segment, safe="") for segment in segments)


def _query(**parameters: object) -> str:
    query = urlencode({name: value for name, value in parameters.items() if value is not None})
    return f"?{query}" if query else ""


def _condition(revision: int | None) -> dict[str, str]:
    if revision is None:
        return {}
    return {"If-Match": str(revision)} if revision else {"If-None-Match": "*"}


def _value(item: Json) -> bytes:
    text: str = item.get("value", "")
    return base64.b64decode(text) if item.get("encoding") == "base64" else text.encode()


def _ulid() -> str:
    # The first of the 26 digits has only three bits.
    return "0" + secrets.token_bytes(25).translate(b"0123456789ABCDEFGHJKMNPQRSTVWXYZ" * 8).decode()
