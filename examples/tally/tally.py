#!/usr/bin/env python3
"""Adds the numbers in inbox/PARTITION/ to sum/PARTITION, for the partitions that this task holds."""

import signal
import sys
import threading
import time

import longshore

# Partition -> its fencing number. The lock is held during work, so a partition is never let go in the middle of it.
held = {}
lock = threading.Lock()
has_work = threading.Event()
client = longshore.Client(timeout=20)


def follow_partitions():
    global held
    for _, change in client.events("/v1/partitions"):
        with lock:
            held = change["partitions"]
        print("partitions:", *held or ["none (start the flow with --on partitions:N)"], flush=True)
        for partition in change["release"]:
            client.call("DELETE", f"/v1/partitions/{partition}")
        client.ready()
        has_work.set()


def follow_inbox():
    for _ in client.watch("inbox/"):
        has_work.set()


def number(entry):
    try:
        return int(entry.value)
    except ValueError:
        print(f"{entry.key} is not a number; it counts as 0", file=sys.stderr, flush=True)
        return 0


def add_up(partition, fence):
    entries = client.entries(f"inbox/{partition}/")[0][:100]
    if not entries:
        return
    key = f"sum/{partition}"
    before = client.get(key)
    total = (int(before.value) if before else 0) + sum(map(number, entries))
    # Only if nothing has changed since it was read. So a transaction with an unknown outcome needs no special care.
    unchanged = [{"key": key, "revision": before.revision} if before else {"key": key, "absent": True}]
    unchanged += [{"key": entry.key, "revision": entry.revision} for entry in entries]
    then = [{"put": key, "value": str(total)}] + [{"delete": entry.key} for entry in entries]
    # With this fence the cluster refuses the write once the partition has moved.
    if client.txn({"if": unchanged, "then": then}, fence=(partition, fence))["succeeded"]:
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
        except (longshore.Error, ValueError) as error:
            print(f"trying again: {error}", file=sys.stderr, flush=True)
        time.sleep(1)


signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
for follow in (follow_partitions, follow_inbox):
    threading.Thread(target=forever, args=(follow,), daemon=True).start()
forever(work)
