#!/usr/bin/env python3
"""Receives the readings of the devices whose partitions this task holds, and keeps each device's latest one."""

import json
import os
import threading

from longshore import Client

client = Client()


def follow_partitions() -> None:
    """A task that follows its partitions is not restarted when they change."""
    for _, change in client.events("/v1/partitions"):
        # A real gateway would close the sessions of these partitions first.
        for partition in change["release"]:
            client.call("DELETE", f"/v1/partitions/{partition}")
        client.ready()


threading.Thread(target=follow_partitions, daemon=True).start()
for request in client.requests():
    reading = json.loads(request.body)
    client.put(f"readings/{reading['device']}", json.dumps(reading["value"]))
    client.reply(request, os.environ["LONGSHORE_NODE"])
