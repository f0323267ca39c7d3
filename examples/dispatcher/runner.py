#!/usr/bin/env python3
"""Does the jobs that reach this worker, and sends an event about each to its dispatcher."""

import hashlib
import os

from longshore import Client

client = Client()
client.ready()
for request in client.requests():
    client.put(f"events/{os.environ['LONGSHORE_NODE']}/{request.id}", "finished")
    client.reply(request, hashlib.sha256(request.body).hexdigest())
