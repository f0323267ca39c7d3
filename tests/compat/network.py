"""Clusters of three control nodes whose workers connect through a name server or a load balancer."""

import contextlib
import os
import shutil
import socket
import socketserver
import struct
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

from harness import TIMEOUT, Cluster
from issuer import openssl

HAPROXY = shutil.which("haproxy", path=f"{os.environ['PATH']}:/usr/sbin")
DOMAIN = "compat.test"
A, SRV, NAPTR = 1, 33, 35
PORTS = {"tls": 8139, "tcp": 8140, "wss": 8143, "ws": 8180}
# The part of the example in docs/reference/configuration.md that terminates TLS.
HAPROXY_CONFIG = """defaults
  balance roundrobin
  option redispatch 1
  timeout connect 2s
  timeout client  60s
  timeout server  60s
  timeout tunnel  60s
frontend edge
  mode http
  bind {subnet}.10:8443 ssl crt edge.both.pem
  http-request return status 404 unless {{ path_beg /longshore }}
  default_backend control
backend control
  mode http
  server control-1 {subnet}.1:8180 check
  server control-2 {subnet}.2:8180 check
  server control-3 {subnet}.3:8180 check
"""

# Each record has a name, a type and data.
Zone = list[tuple[str, int, bytes]]


class NamedCluster(Cluster):
    """Control nodes advertise names, so a node reaches only those that its name server knows."""

    def __init__(self, cli: Path, *transports: str) -> None:
        super().__init__(cli)
        self.transports = transports

    def listeners(self, number: str) -> str:
        return "".join(
            f'[[listen]]\nuri = "longshore://{self.subnet}.{number}:{PORTS[transport]};transport={transport}"\n'
            f'advertise = "c{number}.{DOMAIN}:{PORTS[transport]}"\n'
            for transport in self.transports
        )

    def address_records(self, *numbers: int) -> Zone:
        return [(f"c{number}.{DOMAIN}", A, socket.inet_aton(f"{self.subnet}.{number}")) for number in numbers]


def encode_strings(*strings: str) -> bytes:
    return b"".join(bytes([len(string)]) + string.encode() for string in strings)


def encode_name(name: str) -> bytes:
    return encode_strings(*name.split("."), "")


def answer(query: bytes, zone: Zone) -> bytes:
    name_end = query.index(0, 12) + 1
    (wanted,) = struct.unpack_from("!H", query, name_end)
    known = [(kind, data) for name, kind, data in zone if encode_name(name) == query[12:name_end].lower()]
    # 0xC00C points to the name in the question.
    records = [struct.pack("!HHHIH", 0xC00C, kind, 1, 0, len(data)) + data for kind, data in known if kind == wanted]
    no_error, nxdomain = 0x8580, 0x8583
    header = struct.pack("!5H", no_error if known else nxdomain, 1, len(records), 0, 0)
    return query[:2] + header + query[12 : name_end + 4] + b"".join(records)


@contextlib.contextmanager
def name_server(cluster: Cluster, zone: Zone) -> Iterator[dict[str, object]]:
    """Serves `zone`, and yields the settings with which a node uses it."""

    class Handler(socketserver.DatagramRequestHandler):
        def handle(self) -> None:
            self.wfile.write(answer(self.rfile.read(), zone))

    host = f"{cluster.subnet}.53"
    with socketserver.UDPServer((host, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield {"dns.nameservers": [f"{host}:{server.server_address[1]}"]}
        finally:
            server.shutdown()


@contextlib.contextmanager
def on_plaintext_records(cli: Path, binary: Path) -> Iterator[Cluster]:
    """Every node finds the cluster through a NAPTR record for `tcp`. All workers but w1 reach only c1."""
    service = f"_longshore._tcp.{DOMAIN}"
    zone = [(DOMAIN, NAPTR, struct.pack("!HH", 10, 10) + encode_strings("s", "LS+D2T", "") + encode_name(service))]
    zone += [(service, SRV, struct.pack("!3H", 0, 1, PORTS["tcp"]) + encode_name(f"c{n}.{DOMAIN}")) for n in (1, 2, 3)]
    discovery = {"cluster.discovery": [f"longshore://{DOMAIN}"]}
    with (
        NamedCluster(cli, "tcp") as cluster,
        name_server(cluster, zone + cluster.address_records(1, 2, 3)) as inside,
        name_server(cluster, zone + cluster.address_records(1)) as outside,
    ):
        cluster.start([binary] * 3, settings=discovery | inside)
        # c1 owns at most two of the four workers, so at least one needs a tunnel.
        for name, dns in {"w1": inside, "w2": outside, "w3": outside, "w4": outside}.items():
            cluster.add(name, binary, settings=discovery | dns)
        yield cluster


@contextlib.contextmanager
def balancer(cluster: Cluster) -> Iterator[dict[str, object]]:
    """Runs HAProxy, and yields the settings with which a worker dials it."""
    assert HAPROXY
    host, cert, key = f"{cluster.subnet}.10", cluster.dir / "edge.pem", cluster.dir / "edge.key"
    request = f"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=edge -days 1 \
        -addext subjectAltName=IP:{host} -addext basicConstraints=CA:FALSE"
    openssl(*request.split(), "-out", cert, "-keyout", key)
    (cluster.dir / "edge.both.pem").write_text(cert.read_text() + key.read_text())
    (cluster.dir / "haproxy.cfg").write_text(HAPROXY_CONFIG.format(subnet=cluster.subnet))
    process = subprocess.Popen([HAPROXY, "-db", "-n", "100", "-f", "haproxy.cfg"], cwd=cluster.dir)
    try:
        yield {"cluster.discovery": [f"longshore://{host}:8443;transport=wss;tls_verify=ca"], "tls.ca_file": str(cert)}
    finally:
        process.terminate()
        process.wait(TIMEOUT)


@contextlib.contextmanager
def behind_balancer(cli: Path, binary: Path) -> Iterator[Cluster]:
    """Control nodes have the listeners of docs/reference/configuration.md. Workers reach only the balancer."""
    with (
        NamedCluster(cli, "tls", "wss", "ws") as cluster,
        name_server(cluster, cluster.address_records(1, 2, 3)) as inside,
        name_server(cluster, []) as outside,
    ):
        cluster.start([binary] * 3, settings=inside)
        with balancer(cluster) as edge:
            for name in ("w1", "w2"):
                cluster.add(name, binary, settings=edge | outside)
            yield cluster
