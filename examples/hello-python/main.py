#!/usr/bin/env python3
"""Writes a key, says that it is ready, and answers requests until it is stopped."""

import http.client
import json
import os
import signal
import socket
import sys
import time
from urllib.parse import quote

NODE = os.environ["LONGSHORE_NODE"]
GREETING = str(json.loads(os.environ["LONGSHORE_ARGS"])["greeting"])


class AppSocket(http.client.HTTPConnection):
    """HTTP to the worker, over the task's Unix socket."""

    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(60)
        self.sock.connect(os.environ["LONGSHORE_SOCKET"])


def call(method, path, body=""):
    """The body of the answer. Raises OSError when the request has failed."""
    connection = AppSocket("app")
    connection.request(method, quote(path), body.encode(), {"Connection": "close"})
    with connection.getresponse() as answer:
        text = answer.read().decode()
    if answer.status >= 400:
        raise OSError(f"{method} {path}: {text}")
    return text


def serve():
    call("PUT", f"/v1/kv/greetings/{NODE}", GREETING)
    call("POST", "/v1/ready")
    print(f"{GREETING} from {NODE}", flush=True)
    while True:
        # Empty after 30 s without a request.
        if text := call("GET", "/v1/requests"):
            request = json.loads(text)
            call("POST", f"/v1/requests/{request['id']}/reply", f"{GREETING} {request.get('body', '')}, this is {NODE}")


signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
while True:
    try:
        serve()
    except (OSError, http.client.HTTPException) as error:
        # A task runs on while its worker restarts or is cut off.
        print(f"trying again: {error}", file=sys.stderr, flush=True)
        time.sleep(1)
