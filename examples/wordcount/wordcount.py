#!/usr/bin/env python3
"""Counts words exactly once: topic `lines` -> flow `split` -> topic `words` -> flow `count` -> a key for each word."""

from __future__ import annotations

import os
import re
import signal
import sys
import threading
import time
from collections import Counter

from longshore import Client, Error, Json, Record

# These keep a transaction within its limits of 128 operations, 10,000 records and 1 MiB.
BATCH_WORDS = 100
MAX_LINE = 16_000
WORD = re.compile(r"\w{1,200}")

client = Client()
# The partitions that this task holds, each with its fencing number.
held: set[tuple[int, int]] = set()


def split(records: list[Record]) -> tuple[int, list[Json]]:
    """Returns the number of lines consumed and the operation that appends their words, partitioned by word."""
    words: Counter[str] = Counter()
    taken = 0
    while taken < len(records) and len(words) < 10 * BATCH_WORDS:
        record = records[taken]
        taken += 1
        if len(line := record.value.decode(errors="replace").lower()) > MAX_LINE:
            print(f"skipping line {record.partition}:{record.offset}: over {MAX_LINE} characters", flush=True)
        else:
            words.update(WORD.findall(line))
    output = [{"key": word, "value": str(number)} for word, number in words.items()]
    return taken, [{"append": "words", "records": output}] if output else []


def count(records: list[Record]) -> tuple[int, list[Json]]:
    """Returns the number of records consumed and the operations that write the new totals."""
    totals: Counter[str] = Counter()
    taken = 0
    while taken < len(records) and len(totals) < BATCH_WORDS:
        totals[f"count/{records[taken].key}"] += int(records[taken].value)
        taken += 1
    for stored in client.txn({"then": [{"get": key} for key in totals]})["results"]:
        totals[stored["key"]] += int(stored.get("value") or 0)
    return taken, [{"put": key, "value": str(total)} for key, total in totals.items()]


TOPIC, STEP = {"split": ("lines", split), "count": ("words", count)}[os.environ["LONGSHORE_FLOW"]]


def consume(partition: int, fence: int) -> None:
    """Processes a partition from the group's offset until the partition moves to another task."""
    for number, page in enumerate(client.read(TOPIC, partition=partition, group=os.environ["LONGSHORE_INSTANCE"])):
        # A restore of the cluster may have moved the group back.
        was_restored = number > 0 and any(gap["reason"] == "restore" for gap in page.gaps)
        if was_restored or (partition, fence) not in held:
            return
        for gap in page.gaps:
            print(f"{TOPIC} no longer has these records: {gap}", flush=True)
        records = page.records
        while records:
            taken, results = STEP(records)
            first, last = records[0].offset, records[taken - 1].offset
            # Results and offset are stored together. `expect` rejects a batch that an earlier attempt has stored,
            # and the fence rejects a task that has lost the partition.
            commit = {"commit": TOPIC, "partition": partition, "expect": first, "offset": last + 1}
            client.txn({"then": [*results, commit]}, fence=(partition, fence))
            records = records[taken:]


def keep_consuming(partition: int, fence: int) -> None:
    while (partition, fence) in held:
        try:
            consume(partition, fence)
        except Error as error:
            print(f"partition {partition}: {error}", flush=True)
        time.sleep(1)


def follow_partitions() -> None:
    global held
    if client.identity()["topic"] != TOPIC:
        sys.exit(f"start this flow with --on partitions:{TOPIC}")
    for _, change in client.events("/v1/partitions"):
        before, held = held, {(int(partition), fence) for partition, fence in change["partitions"].items()}
        for pair in held - before:
            threading.Thread(target=keep_consuming, args=pair, daemon=True).start()
        print("partitions:", *change["partitions"], flush=True)
        # There is no need to wait for a batch in flight: it is fenced.
        for partition in change["release"]:
            client.call("DELETE", f"/v1/partitions/{partition}")
        client.ready()


def crash(failure: threading.ExceptHookArgs) -> None:
    """Exits the process, because a dead thread would stall its partition while the task appears healthy."""
    print(f"failed: {failure.exc_value!r}", flush=True)
    os._exit(1)


threading.excepthook = crash
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
while True:
    try:
        follow_partitions()
    except Error as error:
        print(f"retrying: {error}", flush=True)
    time.sleep(1)
