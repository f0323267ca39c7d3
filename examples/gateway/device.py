#!/usr/bin/env python3
"""A device outside the cluster. It sends each line of its input as a reading, and prints the gateway that took it.

Usage: LONGSHORE_TOKEN=… device.py NAME URL…
"""

import json
import os
import sys

from longshore import Client, Error

name, *addresses = sys.argv[1:]
cluster = Client(addresses, token=os.environ["LONGSHORE_TOKEN"])


def send(value: float) -> str:
    """Waits for a new gateway if the old one dies. A reading may then arrive twice, which does no harm."""
    while True:
        try:
            return cluster.request("gateway", json.dumps({"device": name, "value": value}), key=name).decode()
        except Error as error:
            if error.code not in ("unavailable", "not_connected", "timeout"):
                raise


for line in sys.stdin:
    print(send(float(line)), flush=True)
