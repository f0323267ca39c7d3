"""Tests LONGSHORE_NEW against the data of release 0.2.0. main.rs runs these tests."""

import base64
import hmac
import json
import unittest
from urllib.parse import urlsplit

from harness import RELEASES, Cluster, receive, wait_for
from test_fixtures import NEW, VOLATILE_FIELDS, assert_same, restore, unpack


def assert_webhook_delivers(responses):
    url = urlsplit(responses["webhook"]["url"])
    path, headers, body = receive(url)
    assert_same("path", f"{url.path}?{url.query}", path)
    key = base64.b64decode(responses["webhook"]["key"].removeprefix("whsec_"))
    signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
    signature = base64.b64encode(hmac.digest(key, signed, "sha256")).decode()
    assert_same("signature", f"v1,{signature}", headers["webhook-signature"])
    assert_same("pending events", responses["streams"]["events --kind app"], json.loads(body)["events"])


class Fixtures(unittest.TestCase):
    def test_data_dirs(self):
        with Cluster(NEW) as cluster:
            responses = unpack(cluster, RELEASES[0, 2, 0])
            cluster.add("c1", NEW)
            for line, old in responses["reads"].items():
                assert_same(line, old, cluster.json(line), VOLATILE_FIELDS.get(line, ()))
            for line, old in responses["streams"].items():
                assert_same(line, old, cluster.lines(line))
            assert_webhook_delivers(responses)

            def is_encrypted():
                cluster.text("snapshot save sealed.snap")
                return responses["webhook"]["url"].encode() not in (cluster.dir / "sealed.snap").read_bytes()

            wait_for("the webhook, which 0.2.0 stored in plain text, to be encrypted", is_encrypted)

            before = {name: cluster.report(name, app="pinned") for name in ("db", "parts")}
            cluster.add("w1", NEW)
            for name, old in before.items():
                current = cluster.report(name, app="pinned", after=old)
                for variable in ("FIRST_RUN", "LONGSHORE_ARGS", "LONGSHORE_TASK"):
                    self.assertEqual(current[variable], old[variable], f"{variable} of {name}")
            self.assertEqual(cluster.json("flow rollback parts")["version"], 1)

    def test_snapshot(self):
        with Cluster(NEW) as cluster:
            responses = unpack(cluster, RELEASES[0, 2, 0])
            restore(cluster)
            for line, old in responses["streams"].items():
                # A restore adds a gap to each partition.
                assert_same(line, old, [each for each in cluster.lines(line) if "gap" not in each])
            self.assertEqual([each["name"] for each in cluster.json("webhook list")], ["ops"])
