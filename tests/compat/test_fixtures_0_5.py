"""Tests LONGSHORE_NEW against the data of release 0.5.0, which extends that of 0.3.0. main.rs runs these tests."""

import json
import time
from functools import partial
from typing import Any

import test_fixtures_0_3
from harness import RELEASES, Cluster, call, exclusive, wait_for
from shapes import shape
from test_fixtures import NEW, VOLATILE_FIELDS, assert_same, restore, unpack
from test_fixtures_0_3 import RESTORED_FIELDS, UNREPORTED_FIELDS, has_fields, remove_webhook

Json = dict[str, Any]
# These depend on today's date.
WINDOW_FIELDS = {"opens", "window_opens", "waits"}


def assert_stored_state(cluster: Cluster, site: Json) -> None:
    for line, old in site["reads"].items():
        assert_same(line, old, cluster.json(line), VOLATILE_FIELDS.get(line, ()))
    for line, old in site["streams"].items():
        # A restore adds a gap to each partition.
        assert_same(line, old, [each for each in cluster.lines(line) if "gap" not in each])
    for old in site["queue"]:
        entry = cluster.json(f"queue show {old['id']}")
        assert_same("queue entry", old, entry, {"targets", "counts", "state", "finished_ms", "index"})
        assert_same("its outcome", on_node(old["targets"], "w3"), on_node(entry["targets"], "w3"), {"path"})


def on_node(items: list[Json], node: str) -> Json:
    return next(item for item in items if item["node_name"] == node)


class Fixtures(test_fixtures_0_3.Fixtures):
    fixtures = RELEASES[0, 5, 0]
    unreported_fields = UNREPORTED_FIELDS | WINDOW_FIELDS
    restored_fields = RESTORED_FIELDS | WINDOW_FIELDS | {"reason_code", "pending_groups"}

    def test_site(self) -> None:
        with Cluster(NEW) as cluster:
            responses = unpack(cluster, self.fixtures)
            site = responses["site"]
            with exclusive(responses["webhook"]["url"]):
                control = cluster.add("c1", NEW)
                assert_stored_state(cluster, site)
                remove_webhook(cluster)
            cluster.text("topic create returns")
            control.stop()

            # Without a control node, the tasks need the stored peers, ports, secrets and last good specifications.
            records = {
                file: shape(json.loads(file.read_bytes())) for file in cluster.dir.glob("w[34]/tasks/*/task.json")
            }
            reports = [(name, node, cluster.stored_report(name, node)) for name, node in site["tasks"]]
            workers = [cluster.launch(name, NEW, settings=responses["settings"][name]) for name in ("w3", "w4")]
            for instance, node, old in reports:
                report = cluster.stored_report(instance, node, after=old)
                assert_same(f"{instance} on {node}", old, report, {"RUN", "SOCKET"})

            control.restart()
            for worker in workers:
                worker.wait_up()
            self.assert_outbox_delivers(cluster, site)
            self.assert_queue_continues(cluster, site)
            self.assert_losses_add_up(cluster)
            for file, fields in records.items():
                wait_for(f"the fields that {self.fixtures.name} reads in {file}", partial(has_fields, file, fields))
            self.assert_rollouts_continue(cluster)
            cluster.join("w2", responses["replace"])
            for worker in workers:
                self.assertNotRegex(worker.log.read_text(), "ERROR|damaged|corrupt")

    def assert_outbox_delivers(self, cluster: Cluster, site: Json) -> None:
        wait_for("the buffered records", lambda: len(cluster.lines("topic read returns")) >= 2)
        records = [(each["key"], each["value"]) for each in cluster.lines("topic read returns")]
        self.assertEqual(records, [("ulm", "first"), ("ulm", "second")])
        assert_same("delivered only once", site["streams"]["topic read sales"], cluster.lines("topic read sales"))

    def assert_queue_continues(self, cluster: Cluster, site: Json) -> None:
        for old in site["queue"]:
            cluster.run(f"queue show {old['id']} --wait")
            target = on_node(cluster.json(f"queue show {old['id']}")["targets"], "w4")
            # No entry can wait for more than a year. After that, expiry is the correct outcome.
            if target["state"] == "not_done" and old["expires_ms"] <= time.time() * 1000:
                self.assertEqual(target["error"]["code"], "timeout")
                continue
            assert_same(old["kind"], on_node(old["targets"], "w3"), target, {"node", "node_name", "since_ms"})
            if old["kind"] == "file":
                self.assertEqual((cluster.dir / "inbox/stock").read_text(), "coffee\n")

    def assert_losses_add_up(self, cluster: Cluster) -> None:
        socket = cluster.stored_report("staged", "w4")["SOCKET"]
        call(socket, "PUT /v1/delivery", {"losses": {"dropped": 1}, "drop_cause": "too large"}).close()
        wait_for("the losses of both runs", lambda: cluster.json("flow show staged")["tasks"][0]["dropped"] == 3 + 1)

    def assert_rollouts_continue(self, cluster: Cluster) -> None:
        def task(instance: str) -> Json:
            return on_node(cluster.json(f"flow show {instance}")["tasks"], "w4")

        wait_for("the local rollback", lambda: (task("reverted")["change"] or {}).get("phase") == "rolled_back")
        wait_for("the staged change", lambda: (task("staged")["change"] or {}).get("phase") == "staged")
        cluster.wait_rollout("held", "held")
        # The recorded power failure counts as a crash of the canary.
        cluster.text("flow promote held --force --detach")
        cluster.text("flow upgrade staged --now --detach")
        wait_for("the promoted argument", lambda: cluster.stored_report("held", "w4")["BANNER"] == "NEW")
        wait_for("the staged version", lambda: cluster.stored_report("staged", "w4")["VERSION"] == "2")

    def test_site_snapshot(self) -> None:
        with Cluster(NEW) as cluster:
            site = unpack(cluster, self.fixtures)["site"]
            # Without the secret key, the webhook is not called.
            restore(cluster)
            # A restore creates a new control node.
            del site["reads"]["node list"]
            assert_stored_state(cluster, site)
            for old in site["queue"]:
                self.assertEqual(on_node(cluster.json(f"queue show {old['id']}")["targets"], "w4")["state"], "unknown")
