"""Tests LONGSHORE_NEW against the data of release 0.9.0, which extends that of 0.8.0. main.rs runs these tests."""

import json
import subprocess
from functools import partial
from urllib.parse import urlsplit

import test_fixtures_0_8
from engine import private_engine
from harness import RELEASES, Cluster, exclusive, feature_level, receive, wait_for
from shapes import shape
from test_fixtures import NEW, assert_same, deploy, unpack
from test_fixtures_0_3 import has_fields, remove_webhook
from test_fixtures_0_5 import Json

WORKERS = ("w21", "w22")


class Fixtures(test_fixtures_0_8.Fixtures):
    fixtures = RELEASES[0, 9, 0]
    # The count rises once the absent workers are taken for lost.
    unreported_fields = test_fixtures_0_8.Fixtures.unreported_fields | {"not_ready"}
    restored_fields = (test_fixtures_0_8.Fixtures.restored_fields - {"skipped"}) | {"not_ready"}

    def reads_after_restore(self, reads: Json) -> Json:
        """From this feature level on, a restore fails a rollout that was running."""
        (staged,) = (each for each in reads["flow list"] if each["instance"] == "staged")
        staged["upgrade"]["state"] = "failed"
        staged["specifications"][1]["failed"] = staged["rollback"]["from"]["failed"] = True
        return reads

    def test_labels(self) -> None:
        with Cluster(NEW) as cluster:
            responses = unpack(cluster, self.fixtures)
            stored = responses["sites"]
            records = {
                file: shape(json.loads(file.read_bytes())) for file in cluster.dir.glob("w2[12]/tasks/sign-*/task.json")
            }
            # Without a control node, w22 needs the stored labels of its task, which the worker has since lost.
            reports = {name: cluster.stored_report("sign", name) for name in WORKERS}
            workers = [cluster.launch(name, NEW, settings=responses["settings"][name]) for name in WORKERS]
            for name, old in reports.items():
                report = cluster.stored_report("sign", name, after=old)
                self.assertEqual((report["VAT"], report["COLOR"]), ("8", "red"), name)

            with exclusive(responses["webhook"]["url"]):
                cluster.add("c1", NEW)
                remove_webhook(cluster)
            # While the only webhook for problems is failing, no heartbeat is sent.
            cluster.text("webhook remove alerts")
            for line, old in stored["reads"].items():
                assert_same(line, old, cluster.json(line))
            # These fields name the directory of the recording, which `unpack` has replaced in the responses.
            events = cluster.lines("events --kind task.adopted --kind task.imported")
            assert_same("events", stored["events"], events, {"text", "note"})
            for worker in workers:
                worker.wait_up()
            for file, fields in records.items():
                wait_for(f"the fields that 0.9.0 reads in {file}", partial(has_fields, file, fields))

            missing = cluster.instances_with("task_missing")
            self.assertEqual(missing & {"vacant", "closed"}, {"vacant"})
            cluster.text("node label w21 counter")
            wait_for("the site to have its task", lambda: "vacant" not in cluster.instances_with("task_missing"))
            cluster.text("node label w22 vat=9")
            wait_for("the new labels", lambda: cluster.stored_report("sign", "w22")["COLOR"] == "blue")

            cluster.launch("w24", NEW, settings=cluster.join("w24", stored["expired"]))
            wait_for("the late machine to wait", lambda: "w24" in cluster.text("node waiting"))
            self.assertEqual(receive(urlsplit(stored["heartbeat"]))[0], "/alive")
            for worker in workers:
                self.assertNotRegex(worker.log.read_text(), "ERROR|damaged|corrupt")

    def test_restored(self) -> None:
        with Cluster(NEW) as cluster:
            subprocess.run(["tar", "-xmzf", self.fixtures / "restored.tar.gz", "-C", cluster.dir], check=True)
            reports = {name: cluster.stored_report(name, "w1") for name in ("changed", "unknown")}
            cluster.add("c1", NEW)
            cluster.wait_level(feature_level(NEW))
            cluster.add("w1", NEW)
            for name, old in reports.items():
                assert_same(name, old, cluster.stored_report(name, "w1", after=old), {"RUN"})
            wait_for("the changed task", lambda: "changed" in cluster.instances_with("rollout_stalled"))
            self.assertEqual(cluster.stored_report("changed", "w1")["FAILS_ON"], "nobody")
            cluster.text("flow upgrade changed --to 1")
            wait_for("the snapshot's argument", lambda: cluster.stored_report("changed", "w1")["FAILS_ON"] == "none")

    def test_lifetime(self) -> None:
        with Cluster(NEW) as cluster:
            subprocess.run(["tar", "-xmzf", self.fixtures / "lifetime.tar.gz", "-C", cluster.dir], check=True)
            stored = json.loads((self.fixtures / "lifetime.json").read_bytes())
            cluster.add("c1", NEW)
            cluster.wait_level(feature_level(NEW))
            for line, old in stored["reads"].items():
                assert_same(line, old, cluster.json(line))
            self.assertEqual(cluster.lines("events")[: len(stored["events"])], stored["events"])
            before = cluster.report("web")
            cluster.add("w1", NEW)
            self.assertEqual(cluster.report("web", after=before)["FIRST_RUN"], before["FIRST_RUN"])

    def test_site_dirs(self) -> None:
        with private_engine() as engine, Cluster(NEW) as cluster:
            cluster.env["DOCKER_HOST"] = engine.host
            cluster.start([NEW])
            cluster.add("w1", NEW, settings={"worker.runtimes": ["compose"], "node.labels": "site=ulm"})
            cluster.wait_level(feature_level(NEW))
            deploy(cluster, "stall", self.fixtures)
            cluster.text("flow start stall --min-ready 1s --wait")
            script = "echo $VAT $(cat /menu.txt) $(stat -c %a:%u /menu.txt)"
            self.assertEqual(engine.shell(f"docker exec $(docker ps -q) sh -c '{script}'"), "7 pretzels 640:999")
            cluster.text("flow stop stall --wait")
