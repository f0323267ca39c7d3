"""A target for `node reboot` that cannot reboot the machine on which the tests run."""

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path

from harness import Cluster, wait_for


@contextlib.contextmanager
def short_lived_worker(cluster: Cluster, name: str, binary: Path, settings: Mapping[str, object]) -> Iterator[None]:
    """Runs a worker, and then destroys it. Queue its reboot only afterwards, when the entry can do nothing but wait.

    The exception is a worker with `node.upgrade = false`, which refuses every reboot.
    """
    fakes = cluster.dir / "fakes"
    fakes.mkdir(exist_ok=True)
    for command in ("systemctl", "reboot"):
        (fakes / command).write_text("#!/bin/sh\nexit 1\n")
        (fakes / command).chmod(0o755)
    env, cluster.env = cluster.env, cluster.env | {"PATH": f"{fakes}:{cluster.env['PATH']}"}
    try:
        cluster.add(name, binary, settings=settings)
    finally:
        cluster.env = env
    yield
    cluster.nodes.pop(name).stop()
    wait_for(f"{name} to disconnect", lambda: cluster.api(f"GET /v1/nodes/{name}")["state"] == "not_connected")
    # Without its id, no later process is this worker.
    for file in (cluster.dir / name).glob("node-id*"):
        file.unlink()
