"""Hands the shop's new sales to the worker's outbox, which delivers them to the topic `sales` when it can."""

import json
import os
import subprocess
import time
from uuid import UUID

import longshore

POLL_SECONDS = 2
TIMEOUT_SECONDS = 10
UNSENT = "SELECT json_build_object('id', id, 'at', at, 'item', item) FROM sales WHERE NOT sent ORDER BY at LIMIT 100"

client = longshore.Client(timeout=TIMEOUT_SECONDS)


def sql(statement: str) -> list[bytes]:
    command = ["psql", "-XqtA", "-c", statement, "postgres"]
    return subprocess.check_output(command, timeout=TIMEOUT_SECONDS).splitlines()


def send(sale_id: UUID, sale: bytes) -> None:
    """Returns once the sale is on the worker's disk."""
    # The request id, in the form of a ULID, makes it safe to send a sale again after a crash.
    client.buffer("sales", sale, key=os.environ["LONGSHORE_NODE"], request_id=f"0{sale_id.hex[:25].upper()}")


def send_new_sales() -> None:
    for sale in sql(UNSENT):
        sale_id = UUID(json.loads(sale)["id"])
        send(sale_id, sale)
        sql(f"UPDATE sales SET sent = true WHERE id = '{sale_id}' AND NOT sent")


while True:
    time.sleep(POLL_SECONDS)
    try:
        send_new_sales()
    except (OSError, longshore.Error, subprocess.SubprocessError) as error:
        print(f"cannot send sales, retrying: {error}", flush=True)
