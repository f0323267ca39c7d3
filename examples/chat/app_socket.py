"""An HTTP client for the task's app socket."""

from __future__ import annotations

import base64
import http.client
import json
import os
import socket
from collections.abc import Iterator
from typing import Any


class Problem(Exception):
    """An error response. With the outcome "unknown", a write may have happened."""

    def __init__(self, status: int, detail: str, outcome: str = "not_done") -> None:
        super().__init__(detail)
        self.status, self.outcome = status, outcome


# The exceptions that a request raises while the worker is restarting or the cluster is unreachable.
FAILURES = (Problem, OSError, http.client.HTTPException, json.JSONDecodeError)


def request(
    method: str, path: str, body: Any = None, headers: dict[str, str] | None = None, timeout: float = 60
) -> http.client.HTTPResponse:
    """Sends `body` as JSON, and returns the unread response."""
    connection = http.client.HTTPConnection("app")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.settimeout(timeout)
    connection.sock.connect(os.environ["LONGSHORE_SOCKET"])
    payload = None if body is None else json.dumps(body, ensure_ascii=False).encode()
    connection.request(method, path, payload, {"Connection": "close", **(headers or {})})
    response = connection.getresponse()
    if response.status >= 400:
        problem = json.load(response)
        raise Problem(response.status, problem["detail"], problem.get("outcome", "not_done"))
    return response


def pages(topic: str, query: str) -> Iterator[tuple[list[dict[str, Any]], int]]:
    """Follows one partition. Yields each batch of records with the next offset. Batches are empty while idle."""
    with request("GET", f"/v1/topics/{topic}/records?{query}&follow=true&progress=true") as response:
        page, is_first = [], True
        for item in (json.loads(line) for line in response if line.strip()):
            if "offset" in item:
                if item.get("encoding") == "base64":
                    item["value"] = base64.b64decode(item["value"]).decode(errors="replace")
                page.append(item)
            elif "progress" in item:
                yield page, int(item["progress"]["position"].split(":")[1])
                page, is_first = [], False
            elif "gap" in item:
                if item["gap"]["reason"] == "restore" and not is_first:
                    raise Problem(409, "the cluster was restored, and may have lost records that were read before")
                print(f"{topic} no longer has these records: {item['gap']}", flush=True)
            elif "error" in item:
                raise Problem(503, item["error"]["message"])
    raise Problem(503, "the worker closed the stream")
