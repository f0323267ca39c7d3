"""Joins standard input and output with a port on the host's loopback. QEMU runs it for each connection of the guest."""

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
