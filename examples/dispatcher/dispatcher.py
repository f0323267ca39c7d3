#!/usr/bin/env python3
"""Manages the workers whose proxies are on this control node: keeps their state, and handles their events.

Each step is one transaction that requires its inputs to be unchanged. An event therefore counts once, even if this
process is killed, or if two dispatchers briefly claim the same worker.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable

from longshore import Client, Error, Json

NODE = os.environ["LONGSHORE_NODE"]
# A transaction has a limited number of operations.
MAX_EVENTS_PER_STEP = 50

client = Client()
has_changed = threading.Event()
# The cluster's nodes by id. The dictionary is replaced on each change, so that another thread can iterate over it.
members: dict[str, Json] = {}


def follow_members() -> None:
    global members
    for kind, event in client.events("/v1/events"):
        if kind == "snapshot":
            members = {node["id"]: node for node in event["nodes"]}
        elif kind in ("joined", "state", "owner"):
            members = {**members, event["node"]["id"]: event["node"]}
        elif kind == "left":
            members = {node_id: node for node_id, node in members.items() if node_id != event["node"]["id"]}
        has_changed.set()


def follow_keys() -> None:
    for _ in client.watch():
        has_changed.set()


def own_workers() -> list[str]:
    """Returns the names of the workers whose owner is the control node on this machine."""
    nodes = members.values()
    control_ids = [node["id"] for node in nodes if node["name"] == NODE and "control" in node["roles"]]
    return [node["name"] for node in nodes if node["owner"] in control_ids]


def manage(worker: str) -> None:
    """Takes over a worker's state, and adds its waiting events to it."""
    key = f"workers/{worker}"
    entry = client.get(key)
    state: Json = json.loads(entry.value) if entry else {"dispatcher": None, "events": 0}
    events = client.entries(f"events/{worker}/")[0][:MAX_EVENTS_PER_STEP]
    if events or state["dispatcher"] != NODE:
        is_unchanged = {"key": key, "revision": entry.revision} if entry else {"key": key, "absent": True}
        put = {"put": key, "value": json.dumps({"dispatcher": NODE, "events": state["events"] + len(events)})}
        client.txn({"if": [is_unchanged], "then": [put, *({"delete": event.key} for event in events)]})


def dispatch() -> None:
    while True:
        has_changed.clear()
        for worker in own_workers():
            manage(worker)
        client.ready()
        has_changed.wait()


def repeat(action: Callable[[], None]) -> None:
    while True:
        try:
            action()
        except Error as error:
            print(f"retrying: {error}", flush=True)
        time.sleep(1)


signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
for follow in (follow_members, follow_keys):
    threading.Thread(target=repeat, args=(follow,), daemon=True).start()
repeat(dispatch)
