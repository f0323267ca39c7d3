"""Runs examples/dispatcher on three machines with both roles and three workers, and kills a control node."""

from __future__ import annotations

import hashlib
import json
import os
import signal
import unittest
from pathlib import Path
from typing import Any

from drivers import ROOT
from harness import Cluster, binary_from_env, wait_for

CONTROLS, WORKERS = ("c1", "c2", "c3"), ("w1", "w2", "w3")
BOTH_ROLES = {
    "node.roles": ["control", "worker"],
    "node.labels": "kind=control",
    "auth.worker_secret_file": "init/worker.secret",
}


class Dispatcher(unittest.TestCase):
    def setUp(self) -> None:
        binary = binary_from_env("NEW")
        cluster = self.cluster = Cluster(binary)
        self.addCleanup(cluster.__exit__, None)
        # The control node that the test calls.
        self.at = "c1"
        cluster.text("init init --cluster compat --iterations 4096")
        for name in CONTROLS:
            cluster.launch(name, binary, *["--bootstrap=force"] if name == "c1" else [], settings=BOTH_ROLES)
        for name in WORKERS:
            cluster.launch(name, binary, settings={"node.labels": "kind=runner"})
        wait_for("the control nodes", lambda: cluster.wait_voters(3))
        cluster.text(f"app deploy '{ROOT}/examples/dispatcher'")
        cluster.text("flow start dispatcher/dispatch --name dispatchers --where kind=control")
        cluster.text("flow start dispatcher/run --name runners --where kind=runner --wait")

    def keys(self, prefix: str) -> dict[str, Any]:
        entries = self.cluster.api(f"GET /v1/kv?prefix=apps/dispatcher/{prefix}/", at=self.at)["entries"]
        return {entry["key"].rpartition("/")[2]: json.loads(entry["value"]) for entry in entries}

    def submit(self, count: int) -> None:
        replies = self.cluster.text("map dispatcher --lines", at=self.at, stdin="job\n" * count)
        self.assertEqual(replies.split(), [hashlib.sha256(b"job").hexdigest()] * count)

    def wait_managed_by_owners(self, controls: set[str]) -> dict[str, str]:
        """Waits until each worker's dispatcher is that of its owner, which is one of `controls`."""

        def owners() -> dict[str, str]:
            found = {name: self.cluster.api(f"GET /v1/nodes/{name}", at=self.at)["owner_name"] for name in WORKERS}
            dispatchers = {name: state["dispatcher"] for name, state in self.keys("workers").items() if name in WORKERS}
            assert dispatchers == found and set(found.values()) <= controls, (dispatchers, found)
            return found

        return dict(wait_for("the dispatchers", owners))

    def wait_events(self, count: int) -> None:
        wait_for("the events", lambda: sum(state["events"] for state in self.keys("workers").values()) == count)

    def guards(self, name: str) -> list[int]:
        data = f"{self.cluster.nodes[name].data}/"
        return [guard for guard in self.cluster.guards() if data in Path(f"/proc/{guard}/cmdline").read_text()]

    def kill_machine(self, name: str) -> None:
        self.cluster.nodes[name].stop(signal.SIGKILL)
        for guard in self.guards(name):
            os.kill(guard, signal.SIGKILL)

    def test_each_event_counts_once_when_a_control_node_is_killed(self) -> None:
        owner = self.wait_managed_by_owners(set(CONTROLS))["w1"]
        survivors = set(CONTROLS) - {owner}
        self.at = min(survivors)
        self.submit(30)
        self.kill_machine(owner)
        self.wait_managed_by_owners(survivors)
        self.submit(30)
        self.wait_events(60)
