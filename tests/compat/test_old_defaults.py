"""Upgrades clusters that rely on defaults of 0.9.0 which have since changed. run-mixed runs these tests."""

import json
import signal
import subprocess
import time
import unittest
from pathlib import Path

import engine
from harness import Cluster, binary_from_env, call, feature_level, release, wait_for

OLD, NEW = binary_from_env("OLD"), binary_from_env("NEW")
START = "--min-ready 1s --wait"
# Longer than a heartbeat, a pass of the leader and a first restart delay together.
QUIET_SECONDS = 12
SLEEP = "exec sleep 3600"
WRITE_SALE = 'echo sale >>"$LONGSHORE_DATA/sales"'
PASSWORD = "k3Xq9vUlm7Tz2Lw8"


def write_app(cluster, name, files):
    for path, text in files.items():
        file = cluster.dir / name / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)


def deploy_script(cluster, name, script, settings=""):
    """Deploys an app that appends its worker, pid and socket to the file NAME.runs, outside its data directory."""
    note = f"echo $LONGSHORE_NODE $$ $LONGSHORE_SOCKET >>{cluster.dir}/inbox/{name}.runs"
    manifest = f'[flows.main]\nentry = ["/bin/sh", "-e", "run.sh"]\n{settings}\n'
    write_app(cluster, name, {"app.toml": manifest, "run.sh": f"{note}\n{script}\n"})
    cluster.text(f"app deploy {name}")


def runs(cluster):
    """Returns the worker and pid of every run so far, and whether it is alive, by app."""

    def parse(line):
        node, pid, _ = line.split()
        # Another process may have the pid by now.
        return node, pid, Path("/proc", pid, "cwd").resolve().is_relative_to(cluster.dir)

    return {file.stem: list(map(parse, file.read_text().splitlines())) for file in cluster.dir.glob("inbox/*.runs")}


def placement(cluster, *but):
    tasks = (task for task in cluster.api("GET /v1/tasks") if task["instance"] not in but)
    return {task["task"]: (task["node_name"], task["state"]) for task in tasks}


def upgrade(cluster, observe):
    """Upgrades the control node and then the workers, and asserts after each step that `observe` sees no change."""
    before = observe()

    def is_unchanged():
        now = observe()
        assert now == before, f"{before} is now {now}"
        return True

    # In the second round, the nodes start from what the new release has stored, and register at the new level.
    for _ in range(2):
        for node in cluster.nodes.values():
            node.restart(NEW)
            wait_for(f"the tasks to be as before the restart of {node.name}", is_unchanged)
        cluster.cli = NEW
        cluster.wait_level(feature_level(NEW))
        # Only time can show that nothing happens.
        time.sleep(QUIET_SECONDS)
        is_unchanged()


@unittest.skipUnless(release(OLD) == (0, 9, 0), "needs the defaults of release 0.9.0")
class OldDefaults(unittest.TestCase):
    def test_old_defaults_upgrade_stops_and_moves_no_process(self):
        with Cluster(OLD) as cluster:
            cluster.start([OLD], [OLD, OLD])
            cluster.wait_level(feature_level(OLD))
            (cluster.dir / "inbox").chmod(0o777)
            self.start_placed_tasks(cluster)
            self.start_self_described_worker(cluster)
            self.remove_machine_that_returns(cluster)
            self.remove_app(cluster)
            socket = self.start_consumer(cluster)
            cluster.text(f"exec w1 -- true --password={PASSWORD}")
            events = [event["id"] for event in cluster.lines("events --kind exec")]
            self.assertTrue(events)
            working = {app for app, ((_, _, is_alive),) in runs(cluster).items() if is_alive}
            self.assertEqual(working, {"db", "web", "till", "kiosk", "consumer"})

            upgrade(cluster, lambda: (runs(cluster), placement(cluster)))

            self.commit(socket, 2)
            self.assertEqual([record["value"] for record in cluster.lines("topic read sales --group billing")], ["c"])
            self.assertEqual([event["id"] for event in cluster.lines("events --kind exec")], events)
            self.assert_data_outlasts_a_restart(cluster)
            self.assert_removed_app_has_its_data(cluster)
            # This start needs the worker's name, its label and the secret.
            cluster.text("task restart till@w3")
            wait_for("the till to restart", lambda: len(runs(cluster)["till"]) == 2)
            cluster.wait_tasks("till", "running")

    def start_placed_tasks(self, cluster):
        """Starts a database and a task without data, which both have a lease, and completes a job."""
        deploy_script(cluster, "db", f"{WRITE_SALE}; {SLEEP}")
        deploy_script(cluster, "web", SLEEP)
        deploy_script(cluster, "job", WRITE_SALE)
        for app in ("db", "web"):
            cluster.text(f"flow start {app} --on 1 --where edge {START}")
        cluster.text("flow start job --where name=w1")
        cluster.wait_tasks("job", "complete")

    def start_self_described_worker(self, cluster):
        token = cluster.json("token create shop --scope join")["token"]
        # Its own file gives it another name than it joined with.
        cluster.add("w3", OLD, settings=cluster.join("unnamed", token) | {"node.labels": "kind=shop, vat=7"})
        cluster.text("secret put till/pay", stdin="of-the-shop")
        template = 'secrets = ["pay"]\nenv.WHO = "{{ node.name }} {{ labels.vat }} {{ secrets.pay }}"'
        deploy_script(cluster, "till", f'test "$WHO" = "w3 7 of-the-shop"; {SLEEP}', template)
        cluster.text(f"flow start till --where 'kind=shop && name=w3' {START}")

    def remove_machine_that_returns(self, cluster):
        token = cluster.json("token create kiosk --scope join")["token"]
        worker = cluster.add("w4", OLD, settings=cluster.join("w4", token) | {"node.labels": "kind=kiosk"})
        worker.stop(signal.SIGKILL)
        wait_for("w4 to be removed", lambda: cluster.run("node remove w4").returncode == 0)
        worker.start()
        worker.wait_up()
        deploy_script(cluster, "kiosk", SLEEP)
        cluster.text(f"flow start kiosk --where kind=kiosk {START}")

    def remove_app(self, cluster):
        deploy_script(cluster, "books", f"{WRITE_SALE}; {SLEEP}", 'data = "pinned"')
        for line in (f"flow start books --where name=w1 {START}", "flow stop books --wait", "app remove books"):
            cluster.text(line)
        wait_for("the data to be set aside", lambda: self.copies(cluster))

    def copies(self, cluster):
        return [each for each in cluster.json("data list") if each["app"] == "books" and each["copy"]]

    def start_consumer(self, cluster):
        """Starts a task that commits for a group which is not named after its app. Returns its socket."""
        cluster.text("topic create sales")
        for value in "abc":
            cluster.text(f"topic append sales {value}")
        deploy_script(cluster, "consumer", SLEEP, 'topics = ["sales"]')
        cluster.text(f"flow start consumer --where name=w2 {START}")
        socket = (cluster.dir / "inbox/consumer.runs").read_text().split()[2]
        self.commit(socket, 1)
        return socket

    def commit(self, socket, offset):
        commit = {"commit": "sales", "group": "billing", "partition": 0, "offset": offset}
        with call(socket, "POST /v1/kv/txn", {"then": [commit]}) as response:
            self.assertEqual(response.status, 200, response.read())

    def assert_data_outlasts_a_restart(self, cluster):
        ((node, _, _),) = runs(cluster)["db"]
        (sales,) = cluster.dir.glob(f"{node}/tasks/db-*/data/db/sales")
        cluster.text(f"task restart db@{node}")
        wait_for("the database to restart on its data", lambda: sales.read_text() == "sale\nsale\n")

    def assert_removed_app_has_its_data(self, cluster):
        self.assertEqual(len(self.copies(cluster)), 1)
        cluster.text("app deploy books")
        cluster.text("data restore books w1")
        self.assertEqual([file.read_text() for file in cluster.dir.glob("w1/tasks/*/data/books/sales")], ["sale\n"])

    @unittest.skipUnless(engine.IS_AVAILABLE and engine.REGISTRY, "needs Docker and docker-registry")
    def test_old_defaults_upgrade_replaces_no_container(self):
        with engine.private_engine() as docker, docker.registry() as registry, Cluster(OLD) as cluster:

            def containers():
                return sorted(docker.shell(f"docker inspect -f '{fields}' $({lasting})").splitlines())

            fields = "{{.Name}} {{.Id}} {{.Image}} {{.State.Pid}} {{.State.StartedAt}}"
            lasting = "docker ps --format '{{.Names}}' | grep -v migrate"
            cluster.env["DOCKER_HOST"] = docker.host
            cluster.start([OLD])
            cluster.add("w1", OLD, settings={"worker.runtimes": ["compose", "docker"], "node.labels": "site=ulm"})
            cluster.wait_level(feature_level(OLD))
            images = [f"{registry}/db:{tag}" for tag in (16, 17)]
            self.publish(docker, 1, images)
            self.start_shop(cluster, images)
            self.start_failed_migration(cluster)
            self.start_cache(cluster, docker)
            # Both tags move in the registry, and the second one also on the worker's machine.
            docker.shell(f"docker tag {images[0]} kept")
            self.publish(docker, 2, images)
            docker.shell(f"docker tag kept {images[0]}; docker rmi kept")
            self.assertEqual(len(containers()), 4)

            upgrade(cluster, lambda: (containers(), placement(cluster, "prices")))

            self.assertEqual(self.run_in(docker, "cache", "cat /cache/entries"), "entry")
            before = containers()
            cluster.text("task restart shop@w1")
            wait_for("the shop to restart", lambda: len(containers()) == 4 and containers() != before)
            expected = f"1 2 {PASSWORD}"
            script = "echo $RELEASE $(wc -l </db/rows) $DB_PASSWORD"
            wait_for("the same image, data and password", lambda: self.run_in(docker, "db-1", script) == expected)

    def run_in(self, docker, name, script):
        return docker.shell(f"docker exec $(docker ps -q --filter name={name}) sh -c '{script}'")

    def publish(self, docker, number, images):
        for image in images:
            docker.shell(f"tar -c -C root . | docker import -c 'ENV RELEASE={number}' - {image}; docker push {image}")

    def start_shop(self, cluster, images):
        """Starts a project with a volume, whose archive has a file that git ignores, and a site's password."""
        db = {"command": f"sh -c 'echo >>/db/rows; {SLEEP}'", "volumes": ["rows:/db"], "env_file": ".env"}
        services = {"db": db | {"image": images[0]}, "web": {"image": images[1], "command": "sleep 3600"}}
        services = {name: service | {"init": True, "restart": "always"} for name, service in services.items()}
        files = {
            "app.toml": 'runtime = "compose"\nflows.main.site_dir = "sites/{{ labels.site }}"\n',
            "compose.yaml": json.dumps({"services": services, "volumes": {"rows": None}}),
            ".gitignore": ".env\n",
            ".env": "DB_PASSWORD=sample\n",
            "sites/ulm/.env": f"DB_PASSWORD={PASSWORD}\n",
        }
        write_app(cluster, "shop", files)
        subprocess.run(["git", "init", "-q", "shop"], cwd=cluster.dir, env=cluster.env, check=True)
        cluster.text("app deploy shop")
        cluster.text(f"flow start shop {START}")

    def start_failed_migration(self, cluster):
        services = {
            "store": {"image": "box:1", "init": True, "restart": "always", "command": "sleep 3600"},
            "migrate": {"image": "box:1", "restart": "no", "command": "false"},
        }
        write_app(cluster, "prices", {"compose.yaml": json.dumps({"services": services})})
        cluster.text("app deploy prices")
        cluster.text("flow start prices")
        wait_for("the migration to fail", lambda: "migrate" in cluster.text("events --kind task.ended"))

    def start_cache(self, cluster, docker):
        """Starts a task of the runtime `docker` that writes into its image's VOLUME."""
        docker.shell("mkdir -m 777 root/cache; tar -c -C root . | docker import -c 'VOLUME /cache' - cache:1")
        entry = json.dumps(["sh", "-c", f"echo entry >>/cache/entries; {SLEEP}"])
        manifest = f'runtime = "docker"\n[flows.main]\nimage = "cache:1"\nentry = {entry}\nstop.timeout = "1s"\n'
        write_app(cluster, "cache", {"app.toml": manifest})
        cluster.text("app deploy cache")
        cluster.text(f"flow start cache {START}")
