"""The binary in LONGSHORE_NEW with what releases 0.3.0 and 0.4.2 wrote. main.rs runs these tests."""

import json
import unittest
from functools import partial

from harness import FIXTURES_0_3, FIXTURES_0_4_2, Cluster, wait_for
from shapes import missing, shape
from test_fixtures import NEW, VOLATILE, assert_same, unpack
from test_fixtures_0_2 import assert_webhook_delivers

# Until its worker reports, a task's health is unknown, and no run is due.
UNREPORTED = VOLATILE["flow list"] | {"health", "health_reason", "next_run"}


def assert_given(cluster, instance, old, node="w1", **differences):
    """Waits for a later run of apps/till, and compares its secrets, rendered file and cached key."""
    now = cluster.report(instance, node, app="till", after=old)
    assert_same(f"{instance} on {node}", old | differences, now, {"RUN"})
    return now


def has_fields(file, old):
    lost = missing(old, shape(json.loads(file.read_bytes())), settled=False)
    assert not lost, lost
    return True


class Fixtures(unittest.TestCase):
    fixtures = FIXTURES_0_3

    def test_folders(self):
        with Cluster(NEW) as cluster:
            answers = unpack(cluster, self.fixtures)
            control = cluster.add("c1", NEW, settings=answers["settings"]["c1"])
            for line, old in answers["reads"].items():
                assert_same(line, old, cluster.json(line), UNREPORTED if line == "flow list" else ())
            assert_same("configuration", answers["config"], cluster.json("config show -c config/every-key.toml"))
            assert_webhook_delivers(answers)
            self.assertEqual([node["name"] for node in cluster.json("node list", at=None)], ["w1"])
            self.assertEqual(cluster.run("secret list", at=None).returncode, 7)
            control.stop()

            records = {file: shape(json.loads(file.read_bytes())) for file in cluster.dir.glob("w1/tasks/*/task.json")}
            self.start_offline(cluster, answers)
            control.restart()
            reports = {name: assert_given(cluster, name, old) for name, old in answers["reports"].items()}
            for name in reports:
                cluster.wait_tasks(name, "running")
            for file, old in records.items():
                wait_for(f"the fields that {self.fixtures.name} reads in {file}", partial(has_fields, file, old))
            self.assert_results_kept(cluster, answers)
            self.assertNotRegex(cluster.nodes["w1"].log.read_text(), "ERROR|damaged")

            cluster.text("flow rollback till --detach")
            assert_given(cluster, "till", reports["till"], PIN="1111")
            self.join(cluster, answers)
            assert_given(cluster, "south", reports["till"], "w9", DB="southern", SHOP="south at w9")

    def start_offline(self, cluster, answers):
        """Without a control node, the task has only the worker's copies of its secrets and keys."""
        report = next(cluster.dir.glob("w1/tasks/till-*/data/till/report"))
        report.unlink()
        cluster.launch("w1", NEW, settings=answers["settings"]["w1"])
        lines = wait_for("the task to run offline", report.read_bytes).decode().splitlines()
        assert_same("offline", answers["reports"]["till"], dict(line.split("=", 1) for line in lines), {"RUN"})

    def assert_results_kept(self, cluster, answers):
        old = {each["instance"]: each["tasks"] for each in answers["reads"]["flow list"]}
        cluster.text("flow run dump --wait")
        runs = cluster.json("flow show dump")["tasks"][0]["schedule"]["last_runs"]
        (first,) = old["dump"][0]["schedule"]["last_runs"]
        self.assertGreater(len(runs), 1)
        assert_same("the old run", [first], [run for run in runs if run["started"] == first["started"]])
        cluster.wait_tasks("sick", "failed")
        assert_same("the unhealthy task", old["sick"], cluster.json("flow show sick")["tasks"], {"since"})

    def join(self, cluster, answers):
        cluster.text(f"join {cluster.uri()} --token {answers['join']} --name w9 --dir joined")
        credential = cluster.json("config show -c joined/worker.toml")["auth"]["credential"]
        cluster.add("w9", NEW, settings={"auth.credential": credential, "auth.secret_file": "joined/worker.secret"})
        cluster.text("flow start till --name south --where shop=south")

    def test_snapshot(self):
        with Cluster(NEW) as cluster:
            answers = unpack(cluster, self.fixtures)
            (cluster.dir / "c1").rename(cluster.dir / "lost")
            cluster.text("snapshot restore saved.snap --data c1")
            cluster.add("c1", NEW)
            self.assertEqual({each["key_missing"] for each in cluster.json("secret list")}, {True})
            cluster.text("secret key load saved.key")
            assert_webhook_delivers(answers)
            for line, old in answers["reads"].items():
                # A restore moves the revisions of instances ahead, and waits for the workers' reports.
                assert_same(line, old, cluster.json(line), {"tasks", "reason", "pending", "revision", "ready", "away"})
            self.join(cluster, answers)
            assert_given(cluster, "south", answers["reports"]["till"], "w9", DB="southern", SHOP="south at w9")


class Fixtures042(Fixtures):
    fixtures = FIXTURES_0_4_2
