"""Runs examples/dispatcher on three machines with both roles and three workers, and kills one of each."""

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
        self.jobs: list[str] = []
        cluster.text("init init --cluster compat --iterations 4096")
        for name in CONTROLS:
            cluster.launch(name, binary, *["--bootstrap=force"] if name == "c1" else [], settings=BOTH_ROLES)
        for name in WORKERS:
            cluster.launch(name, binary, settings={"node.labels": "kind=runner"})
        wait_for("the control nodes", lambda: cluster.wait_voters(3))
        cluster.text(f"app deploy '{ROOT}/examples/dispatcher'")
        cluster.text("flow start dispatcher/dispatch --name dispatchers --where kind=control")
        arguments = "--arg job_seconds=0.3 --arg lost_after=5"
        cluster.text(f"flow start dispatcher/run --name runners --where kind=runner {arguments}")

    def keys(self, prefix: str) -> dict[str, Any]:
        entries = self.cluster.api(f"GET /v1/kv?prefix=apps/dispatcher/{prefix}/", at=self.at)["entries"]
        return {entry["key"].rpartition("/")[2]: json.loads(entry["value"]) for entry in entries}

    def submit(self, count: int) -> None:
        """A job's number is both its id and its input, which `keys` can therefore parse."""
        for number in range(len(self.jobs), len(self.jobs) + count):
            self.cluster.api(f"PUT /v1/kv/apps/dispatcher/queue/{number}", str(number), at=self.at)
            self.jobs.append(str(number))

    def wait_managed_by_owners(self, controls: set[str]) -> dict[str, str]:
        """Waits until each worker's dispatcher is that of its owner, which is one of `controls`."""

        def owners() -> dict[str, str]:
            found = {name: self.cluster.api(f"GET /v1/nodes/{name}", at=self.at)["owner_name"] for name in WORKERS}
            dispatchers = {name: state["dispatcher"] for name, state in self.keys("workers").items()}
            assert dispatchers == found and set(found.values()) <= controls, (dispatchers, found)
            return found

        return dict(wait_for("the dispatchers", owners))

    def wait_done(self) -> None:
        expected = {job: hashlib.sha256(job.encode()).hexdigest() for job in self.jobs}
        wait_for("the jobs", lambda: {job: it["result"] for job, it in self.keys("done").items()} == expected)
        wait_for("the last events", lambda: not any(map(self.keys, ("queue", "assigned", "events"))))
        self.assertEqual(sum(state["finished"] for state in self.keys("workers").values()), len(self.jobs))

    def guards(self, name: str) -> list[int]:
        data = f"{self.cluster.nodes[name].data}/"
        return [guard for guard in self.cluster.guards() if data in Path(f"/proc/{guard}/cmdline").read_text()]

    def kill_machine(self, name: str) -> None:
        self.cluster.nodes[name].stop(signal.SIGKILL)
        for guard in self.guards(name):
            os.kill(guard, signal.SIGKILL)

    def freeze_with_job(self, worker: str) -> Any:
        """Freezes an idle runner, so that it cannot finish its next job. Returns that job, if it gets one in time."""
        (guard,) = self.guards(worker)
        children = "".join(file.read_text() for file in Path(f"/proc/{guard}/task").glob("*/children")).split()
        (runner,) = (int(pid) for pid in children if "runner.py" in Path(f"/proc/{pid}/cmdline").read_text())
        os.kill(runner, signal.SIGSTOP)
        self.submit(6)
        wait_for("the assignments", lambda: worker in self.keys("assigned") or not self.keys("queue"))
        job = self.keys("assigned").get(worker)
        if not job:
            os.kill(runner, signal.SIGCONT)
            self.wait_done()
        return job

    def test_no_job_is_lost_when_a_control_node_and_a_worker_are_killed(self) -> None:
        owner = self.wait_managed_by_owners(set(CONTROLS))["w1"]
        survivors = set(CONTROLS) - {owner}
        self.at = min(survivors)
        self.submit(12)
        wait_for("a result", lambda: self.keys("done"))
        self.kill_machine(owner)
        self.wait_managed_by_owners(survivors)
        self.wait_done()

        job = wait_for("a frozen runner with a job", lambda: self.freeze_with_job("w2"))
        self.kill_machine("w2")
        self.wait_done()
        self.assertNotEqual(self.keys("done")[job["id"]]["worker"], "w2")
