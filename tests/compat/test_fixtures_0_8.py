"""Tests LONGSHORE_NEW against the data of release 0.8.0, which extends that of 0.7.0. main.rs runs these tests."""

import json
import shutil
from functools import partial

import test_fixtures_0_7
from engine import private_engine
from harness import RELEASES, Cluster, exclusive, feature_level, wait_for
from issuer import extend_config, mock_issuer
from shapes import shape
from test_fixtures import NEW, assert_same, deploy, unpack
from test_fixtures_0_3 import has_fields, remove_webhook
from test_fixtures_0_5 import Json
from test_fixtures_0_7 import has_expired, target_on, task_on

WORKERS = ("w16", "w18")


def events_of(cluster: Cluster, kind: str, instance: str) -> list[Json]:
    return [event for event in cluster.lines(f"events --kind problem.{kind}") if instance in json.dumps(event)]


class Fixtures(test_fixtures_0_7.Fixtures):
    fixtures = RELEASES[0, 8, 0]
    # No instance has settled until its workers report.
    unreported_fields = test_fixtures_0_7.Fixtures.unreported_fields | {"convergence"}
    restored_fields = test_fixtures_0_7.Fixtures.restored_fields | {"convergence"}

    def test_problems(self) -> None:
        with Cluster(NEW) as cluster:
            responses = unpack(cluster, self.fixtures)
            stored = responses["problems"]
            records = {
                file: shape(json.loads(file.read_bytes())) for file in cluster.dir.glob("w1[68]/tasks/*/task.json")
            }
            with exclusive(responses["webhook"]["url"]):
                cluster.add("c1", NEW)
                remove_webhook(cluster)
            for line, old in stored["reads"].items():
                assert_same(line, old, cluster.json(line))
            assert_same("events", stored["events"], cluster.lines("events --kind problem")[: len(stored["events"])])
            assert_same("settings", stored["settings"], cluster.api("GET /v1/nodes/w18/settings"))
            self.assert_reboot_waits(cluster, stored["reboot"])
            self.assert_revocations(cluster, stored["login"])

            workers = [cluster.add(name, NEW, settings=responses["settings"][name]) for name in WORKERS]
            for file, fields in records.items():
                wait_for(f"the fields that 0.8.0 reads in {file}", partial(has_fields, file, fields))
            cluster.text("flow stop alarm --wait")
            self.assert_stopped_instances_resume(cluster, stored["spared"])
            for worker in workers:
                self.assertNotRegex(worker.log.read_text(), "ERROR|damaged|corrupt")
            self.assert_replacement_gets_settings(cluster)

            # Only a problem that is still stored as open has an end to announce.
            wait_for("the end of the stored problem", lambda: events_of(cluster, "resolved", "alarm"))
            self.assertEqual(len(events_of(cluster, "opened", "alarm")), 1)

    def assert_reboot_waits(self, cluster: Cluster, old: Json) -> None:
        """The fixtures lack w17's data directory, so this reboot can never begin."""
        entry = cluster.json(f"queue show {old['id']}")
        assert_same("reboot", old, entry, {"targets", "counts", "state", "finished_ms", "index"})
        target = target_on(cluster, old, "w17")
        if not has_expired(old, target):
            self.assertEqual(target["state"], "waiting")

    def assert_revocations(self, cluster: Cluster, login: Json) -> None:
        revoked = cluster.json("token revoke warden --cascade")
        self.assertEqual((revoked["created_credentials"], revoked["created_webhooks"]), (["gate"], ["alerts"]))

        with exclusive(login["host"]), mock_issuer(login["host"], cluster.dir) as issuer:
            issuer.documents["/keys"] = login["keys"]
            extend_config(cluster.nodes["c1"], issuer.config())
            cluster.api("POST /v1/login", {"id_token": login["unused"]})
            with self.assertRaisesRegex(AssertionError, "/v1/login: 401"):
                cluster.api("POST /v1/login", {"id_token": login["revoked"]})

    def assert_stopped_instances_resume(self, cluster: Cluster, spared: str) -> None:
        def start(instance: str, arguments: str, variable: str) -> dict[str, str]:
            before = {node: cluster.stored_report(instance, node) for node in WORKERS}
            cluster.text(f"flow start {arguments} --name {instance} --where site=genf")
            return {node: cluster.stored_report(instance, node, after=before[node])[variable] for node in WORKERS}

        self.assertEqual(start("resting", "gauge --arg fails_on=nobody", "FAILS_ON"), {"w16": "nobody", "w18": "none"})
        cluster.wait_rollout("resting", "held")
        wait_for("a healthy canary", lambda: task_on(cluster, "resting", "w16")["verdict"] == "healthy")
        cluster.text("flow promote resting --detach")
        wait_for("the promoted argument", lambda: cluster.stored_report("resting", "w18")["FAILS_ON"] == "nobody")
        self.assertEqual(start("cold", "oven", "RECIPE")[spared], "golden")

    def assert_replacement_gets_settings(self, cluster: Cluster) -> None:
        cluster.nodes.pop("w18").stop()
        token = wait_for("the token", lambda: cluster.json("token create new-w18 --scope join --replaces w18"))["token"]
        shutil.rmtree(cluster.dir / "joined-w18")
        cluster.launch("w20", NEW, settings={"node.name": "w18"} | cluster.join("w18", token))
        overlay = cluster.dir / "w20/overlay/overlay.json"
        wait_for("the proxy's password", lambda: "genf:of-the-fixture@" in overlay.read_text())

    def test_images(self) -> None:
        with private_engine() as engine, Cluster(NEW) as cluster:
            cluster.env["DOCKER_HOST"] = engine.host
            cluster.start([NEW])
            cluster.add("w1", NEW, settings={"worker.runtimes": ["compose"]})
            cluster.wait_level(feature_level(NEW))
            deploy(cluster, "pantry", self.fixtures)
            cluster.text("flow start pantry --wait")
            busybox = "docker exec $(docker ps -q) /busybox"
            self.assertEqual(engine.shell(f"{busybox} cat /stock"), "coffee")
            self.assertEqual(engine.shell(f"{busybox} stat -c '%a %u' /key"), "600 999")
            cluster.text("flow stop pantry --wait")
