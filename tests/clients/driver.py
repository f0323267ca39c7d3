"""Makes the calls of the suite with the Python client. Each line of input is a call, and gets one line of output."""

import dataclasses
import json
import sys
from collections.abc import Iterator
from typing import Any

import longshore

# The client, and the streams and locks that calls have returned, which later calls name by their index.
objects: list[Any] = [longshore.Client(sys.argv[3:], token="".join(sys.argv[2:3]), timeout=float(sys.argv[1]))]


def encode(value: Any) -> Any:
    """Represents bytes as a string with one character for each."""
    return value.decode("latin-1") if isinstance(value, bytes) else dataclasses.asdict(value)


def decode(value: dict[str, Any]) -> Any:
    if "bytes" in value:
        return bytes(value["bytes"])
    return longshore.Request(**value["request"]) if "request" in value else value


def perform(target: Any, method: str, args: list[Any], options: dict[str, Any]) -> Any:
    if method == "next":
        return next(target, None)
    if method == "collect":
        return list(target)
    if method == "state":
        return {"held": target.held, "lost": target.lost.is_set(), "revision": target.revision}
    if method == "leave_block":
        with target:
            return target.held
    result = getattr(target, method)(*args, **options)
    if method == "entries":
        return {"entries": result[0], "revision": result[1]}
    if isinstance(result, (Iterator, longshore.Lock)):
        objects.append(result)
        return len(objects) - 1
    return result


for line in sys.stdin:
    index, *call = json.loads(line, object_hook=decode)
    try:
        reply = {"result": perform(objects[index], *call)}
    except longshore.Error as error:
        is_conflict = isinstance(error, longshore.Conflict)
        reply = {"error": {"code": error.code, "outcome": error.outcome, "conflict": is_conflict, "detail": str(error)}}
    print(json.dumps(reply, default=encode), flush=True)
