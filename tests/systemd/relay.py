"""Relays stdin and stdout to a port on the host's loopback. QEMU runs this script for each guest connection."""

import contextlib
import select
import socket
import sys

with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", int(sys.argv[1]))) as control:
    guest = socket.socket(fileno=0)
    guest.setblocking(True)
    peer = {guest: control, control: guest}
    while True:
        for source in select.select(list(peer), [], [])[0]:
            if not (data := source.recv(65536)):
                sys.exit()
            peer[source].sendall(data)
