"""Feature level 13: the cluster of level 12, and a site with labels in waves, lost tasks and an imported project."""

import os
import shutil
import tarfile
from pathlib import Path
from typing import Any

from engine import COMPOSE, private_engine
from harness import Cluster, feature_level, wait_for

from . import level_9, level_12
from .output import add_data_dirs, run_and_save, wait_logged

# These differ from those of level 12, so that the tests of both levels can run concurrently.
SUBNET = "127.229.13"
PORT = 18146
READS = ["app show sign", "app show stall"]
WORKERS = ("w21", "w22")


def import_project(cluster: Cluster, token: str) -> None:
    """Lets w23 refuse a project, and adopt it after an import. Its service crashes. The fixtures lack w23's files."""
    app = cluster.dir / "apps/booth"
    shutil.copytree(cluster.dir / "apps/stall", app)
    manifest = app / "app.toml"
    manifest.write_text(manifest.read_text().replace('name = "stall"', 'name = "booth"'))
    with private_engine() as engine:
        engine.shell(f"{COMPOSE}; cd {app}; export VAT=8 GREETING=salut; compose -p stall-biel up -d")
        settings = cluster.join("w23", token) | {"worker.runtimes": ["compose"]}
        env, cluster.env = cluster.env, cluster.env | {"PATH": os.environ["PATH"], "DOCKER_HOST": engine.host}
        cluster.add("w23", cluster.cli, settings=settings)
        start = "flow start booth --where name=w23 --min-ready 1s"
        run_and_save(cluster, "node label w23 site=biel", "app deploy apps/booth", start)
        wait_for("the refusal", lambda: "VAT" in cluster.text("task list --instance booth -o json"))
        run_and_save(cluster, "app import apps/booth", "app deploy apps/booth --upgrade --min-ready 1s")
        cluster.env = env
        cluster.wait_tasks("booth", "running")
        engine.shell("docker exec $(docker ps -q) sh -c 'touch /orders/broken; killall sleep' || true")
        wait_for("the service's alert", lambda: "booth" in cluster.text("events --kind problem.opened -o json"))
        run_and_save(cluster)
        run_and_save(cluster, "flow stop booth --wait")
        level_9.disconnect(cluster, "w23", "w23")


def change_labels(cluster: Cluster) -> None:
    """Rolls out a label. Then w22 loses that label, so that its task keeps the previous ones."""
    run_and_save(
        cluster,
        "node label --where site=thun vat=7 color=red",
        "flow start sign --where site=thun --batch 1 --min-ready 1s --wait",
        "node label --where site=thun vat=8 --wait",
    )
    cluster.text("node label w22 vat- color=blue")
    wait_for("the missing label", lambda: "vat" in cluster.text("task list --instance sign --node w22 -o json"))
    run_and_save(cluster)


def lose_tasks(cluster: Cluster) -> None:
    """Takes two tasks from their site. Only the loss of `closed` is dismissed."""
    start = "flow start gauge --where counter --min-ready 1s --wait"
    run_and_save(cluster, "node label w21 counter", f"{start} --name vacant", f"{start} --name closed")
    run_and_save(cluster, "node label w21 counter-")
    wait_for("the lost tasks", lambda: {"vacant", "closed"} <= cluster.instances_with("task_missing"))
    run_and_save(cluster, "status ack task_missing closed")


def data_dirs(cluster: Cluster, fixtures: Path) -> None:
    cluster.subnet = SUBNET
    access, site_entries = level_12.populate(cluster, fixtures, PORT)
    (cluster.dir / "config/conf.d/0.9").mkdir()
    (cluster.dir / "config/conf.d/0.9/relay.toml").write_text("api.through_workers = true\n")
    expired = cluster.json("token create latecomers --scope join --hold --uses 2 --expires 1s")["token"]
    token = cluster.json("token create thun --scope join --label site=thun --uses 3 --expires 99y")["token"]
    for name in WORKERS:
        access["settings"][name] = cluster.join(name, token)
        cluster.add(name, cluster.cli, settings=access["settings"][name])
    run_and_save(cluster, *(f"app deploy '{fixtures}/{app}.tar'" for app in ("sign", "stall")))
    import_project(cluster, token)
    change_labels(cluster)
    lose_tasks(cluster)
    # Nothing listens here during the recording.
    heartbeat = f"http://{cluster.subnet}.5:18139/alive"
    run_and_save(cluster, f"webhook add alive {heartbeat} --kind heartbeat")
    wait_logged(cluster, "site_dir", "file_labels", "dismiss_vacancies", "task.imported")
    sites: dict[str, Any] = {
        "reads": {line: cluster.json(line) for line in READS},
        "events": cluster.lines("events --kind task.adopted --kind task.imported"),
        "heartbeat": heartbeat,
        "expired": expired,
    }
    files = [*WORKERS, *(f"joined-{name}" for name in WORKERS)]
    level_12.finish(cluster, fixtures, site_entries, access | {"sites": sites}, files)


def restored(cluster: Cluster, fixtures: Path) -> None:
    """Records a cluster after a restore. Its snapshot has an earlier argument for `changed`, and lacks `unknown`."""
    cluster.start([cluster.cli], [cluster.cli])
    cluster.wait_level(feature_level(cluster.cli))
    start = "flow start gauge --min-ready 1s --wait"
    for line in (
        f"app deploy '{fixtures}/gauge.tar'",
        f"{start} --name changed",
        "snapshot save earlier.snap",
        "flow update changed --arg fails_on=nobody",
        f"{start} --name unknown",
    ):
        cluster.text(line)
    control = cluster.nodes["c1"]
    control.stop()
    shutil.rmtree(control.data)
    cluster.text("snapshot restore earlier.snap --data c1")
    control.start()
    control.wait_up()
    cluster.nodes["w1"].wait_up()
    wait_for("the kept tasks", lambda: all(name in cluster.run("status").stdout for name in ("changed", "unknown")))
    with tarfile.open(fixtures / "restored.tar.gz", "w:gz", format=tarfile.GNU_FORMAT) as archive:
        add_data_dirs(cluster, archive, ["c1", "w1", "init"])
