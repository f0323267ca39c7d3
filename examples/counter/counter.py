#!/usr/bin/env python3
"""Increments one counter that all copies share, by compare-and-set, so often as `increments` says.

The key holds {"value": N, "by": {"node": count}}: the sum, and each node's share of it. A write names the revision that
it was made from, so at most one of several writes from the same state is carried out, however late it arrives. When
nobody can say whether a write was, the next read shows it in this node's share. So this program keeps no state of its own,
may be killed at any time, and counts exactly.
"""

import json
import os
import random
import sys
import time

import longshore

NODE = os.environ["LONGSHORE_NODE"]
ARGS = json.loads(os.environ["LONGSHORE_ARGS"])
GOAL = int(ARGS.get("increments", 100))
KEY = str(ARGS.get("key", "counter"))

# Longer than a worker's own deadline for a request, so that it is the worker who says what became of it.
TIMEOUT_S = 40
PAUSE_MIN_S = 0.2
PAUSE_MAX_S = 5.0

CLIENT = longshore.Client(timeout=TIMEOUT_S)


def read():
    """The counter and its revision; an absent key is a counter at 0 without revision."""
    if entry := CLIENT.get(KEY):
        return json.loads(entry.value), entry.revision
    return {"value": 0, "by": {}}, None


def increment(counter, revision):
    """Adds one to what was read. The new state, or None when another write came first."""
    by = dict(counter["by"])
    by[NODE] = by.get(NODE, 0) + 1
    new = {"value": counter["value"] + 1, "by": by}
    try:
        return new, CLIENT.put(KEY, json.dumps(new), revision=revision or 0)
    except longshore.Conflict:
        return None


def count():
    """Counts to the goal; this node's share at the end."""
    state, lost = None, 0
    while True:
        counter, revision = state or read()
        mine = counter["by"].get(NODE, 0)
        if mine >= GOAL:
            return mine
        state = increment(counter, revision)
        lost = 0 if state else lost + 1
        if lost:
            # Another copy was faster. The more often, the longer the pause at most, so that many copies get through.
            time.sleep(random.uniform(0, min(0.005 * 2**lost, 0.5)))


def patiently(action):
    """Does it until it is done. Safe for any action that begins with a read, or may be repeated."""
    pause = PAUSE_MIN_S
    while True:
        began = time.monotonic()
        try:
            return action()
        except longshore.Error as error:
            if error.code in ("invalid", "forbidden", "too_large"):
                sys.exit(str(error))
            # What went well for a while ends the row of failures.
            pause = PAUSE_MIN_S if time.monotonic() - began > 2 * PAUSE_MAX_S else min(pause * 2, PAUSE_MAX_S)
            print(f"trying again: {error}", file=sys.stderr, flush=True)
            time.sleep(random.uniform(0, pause))


def main():
    print(f"counting to {GOAL} on {NODE}", flush=True)
    mine = patiently(count)
    patiently(lambda: CLIENT.put(f"done/{NODE}", str(mine)))
    print(f"done {mine}", flush=True)


if __name__ == "__main__":
    main()
