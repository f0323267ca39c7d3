#!/usr/bin/env python3
"""Adds the numbers in inbox/PARTITION/ to sum/PARTITION, for the partitions that this task holds."""

import http.client
import json
import os
import signal
import socket
import sys
import threading
import time

# Partition -> its fencing number. The lock is held during work, so a partition is never let go in the middle of it.
held = {}
lock = threading.Lock()
has_work = threading.Event()


class AppSocket(http.client.HTTPConnection):
    """HTTP to the worker, over the task's Unix socket."""

    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(60)
        self.sock.connect(os.environ["LONGSHORE_SOCKET"])


def call(method, path, body=None, headers=None):
    """The answer, not read yet. Raises OSError when the request has failed; an absent key is no failure."""
    connection = AppSocket("app")
    connection.request(method, path, body, {"Connection": "close", **(headers or {})})
    answer = connection.getresponse()
    if answer.status >= 400 and answer.status != 404:
        raise OSError(f"{method} {path}: {answer.read().decode()}")
    return answer


def events(path):
    """The data of each server-sent event."""
    return (json.loads(line[5:]) for line in call("GET", path) if line.startswith(b"data:"))


def follow_partitions():
    global held
    for change in events("/v1/partitions"):
        with lock:
            held = change["partitions"]
        print("partitions:", *held or ["none (start the flow with --on partitions:N)"], flush=True)
        for partition in change["release"]:
            call("DELETE", f"/v1/partitions/{partition}")
        call("POST", "/v1/ready")
        has_work.set()


def follow_inbox():
    for _ in events("/v1/kv/watch?prefix=inbox/"):
        has_work.set()


def number(entry):
    try:
        return int(entry["value"])
    except ValueError:
        print(f"{entry['key']} is not a number; it counts as 0", file=sys.stderr, flush=True)
        return 0


def add_up(partition, fence):
    entries = json.load(call("GET", f"/v1/kv?prefix=inbox/{partition}/&limit=100"))["entries"]
    if not entries:
        return
    key = f"sum/{partition}"
    before = call("GET", f"/v1/kv/{key}")
    revision = before.headers["X-Longshore-Revision"]
    total = (int(before.read()) if revision else 0) + sum(map(number, entries))
    # Only if nothing has changed since it was read. So a transaction with an unknown outcome needs no special care.
    unchanged = [{"key": key, "revision": int(revision)} if revision else {"key": key, "absent": True}]
    unchanged += [{"key": entry["key"], "revision": entry["revision"]} for entry in entries]
    then = [{"put": key, "value": str(total)}] + [{"delete": entry["key"]} for entry in entries]
    # With this header the cluster refuses the write once the partition has moved.
    fenced = {"X-Longshore-Partition": f"{partition}:{fence}"}
    if json.load(call("POST", "/v1/kv/txn", json.dumps({"if": unchanged, "then": then}), fenced))["succeeded"]:
        print(f"{key} is {total}", flush=True)
    has_work.set()


def work():
    while True:
        has_work.clear()
        for partition in list(held):
            with lock:
                if partition in held:
                    add_up(partition, held[partition])
        has_work.wait()


def forever(action):
    """Streams end and requests fail while the worker restarts or is cut off."""
    while True:
        try:
            action()
        except (OSError, ValueError, http.client.HTTPException) as error:
            print(f"trying again: {error}", file=sys.stderr, flush=True)
        time.sleep(1)


signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
for follow in (follow_partitions, follow_inbox):
    threading.Thread(target=forever, args=(follow,), daemon=True).start()
forever(work)
