#!/usr/bin/env python3
"""Manages the workers whose proxies are on this control node: keeps their state, and handles their jobs and events.

Each step is one transaction that requires its inputs to be unchanged. A job is therefore always in exactly one key,
even if this process is killed, or if two dispatchers briefly claim the same worker.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable

from longshore import Client, Entry, Error, Json

NODE = os.environ["LONGSHORE_NODE"]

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


def own_workers() -> dict[str, Json]:
    """Returns the workers whose owner is the control node on this machine, by name."""
    nodes = members.values()
    control_ids = [node["id"] for node in nodes if node["name"] == NODE and "control" in node["roles"]]
    return {node["name"]: node for node in nodes if node["owner"] in control_ids}


def load(prefix: str) -> dict[str, Entry]:
    """Returns the keys below a prefix by the rest of their name, oldest first."""
    entries = sorted(client.entries(prefix)[0], key=lambda entry: entry.revision)
    return {entry.key.removeprefix(prefix): entry for entry in entries}


def put(key: str, value: Json) -> Json:
    return {"put": key, "value": json.dumps(value)}


def move(source: Entry, operations: list[Json], *conditions: Json) -> bool:
    """Deletes a key and runs the operations atomically, unless the key has changed or a condition fails."""
    is_unchanged = {"key": source.key, "revision": source.revision}
    transaction = {"if": [is_unchanged, *conditions], "then": [{"delete": source.key}, *operations]}
    return bool(client.txn(transaction)["succeeded"])


def read_state(worker: str) -> tuple[Json, Json]:
    """Returns a worker's state, and the condition that it is unchanged."""
    key = f"workers/{worker}"
    if entry := client.get(key):
        return json.loads(entry.value), {"key": key, "revision": entry.revision}
    return {"dispatcher": None, "running": None, "finished": 0}, {"key": key, "absent": True}


def adopt(worker: str) -> None:
    state, is_unchanged = read_state(worker)
    takeover = {"if": [is_unchanged], "then": [put(f"workers/{worker}", {**state, "dispatcher": NODE})]}
    if state["dispatcher"] != NODE and client.txn(takeover)["succeeded"]:
        print(f"managing {worker}", flush=True)


def handle_event(worker: str, entry: Entry) -> None:
    event, operations = json.loads(entry.value), []
    state, is_unchanged = read_state(worker)
    if event["kind"] == "finished":
        state = {**state, "running": None, "finished": state["finished"] + 1}
        operations.append(
            put(f"done/{event['job']}", {"result": event["result"], "worker": worker, "dispatcher": NODE})
        )
    else:
        state["running"] = event["job"]
    if move(entry, [*operations, put(f"workers/{worker}", state)], is_unchanged):
        print(f"{worker} {event['kind']} {event['job']}", flush=True)


def assign(worker: str, job_id: str, entry: Entry) -> None:
    key, job = f"assigned/{worker}", {"id": job_id, "input": entry.value.decode(errors="replace")}
    move(entry, [put(key, job)], {"key": key, "absent": True})


def requeue(worker: str, assignment: Entry) -> None:
    job = json.loads(assignment.value)
    state, is_unchanged = read_state(worker)
    operations = [
        {"put": f"queue/{job['id']}", "value": job["input"]},
        put(f"workers/{worker}", {**state, "running": None}),
    ]
    if move(assignment, operations, is_unchanged, {"key": f"alive/{worker}", "absent": True}):
        print(f"{worker} is lost, so {job['id']} is queued again", flush=True)


def reconcile() -> None:
    own, alive, assigned = own_workers(), load("alive/"), load("assigned/")
    # A lost worker may have no owner, so every dispatcher cleans up after it.
    for name, event in load("events/").items():
        worker = name.partition("/")[0]
        if worker in own or worker not in alive:
            handle_event(worker, event)
    for worker in assigned.keys() - alive.keys():
        requeue(worker, assigned[worker])
    queue = iter(load("queue/").items())
    for worker in own.keys() & alive.keys():
        adopt(worker)
        if own[worker]["state"] == "ready" and worker not in assigned and (job := next(queue, None)):
            assign(worker, *job)


def dispatch() -> None:
    while True:
        has_changed.clear()
        reconcile()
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
