"""The cluster of the production guide, and machines from a golden image, all under the shifted clock."""

import shlex
import shutil
import subprocess
from datetime import datetime
from pathlib import Path
from typing import Any

from clock import Clock
from harness import Cluster, Node
from issuer import Issuer

CONTROLS = ("c1", "c2", "c3")
TIME_ZONE = "Europe/Berlin"
CA_DAYS = 3650
CERTIFICATE_DAYS = 200
KEPT_SNAPSHOTS = 3
TOKENS = {"api": "--scope admin --expires 90d", "image": "--scope join --hold --uses 500 --expires 365d"}
SPARE_TOKEN = "image-0"
LOGIN = """[[login]]
name = "company"
issuer = "{url}"
audience = "longshore"
rules = [{{ claims = {{ groups = "platform" }}, scope = "operate" }}]
"""
CONTROL_SETTINGS = {
    "api.tls": "on",
    "tls.cert_file": "api.crt",
    "tls.key_file": "api.key",
    # The schedule sleeps on the monotonic clock. At this pace, the snapshots are replaced within a shifted quarter.
    "snapshots.every": "15s",
    "snapshots.keep": KEPT_SNAPSHOTS,
    # Saves CPU time.
    "timers.heartbeat": "250ms",
}


class Machine(Node):
    """A copy of the golden image."""

    def __init__(self, fleet: "Fleet", name: str) -> None:
        super().__init__(fleet, name, fleet.cli)
        shutil.copytree(fleet.dir / "image", self.data)

    def start(self, *flags: str) -> None:
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [self.binary, "run", "-c", self.data / "worker.toml", *flags],
                env=self.cluster.env | {"TZ": TIME_ZONE, "YEARS_UPTIME": "1"},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def report(self, instance: str) -> list[str]:
        """Returns the words that the instance's task has last written on this machine."""
        return [
            word
            for file in self.data.glob(f"data/tasks/{instance}-*/data/*/report")
            for word in file.read_text().split()
        ]


class Fleet(Cluster):
    def __init__(self, binary: Path, start: datetime) -> None:
        super().__init__(binary)
        self.clock = Clock(self.dir, start)
        self.env |= self.clock.env
        # The machines that are switched on, by site.
        self.sites: dict[str, Machine] = {}

    def uri(self, number: int = 1) -> str:
        return f"longshore://{self.subnet}.{number}:8139;transport=wss"

    def set_up(self, issuer: Issuer) -> None:
        self.openssl(f"-days {CA_DAYS} -subj /CN=ca -keyout ca.key -out ca.pem -addext keyUsage=critical,keyCertSign")
        self.issue_certificate()
        (self.dir / "conf.d").mkdir()
        (self.dir / "conf.d/login.toml").write_text(LOGIN.format(url=issuer.url))
        self.text("init init --cluster compat --iterations 4096")
        for name in CONTROLS:
            settings = CONTROL_SETTINGS | {"snapshots.folder": f"{name}-snapshots"}
            self.add(name, self.cli, *["--bootstrap=force"] if name == "c1" else [], settings=settings)
        self.wait_voters(len(CONTROLS))
        self.text("cluster strict on")
        self.save_context(self.json(f"token create api-0 {TOKENS['api']}")["token"])
        token = self.ask(f"token create {SPARE_TOKEN} {TOKENS['image']}")["token"]
        uris = shlex.join(self.uri(number) for number in (1, 2, 3))
        # With `on_stop`, stopping a worker is like shutting its machine down.
        options = "--at-boot --name new --ca-file ca.pem --set worker.on_stop=stop --dir image"
        self.text(f"join {uris} {options} --token -", stdin=token)

    def openssl(self, options: str) -> None:
        command = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes {options}"
        subprocess.run(command.split(), cwd=self.dir, env=self.env, capture_output=True, check=True)

    def issue_certificate(self) -> None:
        addresses = ",".join(f"IP:{self.subnet}.{number}" for number in (1, 2, 3))
        self.openssl(
            f"-CA ca.pem -CAkey ca.key -days {CERTIFICATE_DAYS} -subj /CN=prod -keyout new.key -out new.crt "
            f"-addext basicConstraints=critical,CA:FALSE -addext extendedKeyUsage=serverAuth "
            f"-addext subjectAltName={addresses}"
        )
        for suffix in "key", "crt":
            (self.dir / f"new.{suffix}").replace(self.dir / f"api.{suffix}")

    def save_context(self, token: str) -> None:
        (self.dir / "ada.token").write_text(token)
        urls = " ".join(f"https://{self.subnet}.{number}:8138" for number in (1, 2, 3))
        self.text(f"context add prod --replace --token-file ada.token --ca-file ca.pem --api {urls}", at=None)

    def ask(self, line: str) -> Any:
        """Runs a command as the operator does: over TLS, with the API token."""
        return self.json(f"--context prod {line}", at=None)

    def unbox(self, site: str, name: str) -> None:
        self.nodes[name] = Machine(self, name)
        self.switch_on(site, name)

    def switch_on(self, site: str, name: str) -> None:
        self.sites[site] = self.nodes[name]
        self.sites[site].start()

    def switch_off(self, site: str) -> None:
        self.sites.pop(site).stop()
