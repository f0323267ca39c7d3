"""Upgrades clusters of LONGSHORE_OLD if that release is below the floor. run-mixed runs these tests."""

import signal
import unittest

from harness import FLOOR_LEVEL, Cluster, wait_for
from test_mixed import (
    NEW,
    OLD,
    OLD_LEVEL,
    assert_controllable,
    assert_undisturbed,
    level,
    start_tasks,
    wait_all_running,
    wait_new_level,
)

PIN = "kv put longshore/level-hold yes"


def install(cluster, name):
    """Installs the new package on a control node, without waiting for it to serve."""
    node = cluster.nodes[name]
    node.stop()
    node.binary = NEW
    node.start()


@unittest.skipIf(OLD_LEVEL >= FLOOR_LEVEL, "the old release can be upgraded node by node")
class Floor(unittest.TestCase):
    def test_node_upgrade_is_refused_before_anything_changes(self):
        with Cluster(OLD) as cluster:
            cluster.start([OLD], [OLD])
            cluster.wait_voters(1)
            tasks = start_tasks(cluster)
            for line in ("cluster level --hold", f"node upgrade '{NEW}' w1", f"node upgrade '{NEW}'"):
                refused = cluster.run(line, cli=NEW)
                self.assertEqual(refused.returncode, 1)
                self.assertIn("first upgrade to 0.9.0", refused.stderr)
            self.assertFalse(cluster.json("cluster level", cli=NEW)["held"])

            refused = cluster.run(f"node upgrade '{NEW}'")
            self.assertEqual(refused.returncode, 1)
            self.assertIn("needs release 0.9.0", refused.stdout + refused.stderr)
            wait_all_running(cluster, OLD)
            self.assertEqual(level(cluster), OLD_LEVEL)
            assert_undisturbed(cluster, tasks)

    def test_packages_raise_a_pinned_cluster_that_has_lost_a_control_node(self):
        with Cluster(OLD) as cluster:
            cluster.start([OLD] * 3, [OLD])
            tasks = start_tasks(cluster)
            cluster.text(PIN)

            install(cluster, "c1")
            wait_for("the reason", lambda: "majority" in cluster.run("cluster status").stderr)
            wait_for("a write to the old nodes", lambda: cluster.api("PUT /v1/kv/before", "1", at="c2"))
            self.assertEqual(level(cluster, at="c2"), OLD_LEVEL)

            cluster.nodes["c3"].stop(signal.SIGKILL)
            install(cluster, "c2")
            cluster.cli = NEW
            cluster.wait_level(FLOOR_LEVEL)
            self.assertEqual(cluster.json("kv get before")["value"], "1")
            cluster.nodes["w1"].wait_up()
            assert_undisturbed(cluster, tasks)

            cluster.nodes["c3"].restart(NEW)
            cluster.wait_voters(3)
            self.assertEqual(level(cluster), FLOOR_LEVEL)
            cluster.text("cluster level --release")
            wait_new_level(cluster)
            cluster.nodes["w1"].restart(NEW)
            assert_undisturbed(cluster, tasks)
            assert_controllable(cluster, tasks)

    def test_an_old_worker_is_passed_by_until_it_is_upgraded(self):
        with Cluster(OLD) as cluster:
            cluster.start([OLD], [OLD, OLD])
            cluster.deploy("first")
            cluster.text("flow start ledger --wait")
            tasks = start_tasks(cluster)
            before = cluster.report("ledger")
            cluster.cli = NEW
            cluster.nodes["c1"].restart(NEW)
            wait_new_level(cluster)
            cluster.nodes["w1"].wait_up()
            cluster.nodes["w2"].restart(NEW)
            wait_for("the problem", lambda: "w1 keeps its tasks, but gets no changes" in cluster.run("status").stdout)
            task = before["LONGSHORE_TASK"]
            for line in ("exec w1 -- true", f"task logs {task}", f"task restart {task}"):
                refused = cluster.run(line)
                self.assertNotEqual(refused.returncode, 0, line)
                self.assertIn("can only be upgraded", refused.stderr)
            self.assertIn("omitting w1", cluster.run("task logs ledger").stderr)

            cluster.deploy("second")
            progress = cluster.run("flow upgrade ledger --min-ready 1s")
            self.assertEqual(progress.returncode, 0)
            self.assertIn("1 will follow when their workers are upgraded", progress.stdout + progress.stderr)
            self.assertEqual(cluster.report("ledger", "w2")["LONGSHORE_VERSION"], "3")

            # This binary passes the check before the restart, and then fails its trial.
            broken = cluster.dir / "broken"
            broken.write_text(f'#!/bin/sh\n[ "$1" = version ] && exec "{NEW}" "$@"\nexit 1\n')
            entry = cluster.text("node upgrade ./broken w1 --queue").strip()
            self.assertIn("rolled back to the old one", cluster.run(f"queue show {entry} --wait").stderr)
            cluster.nodes["w1"].wait_up()
            self.assertEqual(cluster.report("ledger"), before)
            assert_undisturbed(cluster, tasks)

            entry = cluster.text(f"node upgrade '{NEW}' w1 --queue").strip()
            cluster.text(f"queue show {entry} --wait")
            self.assertEqual(cluster.report("ledger", after=before)["LONGSHORE_VERSION"], "3")
            assert_undisturbed(cluster, tasks)
