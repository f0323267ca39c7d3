"""Tests LONGSHORE_NEW against the data of release 0.6.0, which extends that of 0.5.0. main.rs runs these tests."""

import json
from functools import partial

import test_fixtures_0_5
from harness import RELEASES, Cluster, call, exclusive, wait_for
from shapes import shape
from test_fixtures import NEW, unpack
from test_fixtures_0_3 import has_fields, remove_webhook


class Fixtures(test_fixtures_0_5.Fixtures):
    fixtures = RELEASES[0, 6, 0]
    # The verdict is `lost` until the worker reports.
    unreported_fields = test_fixtures_0_5.Fixtures.unreported_fields | {"verdict"}

    def add_w9(self, cluster: Cluster, token: str) -> None:
        super().add_w9(cluster, token)
        self.assertNotIn("edge", cluster.json("node show w9")["labels"], "strict mode ignores configured labels")
        cluster.text("node label w9 edge")

    def test_strict(self) -> None:
        with Cluster(NEW) as cluster:
            responses = unpack(cluster, self.fixtures)
            records = {file: shape(json.loads(file.read_bytes())) for file in cluster.dir.glob("w6/tasks/*/task.json")}
            old = cluster.stored_report("kiosk", "w6")
            with exclusive(responses["webhook"]["url"]):
                # Without a control node, the worker needs the stored name, which is not the configured one.
                worker = cluster.launch("w6", NEW, settings=responses["settings"]["w6"])
                report = cluster.stored_report("kiosk", "w6", after=old)
                self.assertEqual(report["NODE"], "w6")
                cluster.add("c1", NEW)
                remove_webhook(cluster)
            test_fixtures_0_5.assert_stored_state(cluster, responses["strict"] | {"queue": []})
            cluster.text("node admit new-w10 --name w10")
            cluster.add("w10", NEW, settings=responses["settings"]["w10"])
            worker.wait_up()

            for request, status in (
                ("PUT /v1/kv/sites/rom/open", 200),
                ("PUT /v1/kv/sites/ulm/open", 403),
                ("POST /v1/topics/tips/records", 200),
                ("POST /v1/topics/news/records", 403),
            ):
                with call(report["SOCKET"], request, b"again") as response:
                    self.assertEqual(response.status, status, request)
            cluster.text("flow run backup --wait")
            self.assertIn(report["RUN"], cluster.text("task logs backup"))
            for file, fields in records.items():
                wait_for(f"the fields that 0.6.0 reads in {file}", partial(has_fields, file, fields))
            self.assertNotRegex(worker.log.read_text(), "ERROR|damaged|corrupt")

            cluster.text("token revoke boss --cascade")
            self.assertFalse({"deputy", "clerk"} & {token["name"] for token in cluster.json("token list")})
