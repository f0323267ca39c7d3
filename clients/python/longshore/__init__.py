"""A client for the app socket, through which a Longshore task uses keys, locks, topics and requests.

Calls are retried while the worker restarts or the cluster is unreachable, and a retried write takes effect only once.
This file is the whole library, so an app can include it as `longshore.py`.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import os
import random
import secrets
import socket
import threading
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal
from urllib.parse import quote, urlencode

Json = dict[str, Any]

_RETRY_STATUSES = (408, 429, 500, 502, 503, 504)
# The store itself gives these answers, so they hold for all earlier attempts of a write too.
_FINAL_STATUSES = (400, 404, 409, 413)
_MAX_BACKOFF_SECONDS = 1.0
# The worker answers a poll for requests within 30 s, and writes to most idle streams every 10 s.
_IDLE_TIMEOUT_SECONDS = 60.0
_LOCK_POLL_SECONDS = 0.5
# A holder trusts only this part of a lease, because its clock may run slower than the leader's.
_TRUSTED_TTL_FRACTION = 0.9


class Error(Exception):
    """A failed call. If `outcome` is "unknown", a write may have taken effect."""

    def __init__(self, status: int, code: str, detail: str, outcome: str = "not_done", reason: str = "") -> None:
        super().__init__(detail)
        self.status, self.code, self.outcome, self.reason = status, code, outcome, reason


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
    """A thread-safe client. Each call raises `Error` after `timeout` seconds, but a stream reconnects forever."""

    def __init__(self, socket_path: str | None = None, *, timeout: float = 60) -> None:
        self.socket_path = socket_path or os.environ.get("LONGSHORE_SOCKET", "")
        if not self.socket_path:
            raise ValueError("LONGSHORE_SOCKET is not set; run this program as a task, or pass the socket's path")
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
        started = time.monotonic()
        while True:
            with contextlib.suppress(Conflict):
                if self.get(key) is None:
                    return Lock(self, key, ttl)
            if timeout is not None and time.monotonic() >= started + timeout:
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
                    yield Page(records, gaps, progress["position"])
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
                body = item["body"].encode() if "body" in item else base64.b64decode(item.get("body_base64", ""))
                yield Request(item["id"], item["name"], body)

    def reply(self, request: Request, body: str | bytes, *, failed: bool = False) -> None:
        """Answers a request, unless its caller has stopped waiting. With `failed`, `body` is the error message."""
        try:
            self.call("POST", f"/v1/requests/{request.id}/reply" + _query(failed="true" if failed else None), body)
        except Error as error:
            if error.code != "not_found":
                raise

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
        """Calls any route of the app socket. The request must be safe to repeat."""
        deadline, backoff, may_have_applied = time.monotonic() + self.timeout, 0.05, False
        while True:
            try:
                return self._attempt(method, path, body, headers or {}, max(deadline - time.monotonic(), 0.001))
            except Error as error:
                if may_have_applied and error.status not in _FINAL_STATUSES:
                    error.outcome = "unknown"
                may_have_applied = error.outcome == "unknown"
                if error.status not in _RETRY_STATUSES or time.monotonic() + backoff >= deadline:
                    raise
            time.sleep(random.uniform(backoff / 2, backoff))
            backoff = min(2 * backoff, _MAX_BACKOFF_SECONDS)

    def _until(self, deadline: float) -> Client:
        return Client(self.socket_path, timeout=deadline - time.monotonic())

    def _write(self, method: str, path: str, body: str | bytes, headers: Mapping[str, str] | None = None) -> Json:
        """Sends a write with a request id, by which the cluster recognizes its retries."""
        deadline = time.monotonic() + self.timeout
        # The id needs a recent log index, which only a connected worker has.
        while not (response := self._until(deadline).call("GET", "/v1/self")).json()["connected"]:
            if time.monotonic() + _MAX_BACKOFF_SECONDS >= deadline:
                raise Error(503, "not_connected", "the worker is not connected to the cluster")
            time.sleep(random.uniform(0, _MAX_BACKOFF_SECONDS / 2))
        write_id = {"X-Longshore-Request-Id": _ulid(), "X-Longshore-Since": response.headers["X-Longshore-Index"]}
        return dict(self._until(deadline).call(method, path, body, {**write_id, **(headers or {})}).json())

    def _lines(self, path: str, headers: Mapping[str, str]) -> Iterator[str]:
        """Yields the complete lines of one response. Returns after a pause if the caller should reconnect."""
        try:
            with self._open("GET", path, b"", headers, _IDLE_TIMEOUT_SECONDS) as response:
                yield from (line.decode() for line in response if line.endswith(b"\n"))
        except Error as error:
            if error.status not in _RETRY_STATUSES:
                raise
        time.sleep(random.uniform(0, _MAX_BACKOFF_SECONDS))

    def _attempt(
        self, method: str, path: str, body: str | bytes, headers: Mapping[str, str], timeout: float
    ) -> Response:
        with self._open(method, path, body, headers, timeout) as response:
            return Response(response.headers, response.read())

    @contextlib.contextmanager
    def _open(
        self, method: str, path: str, body: str | bytes, headers: Mapping[str, str], timeout: float
    ) -> Iterator[http.client.HTTPResponse]:
        connection, outcome = http.client.HTTPConnection("app"), "not_done"
        try:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(timeout)
            connection.sock.connect(self.socket_path)
            outcome = "not_done" if method == "GET" else "unknown"
            # The worker refuses an oversized body without reading it, and its response says so.
            with contextlib.suppress(BrokenPipeError):
                connection.request(method, path, body.encode() if isinstance(body, str) else body, dict(headers))
            with connection.getresponse() as response:
                if response.status >= 400:
                    raise _error(response.status, response.read())
                yield response
        except (OSError, http.client.HTTPException) as error:
            raise Error(503, "unavailable", f"no response from {self.socket_path}: {error}", outcome) from error
        finally:
            connection.close()


class Lock:
    """A lock from `Client.lock`, which a thread renews until it is released. Use it in a `with` statement."""

    def __init__(self, client: Client, key: str, ttl: float) -> None:
        self._client, self._ttl, self.key = client, ttl, key
        # Set once the lock is lost, which is before anybody else can get it by its expiry.
        self.lost = threading.Event()
        self._released = threading.Event()
        # The fencing number: each holder has a higher one than all earlier holders.
        self.revision = client.put(key, os.environ.get("LONGSHORE_TASK", ""), revision=0, ttl=ttl)
        # A transaction with this among its `if` conditions succeeds only while the lock is held.
        self.condition: Json = {"key": key, "revision": self.revision}
        self._renew(time.monotonic() + client.timeout)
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
        encoded = base64.b64encode(value.encode() if isinstance(value, str) else value).decode()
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
        problem = {"code": "internal", "detail": f"status {status} from the app socket", "outcome": "unknown"}
    kind = Conflict if problem["code"] == "conflict" and problem["outcome"] == "not_done" else Error
    return kind(status, problem["code"], problem["detail"], problem["outcome"], problem.get("reason") or "")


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
    return "0" + "".join(secrets.choice("0123456789ABCDEFGHJKMNPQRSTVWXYZ") for _ in range(25))
