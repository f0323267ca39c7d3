"""A private Docker engine in a network namespace of its own, with the image box:1, which is BusyBox."""

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from harness import TIMEOUT, wait_for

IS_AVAILABLE = os.geteuid() == 0 and all(shutil.which(name) for name in ("docker", "dockerd", "busybox", "iptables"))
REGISTRY = shutil.which("docker-registry")
REGISTRY_CONFIG = """version: 0.1
storage: {inmemory: {}}
http: {addr: "127.0.0.1:5000"}
"""
# Defines the shell function `compose`.
COMPOSE = "compose() { if docker compose version; then docker compose $@; else docker-compose $@; fi; }"
IMPORT_IMAGE = """mkdir -p root/bin; cp "$(command -v busybox)" root/bin; chroot root /bin/busybox --install -s /bin
tar -c -C root . | docker import - box:1"""


class Engine:
    def __init__(self, directory: str) -> None:
        self.dir = directory
        self.host = f"unix://{directory}/docker.sock"

    def shell(self, script: str) -> str:
        # A much newer client may reject the engine's version.
        env = os.environ | {"DOCKER_HOST": self.host, "PATH": f"/usr/bin:{os.environ['PATH']}"}
        done = subprocess.run(["sh", "-ec", script], cwd=self.dir, env=env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done
        return done.stdout.strip()

    @contextlib.contextmanager
    def registry(self) -> Iterator[str]:
        """Runs a registry that only this engine reaches, and yields its address."""
        directory = Path(self.dir)
        (directory / "registry.yml").write_text(REGISTRY_CONFIG)
        enter = f"nsenter --net=/proc/{(directory / 'pid').read_text().strip()}/ns/net"
        command = f"exec {enter} docker-registry serve registry.yml >registry.log 2>&1"
        process = subprocess.Popen(["sh", "-c", command], cwd=directory)
        try:
            wait_for("the registry", lambda: "listening on" in (directory / "registry.log").read_text())
            yield "127.0.0.1:5000"
        finally:
            process.terminate()
            process.wait(TIMEOUT)


@contextlib.contextmanager
def private_engine() -> Iterator[Engine]:
    with tempfile.TemporaryDirectory() as directory:
        engine = Engine(directory)
        daemon = f"""ip link set lo up; echo {{}} >config; exec dockerd -H {engine.host} --config-file config \
            --data-root $PWD/data --exec-root $PWD/exec --pidfile pid --default-ulimit nofile=1024:1024 \
            --shutdown-timeout 1 >log 2>&1"""
        process = subprocess.Popen(["unshare", "--net", "--mount", "sh", "-c", daemon], cwd=directory)
        try:
            wait_for("the Docker engine", lambda: engine.shell("docker ps"))
            engine.shell(IMPORT_IMAGE)
            yield engine
        finally:
            process.terminate()
            process.wait(TIMEOUT)
