"""This worker's replica of the topic, in SQLite. A message's sequence number is its offset plus one."""

from __future__ import annotations

import json
import sqlite3
import threading
import time
from pathlib import Path

from longshore import Client, Error, Record

TOPIC = "chat"
DEFAULT_CHANNEL = "general"
# How many seconds the replica counts as up to date after a successful probe.
FRESH_FOR = 4.5
SCHEMA = f"""
BEGIN;
CREATE TABLE messages (seq INTEGER PRIMARY KEY, channel TEXT, json TEXT);
CREATE INDEX by_channel ON messages (channel, seq);
CREATE TABLE joined (channel TEXT PRIMARY KEY);
INSERT INTO joined VALUES ('{DEFAULT_CHANNEL}');
COMMIT;
"""


def row_of(record: Record) -> tuple[int, str, str]:
    """Converts a record to a row. Other records, such as from `longshore topic append`, are shown as plain text."""
    value = record.value.decode(errors="replace")
    try:
        sent = json.loads(value)
        name, text = str(sent["name"]), str(sent["text"])
    except (ValueError, LookupError, TypeError, RecursionError):
        name, text = "", value
    seq, channel = record.offset + 1, record.key or DEFAULT_CHANNEL
    message = {"seq": seq, "time": record.time, "channel": channel, "name": name, "text": text}
    return seq, channel, json.dumps(message)


class Replica:
    def __init__(self, file: Path) -> None:
        self.client = Client(timeout=FRESH_FOR)
        # Guards the database, and signals new messages.
        self.changed = threading.Condition()
        self.db = sqlite3.connect(file, check_same_thread=False)
        self.db.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;")
        if not self.db.execute("SELECT 1 FROM sqlite_master").fetchall():
            self.db.executescript(SCHEMA)
        # The last sequence number that is known to match the topic.
        self.position = -1
        self.fresh_until = 0.0

    def is_fresh(self) -> bool:
        return time.monotonic() < self.fresh_until

    def is_beyond_end(self, seq: int, seen_at: float) -> bool:
        """Whether a client's position is from a deleted topic. Only a probe after `seen_at` rules out replica lag."""
        with self.changed:
            return self.fresh_until - FRESH_FOR > seen_at and 0 <= self.position < seq

    def write(self, statement: str, *values: object) -> bool:
        """Returns whether anything changed."""
        with self.changed, self.db:
            return self.db.execute(statement, values).rowcount > 0

    def join(self, channel: str) -> bool:
        return self.write("INSERT OR IGNORE INTO joined VALUES (?)", channel)

    def leave(self, channel: str) -> bool:
        return self.write("DELETE FROM joined WHERE channel = ?", channel)

    def channels(self) -> list[str]:
        with self.changed:
            return [channel for (channel,) in self.db.execute("SELECT channel FROM joined ORDER BY 1")]

    def messages(self, channel: str, after: int | None, limit: int) -> list[tuple[int, str]]:
        """Returns the messages after a sequence number, or the latest ones if `after` is None."""
        order = "DESC" if after is None else "ASC"
        query = f"SELECT seq, json FROM messages WHERE channel = ? AND seq > ? ORDER BY seq {order} LIMIT ?"
        with self.changed:
            return sorted(self.db.execute(query, (channel, after or 0, limit))) if channel in self.channels() else []

    def resume_offset(self) -> int | None:
        """Discards the replica unless its last message is in the topic, which may have been restored or recreated."""
        with self.changed:
            last = self.db.execute("SELECT * FROM messages ORDER BY seq DESC LIMIT 1").fetchone()
        if last and last[0] <= self.client.call("GET", f"/v1/topics/{TOPIC}").json()["offsets"][0]["end"]:
            page = next(self.client.read(TOPIC, partition=0, start=f"0:{last[0] - 1}"))
            if list(map(row_of, page.records[:1])) == [last]:
                return int(last[0])
        self.fresh_until = 0
        self.write("DELETE FROM messages")
        return None

    def follow(self) -> None:
        """Copies records until the topic is deleted or restored."""
        try:
            offset = self.resume_offset()
            for number, page in enumerate(self.client.read(TOPIC, partition=0, start=str(offset or "start"))):
                for gap in page.gaps:
                    print(f"{TOPIC} no longer has these records: {gap}", flush=True)
                    # A restored cluster may have lost records that were copied before.
                    if gap["reason"] == "restore" and number > 0:
                        return
                with self.changed:
                    with self.db:
                        self.db.executemany("INSERT INTO messages VALUES (?, ?, ?)", map(row_of, page.records))
                    self.position = int(page.position.split(":")[1])
                    self.changed.notify_all()
        finally:
            self.position = -1

    def probe(self) -> None:
        """Reads the topic's end offset from a quorum. The replica is fresh once it has caught up to that offset."""
        started = time.monotonic()
        partition, *others = self.client.call("GET", f"/v1/topics/{TOPIC}").json()["offsets"]
        if others:
            raise Error(
                409, "conflict", f"the topic '{TOPIC}' must have one partition, so that all messages have one order"
            )
        self.write("DELETE FROM messages WHERE seq <= ?", partition["start"])
        with self.changed:
            if not self.changed.wait_for(lambda: self.position >= partition["end"], FRESH_FOR):
                return
            self.fresh_until = started + FRESH_FOR
        self.client.ready()
