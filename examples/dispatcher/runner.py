#!/usr/bin/env python3
"""Runs the jobs that a dispatcher assigns to this worker, one at a time, and sends events about them."""

import hashlib
import json
import os
import signal
import sys
import threading
import time

from longshore import Client, Entry, Error, Json

NODE = os.environ["LONGSHORE_NODE"]
ARGS = json.loads(os.environ["LONGSHORE_ARGS"])
ASSIGNMENT = f"assigned/{NODE}"
LOCK_CHECK_SECONDS = 2

client = Client()
has_changed = threading.Event()


def work(text: str) -> str:
    """Stands in for a real job."""
    time.sleep(ARGS["job_seconds"])
    return hashlib.sha256(text.encode()).hexdigest()


def run(assignment: Entry) -> None:
    job = json.loads(assignment.value)

    def send_event(kind: str, *operations: Json, result: str = "") -> bool:
        """Returns False, and sends nothing, if the job has been taken away from this worker."""
        event = json.dumps({"kind": kind, "job": job["id"], "result": result})
        put = {"put": f"events/{NODE}/{assignment.revision}-{kind}", "value": event}
        is_assigned = {"key": ASSIGNMENT, "revision": assignment.revision}
        return bool(client.txn({"if": [is_assigned], "then": [put, *operations]})["succeeded"])

    if send_event("started"):
        print(f"running {job['id']}", flush=True)
        send_event("finished", {"delete": ASSIGNMENT}, result=work(job["input"]))


def serve() -> None:
    """Runs jobs for as long as this worker holds the lock that tells the dispatchers that it is alive."""
    with client.lock(f"alive/{NODE}", ttl=ARGS["lost_after"]) as lock:
        client.ready()
        while lock.held:
            has_changed.clear()
            if assignment := client.get(ASSIGNMENT):
                run(assignment)
            has_changed.wait(LOCK_CHECK_SECONDS)


def follow_assignments() -> None:
    for _ in client.watch(ASSIGNMENT):
        has_changed.set()


threading.Thread(target=follow_assignments, daemon=True).start()
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
while True:
    try:
        serve()
    except Error as error:
        print(f"retrying: {error}", flush=True)
        time.sleep(1)
