"""Tests clusters that mix the binaries in LONGSHORE_OLD and LONGSHORE_NEW. run-mixed runs these tests."""

import contextlib
import filecmp
import http.client
import itertools
import signal
import threading
import time
import unittest
from pathlib import Path

import engine
import network
from harness import FLOOR_LEVEL, TIMEOUT, Cluster, binary_from_env, feature_level, release, wait_for
from tour import Tour, recorded_shapes

OLD, NEW = binary_from_env("OLD"), binary_from_env("NEW")
OLD_LEVEL, NEW_LEVEL = feature_level(OLD), feature_level(NEW)
DEPLOYMENTS_LEVEL, COMPOSE_LEVEL = 9, 10
SHAPES = recorded_shapes(release(OLD))
PLACEMENTS = {"agent": "all", "solo": "one", "parts": "partitions:4"}
SERVICE_LABEL = "label=com.docker.compose.service"
SOCKET_STACK = """services:
  till: {image: "box:1", init: true, command: sleep 900, volumes: ["${LONGSHORE_SOCKET}:/app.sock"]}
"""
STACK = """services:
  db: {image: "box:1", init: true, restart: always, command: "sh -c 'echo >>/db/rows; sleep 900'", volumes: [rows:/db]}
  web: {image: "box:1", init: true, restart: always, command: sleep 900, volumes: ["./page:/page:ro"]}
volumes:
  rows:
"""

needs_floor = unittest.skipIf(OLD_LEVEL < FLOOR_LEVEL, "the old release can only be upgraded")


class Writer:
    """Writes keys through each control node in turn. On exit, asserts that every node has all acknowledged keys."""

    def __init__(self, cluster):
        self.cluster, self.acknowledged, self.done = cluster, {}, threading.Event()
        self.controls = [name for name in cluster.nodes if name.startswith("c")]
        self.thread = threading.Thread(target=self.write)
        self.interval = 0.05

    def __enter__(self):
        self.thread.start()
        return self

    def write(self):
        for number, node in enumerate(itertools.cycle(self.controls)):
            if self.done.wait(self.interval):
                return
            with contextlib.suppress(AssertionError, OSError, http.client.HTTPException):
                reply = self.cluster.api(f"PUT /v1/kv/load/{number}", node, at=node)
                self.acknowledged[f"load/{number}"] = (node, reply["revision"])

    @contextlib.contextmanager
    def slowly(self):
        """Saves CPU time while no control node restarts."""
        usual, self.interval = self.interval, 1
        yield
        self.interval = usual
        self.wait_progress()

    def wait_progress(self):
        start = len(self.acknowledged)
        wait_for(
            "writes through every control node",
            lambda: {node for node, _ in list(self.acknowledged.values())[start:]} == set(self.controls),
        )

    def __exit__(self, failure, *_):
        self.done.set()
        self.thread.join()
        for node in () if failure else self.controls:
            wait_for(f"every acknowledged key on {node}", lambda node=node: self.has_all(node))

    def has_all(self, node):
        entries, more = [], True
        while more:
            after = entries[-1]["key"] if entries else "load/"
            page = self.cluster.json(f"kv list load/ --local --after {after}", at=node)
            entries, more = entries + page["entries"], page["more"]
        lost = self.acknowledged.items() - {(each["key"], (each["value"], each["revision"])) for each in entries}
        assert self.acknowledged and not lost, lost
        return True


def is_running(pid, binary):
    # Only `node upgrade` runs a copy, which must be read.
    if Path(f"/proc/{pid}/exe").samefile(binary):
        return True
    # `filecmp.cmp` caches by path, and a process keeps its pid when it executes another binary.
    filecmp.clear_cache()
    return filecmp.cmp(f"/proc/{pid}/exe", binary, shallow=False)


def wait_all_running(cluster, binary):
    for node in cluster.nodes.values():
        wait_for(f"{node.name} to run {binary}", lambda node=node: is_running(node.process.pid, binary))
        node.wait_up()


def level(cluster, at="c1"):
    return cluster.json("cluster level", cli=NEW, at=at)["level"]


def wait_new_level(cluster):
    wait_for(f"feature level {NEW_LEVEL}", lambda: level(cluster) == NEW_LEVEL)


def elect(cluster, binary):
    """Kills and restarts leaders until the leader runs `binary`."""
    for _ in range(30):
        status = cluster.wait_voters(3)
        leader = next(cluster.nodes[each["name"]] for each in status["members"] if each["id"] == status["leader"])
        if leader.binary == binary:
            return
        # A node that never restarts can lose every election to the other two.
        next(node for name, node in cluster.nodes.items() if name[0] == "c" and node.binary == binary).restart()
        cluster.wait_voters(3)
        leader.stop(signal.SIGKILL)
        other = "c2" if leader.name == "c1" else "c1"
        wait_for("another leader", lambda other=other: cluster.json("kv put elected yes", at=other))
        leader.restart()
    raise AssertionError(f"no node with {binary} was elected")


def start_tasks(cluster, prefix=""):
    cluster.deploy(f"for {prefix}")
    for name, on in PLACEMENTS.items():
        cluster.text(f"flow start ledger --name {prefix}{name} --on {on} --where name=w1 --wait")
    return {prefix + name: cluster.report(prefix + name) for name in PLACEMENTS}


def assert_undisturbed(cluster, tasks):
    for name, before in tasks.items():
        cluster.wait_tasks(name, "running")
        assert cluster.report(name) == before and Path("/proc", before["PID"]).exists(), f"{name} was restarted"


def assert_controllable(cluster, tasks):
    """Asserts that the worker can pause, resume and restart these tasks, and that their logs and data survive."""
    for name, before in tasks.items():
        process = Path("/proc", before["PID"])
        cluster.text(f"flow pause {name} --wait")
        wait_for(f"{name} to be paused", lambda process=process: ") T " in (process / "stat").read_text())
        cluster.text(f"flow resume {name} --wait")
        assert before["LONGSHORE_RUN_ID"] in cluster.text(f"task logs {name}")
        cluster.text(f"task restart {before['LONGSHORE_TASK']}")
        assert cluster.report(name, after=before)["FIRST_RUN"] == before["FIRST_RUN"], f"{name} lost its data"
        assert not process.exists(), f"{name} is running twice"


class Interfaces(unittest.TestCase):
    def tour(self, cli, control, worker):
        with Cluster(cli) as cluster:
            cluster.start([control], [worker])
            Tour(cluster, OLD_LEVEL, SHAPES).run()

    @needs_floor
    def test_old_worker_with_new_control_node(self):
        self.tour(NEW, NEW, OLD)

    @needs_floor
    def test_old_worker_runs_its_queue(self) -> None:
        with Cluster(NEW) as cluster:
            cluster.start([NEW], [OLD])
            wait_new_level(cluster)
            cluster.nodes["w1"].stop()
            runs = cluster.dir / "runs"
            (cluster.dir / "fix.sh").write_text(f"echo ran >> {runs}; echo fixed")
            cluster.text("file send --queue fix.sh w1")
            entry = cluster.text(f"exec --queue w1 -- sh {cluster.dir}/inbox/fix.sh").strip()
            cluster.nodes["c1"].restart()
            for _ in range(2):
                cluster.nodes["w1"].restart()
                self.assertEqual(cluster.text(f"queue show {entry} --wait").strip(), "w1 | fixed")
            self.assertEqual(runs.read_text(), "ran\n")

    @needs_floor
    def test_new_worker_with_old_control_node(self):
        self.tour(OLD, OLD, NEW)

    @needs_floor
    def test_old_cli_with_new_nodes(self):
        with Cluster(OLD) as cluster:
            cluster.start([NEW], [NEW])
            wait_new_level(cluster)
            Tour(cluster, OLD_LEVEL, SHAPES).run()

    @needs_floor
    def test_new_cli_with_old_nodes(self):
        self.tour(NEW, OLD, OLD)

    def test_rotation_with_workers_of_both_releases(self):
        for control in (OLD, NEW):
            with self.subTest(control), Cluster(control) as cluster:
                cluster.start([control], [OLD, NEW])
                cluster.text("credential rotate worker")
                wait_for("the rotation", lambda: cluster.run("credential rotate worker --finish").returncode == 0)
                # Each worker must authenticate with the secret that the other release stored.
                cluster.nodes["w1"].restart(NEW)
                cluster.nodes["w2"].restart(OLD)


class Upgrades(unittest.TestCase):
    @needs_floor
    def test_mixed_control_nodes_under_writes(self):
        with Cluster(NEW) as cluster:
            cluster.start([OLD, OLD, NEW], [OLD, NEW])
            tasks = start_tasks(cluster)
            with Writer(cluster) as writer:
                for name, leader in itertools.product(("c3", "c2"), (NEW, OLD)):
                    cluster.nodes[name].restart(NEW)
                    elect(cluster, leader)
                    writer.wait_progress()
                    self.assertEqual(level(cluster, at="c3"), OLD_LEVEL)
                    self.use_every_control_node(cluster, f"{name}-{'new' if leader == NEW else 'old'}")
                cluster.nodes["c1"].restart(NEW)
                wait_new_level(cluster)
                writer.wait_progress()
            assert_undisturbed(cluster, tasks)

    def use_every_control_node(self, cluster, instance):
        for worker in ("w1", "w2"):
            cluster.nodes[worker].wait_up()
        cluster.deploy(instance)
        cluster.text(f"flow start ledger --name {instance} --wait", at="c3")
        for node in ("c1", "c2", "c3"):
            self.assertEqual(cluster.text("exec --all -- echo reached", at=node).count("reached"), 2)
            cluster.text(f"file send {node}.toml --all --to {cluster.dir}/inbox/{instance}-{node} --batch 1", at=node)
        cluster.text(f"flow stop {instance} --wait", at="c2")

    def upgrade(self, cli, controls):
        with Cluster(cli) as cluster:
            cluster.start([OLD] * controls, [OLD])
            tasks, guards = start_tasks(cluster), cluster.guards()
            with Writer(cluster) as writer:
                cluster.text(f"node upgrade '{NEW}'")
                wait_all_running(cluster, NEW)
                wait_new_level(cluster)
                writer.wait_progress()
            # On every start, the installed old binary executes the upgraded one.
            for name in ("c1", "w1"):
                cluster.nodes[name].restart(signum=signal.SIGKILL)
            wait_all_running(cluster, NEW)
            assert_undisturbed(cluster, tasks)
            self.assertEqual([is_running(guard, OLD) for guard in guards], [True] * len(tasks))
            assert_controllable(cluster, tasks)

    @needs_floor
    def test_node_upgrade_with_the_new_cli(self):
        self.upgrade(NEW, controls=3)

    @needs_floor
    def test_node_upgrade_with_the_old_cli(self):
        self.upgrade(OLD, controls=1)

    def test_a_worker_that_was_off_keeps_its_tasks_and_is_upgraded_from_the_queue(self):
        with Cluster(OLD) as cluster:
            cluster.start([OLD], [OLD])
            cluster.deploy("first")
            cluster.text("flow start ledger --wait")
            before = cluster.report("ledger")
            worker = cluster.nodes["w1"]
            worker.stop(signal.SIGKILL)
            cluster.cli = NEW
            cluster.nodes["c1"].restart(NEW)
            wait_new_level(cluster)
            wait_for("w1 to be offline", lambda: cluster.api("GET /v1/nodes/w1")["state"] == "not_connected")
            command = cluster.text("exec --queue w1 -- echo fixed").strip()
            upgrade = cluster.text(f"node upgrade '{NEW}' --queue").strip()
            self.assertIn("Its upgrade is queued", cluster.run("status").stdout)
            cluster.nodes["c1"].restart()

            worker.start()
            cluster.text(f"queue show {upgrade} --wait")
            wait_all_running(cluster, NEW)
            self.assertEqual(cluster.text(f"queue show {command} --wait").strip(), "w1 | fixed")
            assert_undisturbed(cluster, {"ledger": before})
            assert_controllable(cluster, {"ledger": before})

    def upgrade_and_downgrade(self, cluster, switch_to):
        tasks = start_tasks(cluster)
        cluster.text("cluster level --hold")
        with Writer(cluster) as writer:
            switch_to(NEW)
            wait_all_running(cluster, NEW)
            assert_undisturbed(cluster, tasks)
            # Make the new release write as many record types as possible. The tour drains w1, so tasks get new guards.
            with writer.slowly():
                Tour(cluster, OLD_LEVEL, SHAPES).run()
            del cluster.nodes["w6"], cluster.nodes["w7"]
            for name, before in tasks.items():
                tasks[name] = cluster.report(name, after=before)
                self.assertEqual(tasks[name]["FIRST_RUN"], before["FIRST_RUN"])
            tasks |= start_tasks(cluster, "new-")
            self.assertEqual(level(cluster), OLD_LEVEL)
            cluster.text("snapshot save held.snap", cli=OLD)
            switch_to(OLD)
            wait_all_running(cluster, OLD)
            writer.wait_progress()
        assert_undisturbed(cluster, tasks)
        assert_controllable(cluster, tasks)

    @needs_floor
    def test_downgrade_with_node_upgrade(self):
        def upgrade(binary):
            # The old release recovers from a snapshot in this test, and from the log in the next one.
            if binary == OLD:
                cluster.compact()
            cluster.text(f"node upgrade '{binary}'")

        with Cluster(NEW) as cluster:
            cluster.start([OLD], [OLD])
            self.upgrade_and_downgrade(cluster, upgrade)

    @needs_floor
    def test_downgrade_by_package_until_the_hold_is_released(self):
        def install(binary):
            for node in cluster.nodes.values():
                node.restart(binary)

        with Cluster(NEW) as cluster:
            cluster.start([OLD] * 3, [OLD])
            self.upgrade_and_downgrade(cluster, install)
            install(NEW)
            cluster.text("cluster level --release")
            wait_new_level(cluster)
            control = cluster.nodes["c1"]
            control.stop()
            control.binary = OLD
            control.start()
            if NEW_LEVEL > OLD_LEVEL:
                self.assertNotEqual(control.process.wait(TIMEOUT), 0, "the old binary must reject the new level")
            else:
                control.wait_up()
            control.restart(NEW)
            cluster.wait_voters(3)

    @unittest.skipUnless(engine.IS_AVAILABLE, "needs Docker")
    @needs_floor
    def test_new_form_of_images_restarts_nothing_and_loads_on_an_old_worker(self):
        with engine.private_engine() as site, engine.private_engine() as packer, Cluster(NEW) as cluster:

            def deploy(page, cli):
                (stack / "page").write_text(page)
                cluster.env["DOCKER_HOST"] = packer.host
                cluster.text("app deploy stack --upgrade --min-ready 1s", cli=cli)
                cluster.env["DOCKER_HOST"] = site.host

            cluster.env |= {"DOCKER_HOST": site.host, "DOCKER_BUILDKIT": "0"}
            cluster.start([OLD])
            cluster.add("w1", NEW, settings={"worker.runtimes": ["compose"]})
            cluster.wait_level(OLD_LEVEL)
            stack = cluster.dir / "stack"
            stack.mkdir()
            (stack / "Dockerfile").write_text('FROM box:1\nCOPY page /\nCMD ["sleep", "900"]\n')
            services = "services:\n  a: {build: ., init: true}\n"
            (stack / "compose.yaml").write_text(services)
            # Two builds share their layers only if the cache has them.
            deploy("1", OLD)
            (stack / "compose.yaml").write_text(services + "  b: {build: ., init: true}\n")
            deploy("1", OLD)
            cluster.text("flow start stack --wait")
            before = site.shell("docker ps -q")
            deploy("1", NEW)
            self.assertEqual(site.shell("docker ps -q"), before)
            cluster.nodes["w1"].restart(OLD)
            cluster.wait_tasks("stack", "running")
            deploy("2", NEW)
            self.assertEqual(site.shell("for id in $(docker ps -q); do docker exec $id cat /page; done"), "22")
            cluster.text("flow stop stack --wait")

    @unittest.skipUnless(
        OLD_LEVEL >= COMPOSE_LEVEL and engine.IS_AVAILABLE, "needs Compose in both releases, and Docker"
    )
    def test_a_mounted_app_socket_outlasts_an_upgrade(self):
        def has_current_socket():
            # From 0.9.0 on, the container has a socket of its launcher, which lies beside the worker's.
            sockets = (path for path in cluster.dir.glob("w1/s/*/*") if path.is_socket())
            mounted = docker.shell("docker exec $(docker ps -q) stat -c %i /app.sock || true")
            return mounted.strip() in [str(socket.stat().st_ino) for socket in sockets]

        with engine.private_engine() as docker, Cluster(OLD) as cluster:
            cluster.env["DOCKER_HOST"] = docker.host
            cluster.start([OLD])
            cluster.add("w1", OLD, settings={"worker.runtimes": ["exec", "compose"]})
            cluster.wait_level(OLD_LEVEL)
            (cluster.dir / "stack").mkdir()
            (cluster.dir / "stack/compose.yaml").write_text(SOCKET_STACK)
            cluster.text("app deploy stack")
            cluster.text("flow start stack --wait")
            self.assertTrue(has_current_socket())
            for node in cluster.nodes.values():
                node.restart(NEW)
            cluster.wait_tasks("stack", "running")
            wait_for("the container to have the new socket", has_current_socket)

    @unittest.skipUnless(engine.IS_AVAILABLE, "needs Docker")
    @needs_floor
    def test_downgrade_and_upgrade_keep_a_compose_project_running(self):
        def install(binary):
            before = process("db"), process("web")
            for node in cluster.nodes.values():
                node.restart(binary)
            cluster.wait_tasks("stack", "running")
            self.assertEqual((process("db"), process("web")), before)

        def change(version):
            (stack / "page").write_text(str(version))
            cluster.text("app deploy stack --upgrade" if version > 1 else "app deploy stack")

        def process(service):
            found = f"docker ps -q --filter {SERVICE_LABEL}={service}"
            return docker.shell(f"docker inspect -f '{{{{.State.StartedAt}}}}' $({found})")

        with engine.private_engine() as docker, Cluster(NEW) as cluster:
            cluster.env["DOCKER_HOST"] = docker.host
            cluster.start([OLD])
            cluster.add("w1", OLD, settings={"worker.runtimes": ["exec", "compose"]})
            cluster.wait_level(OLD_LEVEL)
            cluster.text("cluster level --hold")
            stack = cluster.dir / "stack"
            stack.mkdir()
            (stack / "compose.yaml").write_text(STACK)
            change(1)
            cluster.text("flow start stack --wait")
            install(NEW)
            change(2)
            db = process("db")
            change(3)
            self.assertEqual(process("db"), db)
            install(OLD)
            change(4)
            rows = docker.shell(f"docker exec $(docker ps -q --filter {SERVICE_LABEL}=db) wc -l /db/rows")
            self.assertEqual(rows, "1 /db/rows")
            cluster.text("flow stop stack --wait")
            self.assertEqual(docker.shell("docker ps -aq"), "")

    @unittest.skipUnless(release(OLD) >= (0, 8, 0) and engine.IS_AVAILABLE, "needs release 0.8.0, and Docker")
    def test_an_adoption_that_an_old_worker_has_begun_carries_on(self):
        with engine.private_engine() as docker, Cluster(OLD) as cluster:
            cluster.env["DOCKER_HOST"] = docker.host
            cluster.start([OLD])
            cluster.add("w1", OLD, settings={"worker.runtimes": ["compose"]})
            cluster.wait_level(OLD_LEVEL)
            # Release 0.8.0 does not refuse the added `shm_size`.
            service = "{image: 'box:1', init: true, command: sleep 900, volumes: [/db], shm_size: 96m}"
            stack = cluster.dir / "stack"
            stack.mkdir()
            (stack / "compose.yaml").write_text(f"services:\n  db: {service}\n")
            (stack / "app.toml").write_text("runtime = 'compose'\nflows.main.adopt = 'shop'\n")
            labels = "--label com.docker.compose.project=shop --label com.docker.compose.oneoff=False"
            docker.shell(f"docker network create {labels} --label com.docker.compose.network=default shop_default")
            labels += " --label com.docker.compose.service=db"
            run = f"docker run -d --init --name old --network shop_default -v /db {labels}"
            if release(OLD) > (0, 8, 0):
                run += " --shm-size 96m"
            docker.shell(f"{run} box:1 sleep 900 && docker exec old touch /db/sale")
            cluster.text("app deploy stack")
            cluster.text("flow start stack --min-ready 20s")
            wait_for("the trial", lambda: "min_ready" in cluster.text("task list"))
            for node in cluster.nodes.values():
                node.restart(NEW)
            cluster.wait_tasks("stack", "running")
            wait_for("the old container to be removed", lambda: len(docker.shell("docker ps -aq").split()) == 1)
            self.assertEqual(docker.shell("docker exec $(docker ps -aq) ls /db"), "sale")
            cluster.text("flow stop stack --wait")


class Networks(unittest.TestCase):
    def upgrade(self, cluster: Cluster) -> None:
        workers = [name for name in cluster.nodes if name.startswith("w")]
        # The second round starts from what the new release has stored.
        for _ in range(2):
            for node in cluster.nodes.values():
                node.restart(NEW)
            wait_for("a write", lambda: cluster.api("PUT /v1/kv/restarted", "yes"))
            wait_for("every worker", lambda: cluster.text("exec --all -- echo up").count("| up") == len(workers))

    def wait_unencrypted(self, cluster: Cluster, workers: int, control_nodes: int) -> None:
        def counted() -> bool:
            status = cluster.json("status")
            self.assertEqual((status["workers"], status["control_nodes"]), ({"ready": workers}, {"connected": 3}))
            self.assertEqual(status["unencrypted_workers"], workers)
            self.assertEqual(status["unencrypted_control_nodes"], control_nodes)
            return True

        wait_for("status to count the unencrypted sessions", counted)

    @needs_floor
    def test_upgrade_on_plaintext_naptr_records(self) -> None:
        with network.on_plaintext_records(NEW, OLD) as cluster:
            self.upgrade(cluster)
            wait_for("a tunnel", lambda: "tunnel" in {node.get("transport") for node in cluster.api("GET /v1/nodes")})
            self.wait_unencrypted(cluster, workers=4, control_nodes=3)

    @unittest.skipUnless(network.HAPROXY, "needs HAProxy")
    @needs_floor
    def test_upgrade_behind_a_balancer_that_terminates_tls(self) -> None:
        with network.behind_balancer(NEW, OLD) as cluster:
            self.upgrade(cluster)
            self.wait_unencrypted(cluster, workers=2, control_nodes=0)


def closed_window():
    return f"--window '0 {(time.gmtime().tm_hour + 12) % 24} * * *' --window-length 1h"


def running(cluster, variable="LONGSHORE_VERSION"):
    """Returns an environment variable of each running task of apps/ledger, sorted by worker. Needs no control node."""
    values = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "cwd").readlink().is_relative_to(cluster.dir):
                env = dict(entry.partition("=")[::2] for entry in (process / "environ").read_text().split("\0"))
                if "LONGSHORE_RUN_ID" in env and variable in env:
                    values[env["LONGSHORE_NODE"]] = env[variable]
    return [values[node] for node in sorted(values)]


class Changes(unittest.TestCase):
    @unittest.skipIf(OLD_LEVEL < DEPLOYMENTS_LEVEL, "the old release has no canaries or windows")
    def test_held_staged_and_failed_rollouts_survive_an_upgrade(self) -> None:
        with Cluster(OLD) as cluster:
            cluster.start([OLD], [OLD, OLD])
            cluster.wait_level(OLD_LEVEL)
            cluster.deploy("first")
            states = {"held": "held", "staged": "running", "failed": "failed"}
            for name in states:
                cluster.text(f"flow start ledger --name {name} --batch 1 --wait")
            script = cluster.dir / "apps/ledger/run.sh"
            crash_once = "if [ $LONGSHORE_INSTANCE = failed ] && mkdir $LONGSHORE_DATA/once; then exit 1; fi\n"
            script.write_text(script.read_text().replace("report=", crash_once + "report=", 1))
            cluster.deploy("second")
            cluster.text("flow upgrade held --canary name=w1")
            cluster.text(f"flow update staged --app-version 2 {closed_window()}")
            cluster.text("flow upgrade failed --detach")
            cluster.wait_rollout("failed", "failed")

            def processes():
                for name in states:
                    cluster.wait_tasks(name, "running", "running")
                return {(name, node): cluster.report(name, node) for name in states for node in ("w1", "w2")}

            before = processes()
            cluster.nodes["c1"].restart(NEW)
            wait_new_level(cluster)
            cluster.nodes["w1"].restart(NEW, signal.SIGKILL)
            if OLD_LEVEL < FLOOR_LEVEL:
                cluster.nodes["w2"].restart(NEW)
            wait_for(
                "the canary's verdict",
                lambda: {task["verdict"] for task in cluster.json("flow show held", cli=NEW)["tasks"]} == {"healthy"},
            )
            self.assertEqual(processes(), before)
            self.assertEqual({name: cluster.json(f"flow show {name}")["upgrade"]["state"] for name in states}, states)

            for command in ("promote held", "upgrade staged --now", "rollback failed"):
                cluster.text(f"flow {command}")
            versions = [report["LONGSHORE_VERSION"] for report in processes().values()]
            self.assertEqual(versions, ["2", "2", "2", "2", "1", "1"])

    @needs_floor
    def test_old_workers_take_part_in_rollouts(self):
        with Cluster(NEW) as cluster:
            cluster.start([NEW], [OLD, NEW])
            wait_new_level(cluster)
            cluster.deploy("first")
            cluster.text("flow start ledger --batch 100% --auto-rollback --wait")

            cluster.deploy("second")
            cluster.text("flow upgrade ledger --canary name=w1")
            self.assertEqual(cluster.json("flow show ledger")["upgrade"]["state"], "held")
            self.assertEqual(running(cluster), ["2", "1"])
            cluster.text("flow promote ledger")
            self.assertEqual(running(cluster), ["2", "2"])

            cluster.deploy("third")
            cluster.text(f"flow update ledger --app-version 3 {closed_window()}")
            self.assertEqual([task["change"]["phase"] for task in cluster.json("task list")], ["staged"] * 2)
            self.assertEqual(running(cluster), ["2", "2"])
            cluster.text("flow rollback ledger")
            self.assertEqual(running(cluster), ["2", "2"])

    @needs_floor
    def test_old_workers_get_new_secret_values(self):
        with Cluster(NEW) as cluster:
            cluster.start([NEW], [OLD, OLD])
            wait_new_level(cluster)
            manifest = cluster.dir / "apps/ledger/app.toml"
            flow = '[flows.main]\nsecrets = ["db"]\nenv.DB = "{{ secrets.db }}"\n'
            manifest.write_text(manifest.read_text().replace("[flows.main]\n", flow))
            cluster.text("secret put ledger/db", stdin="old")
            cluster.deploy("first")
            cluster.text("flow start ledger --batch 100% --wait")
            cluster.deploy("second")
            cluster.text("flow upgrade ledger --canary name=w1")

            cluster.text("secret put ledger/db --wait", stdin="new")
            self.assertEqual(running(cluster) + running(cluster, "DB"), ["2", "1", "new", "new"])
            cluster.text("flow rollback ledger")
            self.assertEqual(running(cluster) + running(cluster, "DB"), ["1", "1", "new", "new"])

    @needs_floor
    def test_an_old_worker_is_replaced_by_another_and_stops_its_tasks_when_it_returns(self) -> None:
        with Cluster(NEW) as cluster:
            cluster.start([NEW], [OLD])
            wait_new_level(cluster)
            cluster.deploy("first")
            cluster.text("flow start ledger --wait")
            old = cluster.nodes["w1"]
            old.stop(signal.SIGKILL)
            join = wait_for("the token", lambda: cluster.text("token create spare --scope join --replaces w1"))
            joined = cluster.json(f"{join.removeprefix('longshore')} --dir spare", cli=OLD, at=None)
            auth = {"auth.credential": joined["credential"], "auth.secret_file": "spare/worker.secret"}
            cluster.launch("w2", OLD, settings={"node.name": joined["name"], **auth})
            wait_for("the replacement", lambda: cluster.json("node show w1")["state"] == "standby")

            self.assertEqual(running(cluster), ["1"])
            old.start()
            wait_for("the old task to stop", lambda: not running(cluster))
            wait_for("the explanation", lambda: "this machine was replaced" in old.log.read_text())

    def test_a_downgraded_worker_does_not_start_a_staged_version(self):
        with Cluster(NEW) as cluster:
            cluster.start([NEW], [NEW])
            wait_new_level(cluster)
            cluster.deploy("first")
            cluster.text(f"flow start ledger {closed_window()} --wait")
            cluster.deploy("second")
            cluster.text("flow upgrade ledger")
            self.assertEqual(cluster.json("task list")[0]["change"]["phase"], "staged")

            # After a reboot without a control node, the old release has only what the new one stored.
            control, worker = cluster.nodes["c1"], cluster.nodes["w1"]
            cluster.kill_all()
            wait_for("the task to exit", lambda: not running(cluster))
            worker.binary = OLD
            worker.start()
            self.assertEqual(wait_for("the task to start", lambda: running(cluster)), ["1"])

            control.start()
            control.wait_up()
            worker.wait_up()
            self.assertEqual(running(cluster), ["1"])
            if OLD_LEVEL < FLOOR_LEVEL:
                worker.restart(NEW)
            cluster.text("flow upgrade ledger --now --detach")
            cluster.wait_rollout("ledger", "complete")
            self.assertEqual(running(cluster), ["2"])
