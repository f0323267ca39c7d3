"""Tests LONGSHORE_NEW against the data of releases 0.3.0 and 0.4.2. main.rs runs these tests."""

import json
import unittest
from functools import partial

from harness import RELEASES, Cluster, exclusive, wait_for
from shapes import missing_entries, shape
from test_fixtures import NEW, VOLATILE_FIELDS, assert_same, restore, unpack
from test_fixtures_0_2 import assert_webhook_delivers

# Until its worker reports, a task's health is unknown, and no run is due.
UNREPORTED_FIELDS = VOLATILE_FIELDS["flow list"] | {"health", "health_reason", "next_run"}
# A restore advances the instances' revisions, and waits for the workers' reports.
RESTORED_FIELDS = {"tasks", "reason", "pending", "revision", "ready", "away"}
# A restore takes a leased task from a worker before 0.9.0, which its instance then lists as skipped.
RESTORED_FIELDS |= {"skipped"}


def assert_task_inputs(cluster, instance, old, node="w1", **differences):
    """Waits for a later run of apps/till, and compares its secrets, rendered file and cached key."""
    current = cluster.report(instance, node, app="till", after=old)
    assert_same(f"{instance} on {node}", old | differences, current, {"RUN"})
    return current


def remove_webhook(cluster):
    """Keeps the cluster from calling the receiver of a concurrent test, which has the same stored address."""
    cluster.api("DELETE /v1/webhooks/ops")


def has_fields(file, old):
    lost = missing_entries(old, shape(json.loads(file.read_bytes())), settled=False)
    assert not lost, lost
    return True


class Fixtures(unittest.TestCase):
    fixtures = RELEASES[0, 3, 0]
    unreported_fields = UNREPORTED_FIELDS
    restored_fields = RESTORED_FIELDS

    def test_data_dirs(self):
        with Cluster(NEW) as cluster:
            responses = unpack(cluster, self.fixtures)
            with exclusive(responses["webhook"]["url"]):
                control = cluster.add("c1", NEW, settings=responses["settings"]["c1"])
                for line, old in responses["reads"].items():
                    assert_same(line, old, cluster.json(line), self.unreported_fields if line == "flow list" else ())
                assert_webhook_delivers(responses)
                remove_webhook(cluster)
            assert_same("configuration", responses["config"], cluster.json("config show -c config/every-key.toml"))
            self.assertEqual([node["name"] for node in cluster.json("node list", at=None)], ["w1"])
            self.assertEqual(cluster.run("secret list", at=None).returncode, 7)
            control.stop()

            records = {file: shape(json.loads(file.read_bytes())) for file in cluster.dir.glob("w1/tasks/*/task.json")}
            self.start_offline(cluster, responses)
            control.restart()
            reports = {name: assert_task_inputs(cluster, name, old) for name, old in responses["reports"].items()}
            for name in reports:
                cluster.wait_tasks(name, "running")
            for file, old in records.items():
                wait_for(f"the fields that {self.fixtures.name} reads in {file}", partial(has_fields, file, old))
            self.assert_results_retained(cluster, responses)
            self.assertNotRegex(cluster.nodes["w1"].log.read_text(), "ERROR|damaged|corrupt")

            cluster.text("flow rollback till --detach --force")
            assert_task_inputs(cluster, "till", reports["till"], PIN="1111")
            self.join(cluster, responses)
            assert_task_inputs(cluster, "south", reports["till"], "w9", DB="southern", SHOP="south at w9")

    def start_offline(self, cluster, responses):
        """Starts w1 without a control node, so that the task runs on the worker's cached secrets and keys."""
        old = responses["reports"]["till"]
        cluster.launch("w1", NEW, settings=responses["settings"]["w1"])
        assert_same("offline", old, cluster.stored_report("till", "w1", after=old), {"RUN"})

    def assert_results_retained(self, cluster, responses):
        old = {each["instance"]: each["tasks"] for each in responses["reads"]["flow list"]}
        cluster.text("flow run dump --wait")
        runs = cluster.json("flow show dump")["tasks"][0]["schedule"]["last_runs"]
        (first,) = old["dump"][0]["schedule"]["last_runs"]
        self.assertGreater(len(runs), 1)
        assert_same("the old run", [first], [run for run in runs if run["started"] == first["started"]])
        cluster.wait_tasks("sick", "failed")
        assert_same(
            "the unhealthy task", old["sick"], cluster.json("flow show sick")["tasks"], {"since", "downloaded_bytes"}
        )

    def add_w9(self, cluster, token):
        cluster.add("w9", NEW, settings=cluster.join("w9", token))

    def join(self, cluster, responses):
        self.add_w9(cluster, responses["join"])
        cluster.text("flow start till --name south --where shop=south")

    def reads_after_restore(self, reads):
        return reads

    def test_snapshot(self):
        with Cluster(NEW) as cluster:
            responses = unpack(cluster, self.fixtures)
            restore(cluster)
            self.assertEqual({each["key_missing"] for each in cluster.json("secret list")}, {True})
            with exclusive(responses["webhook"]["url"]):
                cluster.text("secret key load saved.key")
                assert_webhook_delivers(responses)
                remove_webhook(cluster)
            for line, old in self.reads_after_restore(responses["reads"]).items():
                assert_same(line, old, cluster.json(line), self.restored_fields)
            self.join(cluster, responses)
            assert_task_inputs(cluster, "south", responses["reports"]["till"], "w9", DB="southern", SHOP="south at w9")


class Fixtures042(Fixtures):
    fixtures = RELEASES[0, 4, 2]
