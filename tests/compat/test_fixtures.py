"""Tests LONGSHORE_NEW against the data of a29bf41 and the output of all releases. main.rs runs these tests."""

import gzip
import http.client
import json
import re
import subprocess
import unittest

from harness import (
    FIXTURES,
    HERE,
    RECORDING_DIR,
    RELEASES,
    USAGE_ONLY_RELEASES,
    Cluster,
    binary_from_env,
    feature_level,
    wait_for,
)
from openapi import breaking_changes
from shapes import changed_values, missing_entries, shape
from tour import Tour, load, recorded_shapes, usage

NEW = binary_from_env("NEW")
COMPOSE_APPS = ("stack", "market", "bakery", "stall")
# Packing this one needs an engine, which gives the image another digest each time.
IMAGE_APP = "pantry"
# Fields that change on restart, differ between builds, or are not persisted.
VOLATILE_FIELDS = {
    "node list": {
        *"state reason since last_seen generation version build feature_level".split(),
        *"address addresses transport rtt_ms".split(),
    },
    "flow list": {"state", "node_state", "since", "reason", "message", "ready", "away"},
    "credential list": {"sessions", "last_used", "nodes"},
    "webhook list": {"error", "failing_since", "pending"},
    "service list": {
        *"ready_count offline_count failing_count connections open failures paths bytes_sent bytes_received".split()
    },
}


def unpack(cluster, fixtures=FIXTURES):
    """Unpacks the recorded data directories, and returns the release's recorded responses."""
    # `-m` resets modification times, because workers delete old logs.
    subprocess.run(["tar", "-xmzf", fixtures / "folders.tar.gz", "-C", cluster.dir], check=True)
    responses = (fixtures / "answers.json").read_text(encoding="utf-8")
    return json.loads(responses.replace(str(RECORDING_DIR), str(cluster.dir)))


def restore(cluster: Cluster) -> None:
    """Replaces c1's unpacked data directory with the saved snapshot, and starts c1."""
    (cluster.dir / "c1").rename(cluster.dir / "lost")
    cluster.text("snapshot restore saved.snap --data c1")
    cluster.add("c1", NEW)


def assert_same(what, old, new, ignore=()):
    differences = changed_values(old, new, ignore)
    assert not differences, f"{what}: " + "\n".join(differences)


def deploy(cluster, app, fixtures=FIXTURES):
    (cluster.dir / f"{app}.tar").unlink(missing_ok=True)
    (cluster.dir / f"{app}.tar").symlink_to(fixtures / f"{app}.tar")
    old = json.loads((fixtures / f"{app}.json").read_text(encoding="utf-8"))
    assert_same(app, old, cluster.json(f"app inspect {app}.tar"))
    assert_same(app, old["sha256"], cluster.json(f"app deploy {app}.tar")["sha256"])
    return old


class Fixtures(unittest.TestCase):
    def test_data_dirs(self):
        with Cluster(NEW) as cluster:
            responses = unpack(cluster)
            cluster.add("c1", NEW)
            for line, old in responses["reads"].items():
                assert_same(line, old, cluster.json(line), VOLATILE_FIELDS.get(line, ()))
            token = (cluster.dir / "init/ci.token").read_text().strip()
            api = http.client.HTTPConnection(f"{cluster.subnet}.1", 8138)
            api.request("GET", "/v1/kv/stored/bytes", headers={"Authorization": f"Bearer {token}"})
            self.assertEqual(api.getresponse().read(), b"\xff\x00\n")
            api.close()

            long_running = {name: cluster.report(name) for name in ("web", "moved", "parts", "waits", "stopped")}
            finished = {name: cluster.report(name) for name in ("done", "failed")}
            records = [cluster.dir / "w1/cluster.json", *cluster.dir.glob("w1/tasks/*/task.json")]
            records = {file: shape(json.loads(file.read_bytes())) for file in records}
            worker = cluster.add("w1", NEW)
            cluster.text("flow start ledger --name stopped --where name=w1")
            for name, before in long_running.items():
                current = cluster.report(name, after=before)
                for variable in ("FIRST_RUN", "LONGSHORE_ARGS", "LONGSHORE_TASK"):
                    self.assertEqual(current[variable], before[variable], f"{variable} of {name}")
                self.assertIn(before["LONGSHORE_RUN_ID"], cluster.text(f"task logs {name}"))
            self.assertEqual(cluster.text("request w1 ledger other").strip(), "stored")
            cluster.wait_tasks("done", "complete")
            cluster.wait_tasks("failed", "failed")
            self.assertEqual({name: cluster.report(name) for name in finished}, finished, "a finished task ran again")
            self.assertNotRegex(worker.log.read_text(), "ERROR|damaged|corrupt")
            for file, old in records.items():
                rewritten = shape(json.loads(file.read_bytes()))
                self.assertEqual(missing_entries(old, rewritten, settled=False), [], f"a29bf41 needs these in {file}")

            credential = responses["configs"]["joined/worker.toml"]["auth"]["credential"]
            cluster.add("w9", NEW, settings={"auth.credential": credential, "auth.secret_file": "joined/worker.secret"})

    def test_snapshots(self):
        for restored_by in ("old", "new"):
            with self.subTest(restored_by), Cluster(NEW) as cluster:
                responses = unpack(cluster)
                (cluster.dir / "saved.snap").symlink_to(FIXTURES / "saved.snap")
                assert_same("snapshot verify", responses["snapshot"], cluster.json("snapshot verify saved.snap"))
                (cluster.dir / "c1").rename(cluster.dir / "lost")
                if restored_by == "old":
                    (cluster.dir / "restored").rename(cluster.dir / "c1")
                else:
                    cluster.text("snapshot restore saved.snap --data c1")
                cluster.add("c1", NEW)
                for line, old in responses["reads"].items():
                    # A restore creates a new control node, and advances the store's revision and the fencing numbers.
                    if line.startswith("kv list"):
                        assert_same(line, old["entries"], cluster.json(line)["entries"])
                    elif line == "flow list":
                        assert_same(line, old, cluster.json(line), {"tasks", "reason", "pending", "upgrade"})
                    elif line != "node list":
                        assert_same(line, old, cluster.json(line), VOLATILE_FIELDS.get(line, ()))

    def test_configuration(self):
        with Cluster(NEW) as cluster:
            for file, old in unpack(cluster)["configs"].items():
                cluster.text(f"config check -c {file}")
                assert_same(file, old, cluster.json(f"config show -c {file}"))

    def test_archives(self):
        with Cluster(NEW) as cluster:
            cluster.start([NEW], [NEW])
            cluster.wait_level(feature_level(NEW))
            archives = [file for fixtures in RELEASES.values() for file in sorted(fixtures.glob("*.tar"))]
            # Packing a Troy app needs longshore-flow, and packing a Compose app needs Compose.
            archives.remove(FIXTURES / "ticker.tar")
            archives = [file for file in archives if file.stem not in (*COMPOSE_APPS, IMAGE_APP)]
            # Most releases packed and described an app in the same way.
            distinct = {(file.read_bytes(), file.with_suffix(".json").read_bytes()): file for file in archives}
            for archive in distinct.values():
                self.assert_deploys_and_packs(cluster, archive.stem, archive.parent)
            cluster.text("flow start ledger --wait")

    def assert_deploys_and_packs(self, cluster, app, fixtures):
        old = deploy(cluster, app, fixtures)
        packed = cluster.json(f"app deploy apps/{app}")
        # A new version with `site_dir` records that a site needs its directory, which a stored one does not.
        is_same = "site_dir" not in (cluster.dir / "apps" / app / "app.toml").read_text()
        self.assertEqual(packed["sha256"] == old["sha256"], is_same, f"whether {app} packs to the same archive")

    def test_compose(self):
        with Cluster(NEW) as cluster:
            cluster.start([NEW])
            cluster.wait_level(feature_level(NEW))
            for fixtures in RELEASES.values():
                for app in (app for app in COMPOSE_APPS if (fixtures / f"{app}.tar").exists()):
                    self.assert_deploys_and_packs(cluster, app, fixtures)

    def test_troy(self):
        with Cluster(NEW) as cluster:
            cluster.start([NEW], [NEW])
            deploy(cluster, "ticker")
            cluster.text("flow start ticker --name ticker --arg word=tock --wait")
            wait_for("an event", lambda: "TOCK" in cluster.text("task logs ticker"))

    def test_usage(self):
        with Cluster(NEW) as cluster:
            current = usage(cluster)
        for release, fixtures in (RELEASES | USAGE_ONLY_RELEASES).items():
            lost = {
                command: flags - current.get(command, set()) for command, flags in load("usage.json", fixtures).items()
            }
            # The changelog of 0.10.0 gives the replacement.
            lost.pop("bench", None)
            gone = lost.keys() - current.keys()
            # Since 0.3, a drain gives each task its stop timeout, which is also 10 s unless the app overrides it.
            for command in ("drain", "node drain") if release < (0, 3, 0) else ():
                lost[command].remove("default:10s")
            self.assertEqual({name: flags for name, flags in lost.items() if flags or name in gone}, {}, fixtures.name)

    def test_openapi(self):
        current = json.loads((HERE / "../../docs/openapi.json").read_bytes())
        # 0.1.0 had no such document.
        for fixtures in list(RELEASES.values())[1:]:
            old = json.loads(gzip.decompress((fixtures / "openapi.json.gz").read_bytes()))
            # The changelog of 0.10.0 lists the removal of this field, which was about old workers.
            removed = r"POST /v1/files: .*\.warning:"
            lines = [line for line in breaking_changes(old, current) if not re.match(removed, line)]
            assert not lines, f"since {fixtures.name}:\n" + "\n".join(lines)

    def test_shapes(self):
        with Cluster(NEW) as cluster:
            cluster.start([NEW], [NEW])
            cluster.wait_level(feature_level(NEW))
            Tour(cluster, feature_level(NEW), recorded_shapes(max(RELEASES))).run()

    def test_comparison(self):
        old = shape({"a": [{"b": 1}], "c": None})
        self.assertEqual(missing_entries(old, shape({"a": [{"b": 2, "new": 1}], "c": "set"})), [])
        self.assertEqual(missing_entries(old, shape({"a": [{"b": "1"}]}), settled=False), [".a[].b:number", ".c:null"])
        self.assertEqual(missing_entries(old, shape({"a": [], "c": None}), settled=False), [])
        self.assertEqual(missing_entries(old, shape({"a": [], "c": None})), [".a[].b:number", ".a[]:object"])
        self.assertEqual(changed_values({"a": [1], "b": 2}, {"a": [3], "b": 2, "new": 1}), [".a.0: 1 is now 3"])

    def test_openapi_comparison(self):
        def document(fields, required=(), scope="operate"):
            body = {"content": {"json": {"schema": {"$ref": "#/body"}}}}
            operation = {"tags": [], "security": [{"token": [scope]}], "requestBody": body, "responses": {"200": body}}
            schema = {"type": "object", "properties": fields, "required": required}
            return {"paths": {"/p": {"put": operation}}, "body": schema}

        def assert_breaks(new, *lines):
            self.assertEqual(breaking_changes(document({"a": text}, ["a"]), new), [f"PUT /p: {line}" for line in lines])

        text = {"type": "string", "enum": ["x"]}
        optional = {"type": "object", "properties": {"c": text}, "required": ["c"]}
        assert_breaks(document({"a": text | {"enum": ["x", "y"]}, "b": optional}, ["a"], "read"))
        assert_breaks(document({"a": text, "b": text}, ["a", "b"]), "requires request.b")
        assert_breaks(document({"a": text}), "lacks response 200 json.a!")
        assert_breaks(document({"a": text}, ["a"], "admin"), "lacks scope=operate")
        assert_breaks(document({"a": {"type": "string"}}, ["a"]), "lacks request.a=x", "lacks response 200 json.a=x")
        assert_breaks({"paths": {}}, "was removed")
