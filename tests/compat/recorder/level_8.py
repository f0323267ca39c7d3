"""Feature level 8: secrets, templates, health checks, schedules, specifications, site tokens and a context."""

import shutil
import signal
from pathlib import Path
from typing import Any

from harness import HERE, Cluster, feature_level, wait_for

from .output import archive_data_dirs, run_and_save, save, wait_logged

# Fixed, because the saved context and c1's certificate contain c1's address.
SUBNET = "127.229.3"
WORKER = {"auth.secret_file": "init/bound.secret", "auth.credential": "bound"}
READS = ["secret list", "token list", "app show till", "app show private", "flow list", "context list"]
FILES = ["c1", "w1", "states", "init", "config", ".longshore", "saved.snap", "saved.snap.archives", "saved.key"]


def grant_access(cluster: Cluster) -> None:
    secret = cluster.dir / "init/bound.secret"
    secret.write_text(cluster.text("credential create worker --name bound --node w1 --iterations 4096"))
    secret.chmod(0o600)
    cluster.add("w1", cluster.cli, settings=WORKER)
    cluster.add("w2", cluster.cli, settings={"worker.metered": True})
    run_and_save(cluster, "node label w1 shop=north", "token create scraper --scope metrics")
    (cluster.dir / "north.token").write_text(cluster.text("token create north --scope read --where shop=north"))
    run_and_save(
        cluster,
        f"context add north --api https://{cluster.subnet}.1:8138 --token-file north.token --ca-file c1/tls.crt",
    )
    run_and_save(cluster, "context use north")


def put_secrets(cluster: Cluster) -> None:
    values = {"db": "everywhere", "db --where shop=north": "nördlich", "db --where shop~s*": "southern"}
    for name, value in (values | {"pin": "1111", "gone": "x"}).items():
        cluster.text(f"secret put till/{name}", stdin=value)
    cluster.text("secret put private/pull", stdin="user:of-the-fixture")
    run_and_save(cluster, "secret remove till/gone", "secret key save saved.key", "kv put apps/till/price 4.20")


def run_flows(cluster: Cluster, fixtures: Path) -> None:
    run_and_save(cluster, f"app deploy '{fixtures}/till.tar'", f"app deploy '{fixtures}/private.tar'")
    (cluster.dir / "fleet.toml").write_text('name = "fleet"\n[flows.till]\napp = "apps/till"\nwhere = "shop"\n')
    run_and_save(
        cluster, "apply -f fleet.toml", "flow update till --arg banner=wrong --auto-rollback", "flow rollback till"
    )
    # A rollback now restores the old value, which no task uses.
    cluster.text("secret put till/pin", stdin="2222")
    wait_for("the new value", lambda: cluster.report("till", app="till")["PIN"] == "2222")
    cluster.wait_rollout("till", "complete", "secret_rollout" if feature_level(cluster.cli) >= 9 else "upgrade")
    run_and_save(cluster, "flow start till/dump --name dump --where name=w1 --wait", "flow run dump --wait")
    run_and_save(cluster, "flow start till/sick --name sick --where name=w1")
    cluster.wait_tasks("sick", "failed")
    run_and_save(cluster, "flow start till/often --name often --on one --where name=w1")
    wait_logged(cluster, "claim_tick")
    run_and_save(
        cluster, "flow stop often --wait", "flow start till --name fast --on one --lease 6s --where name=w2 --wait"
    )
    cluster.nodes["w2"].stop(signal.SIGKILL)
    wait_logged(cluster, "release_leases", "report_changes", "set_platform")
    run_and_save(cluster, "flow update fast --where name=w1")
    cluster.wait_tasks("fast", "running")
    cluster.wait_rollout("fast", "complete")


def populate(cluster: Cluster, fixtures: Path) -> dict[str, Any]:
    """Starts and fills the cluster. Returns the settings, keys and tokens that a test needs to use it."""
    control = {"control.voters": 1, "api.listen": f"{cluster.subnet}.1:8138", "api.tls": "on"}
    cluster.start([cluster.cli], settings=control)
    cluster.wait_level(feature_level(cluster.cli))
    # Nothing listens here during the recording, so the webhook's events stay pending.
    url = f"http://{cluster.subnet}.1:18139/hook?token=of-the-fixture"
    key = cluster.text(f"webhook add ops '{url}' --kind app").strip()
    grant_access(cluster)
    token = cluster.json("token create south --scope join --label shop=south --uses 5 --expires 99y")["token"]
    put_secrets(cluster)
    run_flows(cluster, fixtures)
    shutil.copytree(HERE / "config", cluster.dir / "config")
    (cluster.dir / "config/conf.d/0.3").mkdir()
    (cluster.dir / "config/conf.d/0.3/line.toml").write_text("worker.metered = true\n")
    return {"settings": {"c1": control, "w1": WORKER}, "webhook": {"url": url, "key": key}, "join": token}


def responses(cluster: Cluster) -> dict[str, Any]:
    return {
        "reads": {line: cluster.json(line) for line in READS},
        "streams": {"events --kind app": cluster.lines("events --kind app")},
        "config": cluster.json("config show -c config/every-key.toml"),
        "reports": {name: cluster.report(name, app="till") for name in ("till", "fast")},
    }


def data_dirs(cluster: Cluster, fixtures: Path) -> None:
    cluster.subnet = SUBNET
    access = populate(cluster, fixtures)
    run_and_save(cluster, "snapshot save saved.snap")
    save(fixtures / "answers.json", responses(cluster) | access)
    archive_data_dirs(cluster, fixtures, FILES)
