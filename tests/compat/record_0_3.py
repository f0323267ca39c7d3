"""Records the stored formats of feature level 8 with release 0.3.0 or 0.4.2. See `just fixtures-0-3`."""

import shutil
import signal

from harness import HERE, wait_for
from record import OLD, OUT_DIR, archive_data_dirs, interface, main, pack, run_and_save, save, wait_logged

# Fixed, because the saved context and c1's certificate contain c1's address.
SUBNET = "127.229.3"
CONTROL = {"control.voters": 1, "api.listen": f"{SUBNET}.1:8138", "api.tls": "on"}
WORKER = {"auth.secret_file": "init/bound.secret", "auth.credential": "bound"}
# Nothing listens here during the recording, so the webhook's events stay pending.
WEBHOOK = f"http://{SUBNET}.1:18139/hook?token=of-the-fixture"
READS = ["secret list", "token list", "app show till", "app show private", "flow list", "context list"]


def grant_access(cluster):
    secret = cluster.dir / "init/bound.secret"
    secret.write_text(cluster.text("credential create worker --name bound --node w1 --iterations 4096"))
    secret.chmod(0o600)
    cluster.add("w1", OLD, settings=WORKER)
    cluster.add("w2", OLD, settings={"worker.metered": True})
    run_and_save(cluster, "node label w1 shop=north", "token create scraper --scope metrics")
    (cluster.dir / "north.token").write_text(cluster.text("token create north --scope read --where shop=north"))
    run_and_save(
        cluster, f"context add north --api https://{SUBNET}.1:8138 --token-file north.token --ca-file c1/tls.crt"
    )
    run_and_save(cluster, "context use north")
    return cluster.json("token create south --scope join --label shop=south --uses 5 --expires 99y")["token"]


def put_secrets(cluster):
    values = {"db": "everywhere", "db --where shop=north": "nördlich", "db --where shop~s*": "southern"}
    for name, value in (values | {"pin": "1111", "gone": "x"}).items():
        cluster.text(f"secret put till/{name}", stdin=value)
    cluster.text("secret put private/pull", stdin="user:of-the-fixture")
    run_and_save(cluster, "secret remove till/gone", "secret key save saved.key", "kv put apps/till/price 4.20")


def run_flows(cluster):
    run_and_save(cluster, f"app deploy '{OUT_DIR}/till.tar'", f"app deploy '{OUT_DIR}/private.tar'")
    (cluster.dir / "fleet.toml").write_text('name = "fleet"\n[flows.till]\napp = "apps/till"\nwhere = "shop"\n')
    run_and_save(
        cluster, "apply -f fleet.toml", "flow update till --arg banner=wrong --auto-rollback", "flow rollback till"
    )
    # A rollback now restores the old value, which only the previous specification references.
    cluster.text("secret put till/pin", stdin="2222")
    wait_for("the new value", lambda: cluster.report("till", app="till")["PIN"] == "2222")
    wait_for("the rollout", lambda: cluster.json("flow show till")["upgrade"]["state"] == "complete")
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
    wait_for("the rollout", lambda: cluster.json("flow show fast")["upgrade"]["state"] == "complete")


def archives(cluster):
    pack(cluster, "till", "private")


def data_dirs(cluster):
    cluster.subnet = SUBNET
    cluster.start([OLD], settings=CONTROL)
    wait_for("feature level 8", lambda: cluster.json("cluster level")["level"] == 8)
    key = cluster.text(f"webhook add ops '{WEBHOOK}' --kind app").strip()
    token = grant_access(cluster)
    put_secrets(cluster)
    run_flows(cluster)
    run_and_save(cluster, "snapshot save saved.snap")
    shutil.copytree(HERE / "config", cluster.dir / "config")
    (cluster.dir / "config/conf.d/0.3").mkdir()
    (cluster.dir / "config/conf.d/0.3/line.toml").write_text("worker.metered = true\n")
    responses = {
        "reads": {line: cluster.json(line) for line in READS},
        "streams": {"events --kind app": cluster.lines("events --kind app")},
        "config": cluster.json("config show -c config/every-key.toml"),
        "reports": {name: cluster.report(name, app="till") for name in ("till", "fast")},
        "settings": {"c1": CONTROL, "w1": WORKER},
        "webhook": {"url": WEBHOOK, "key": key},
        "join": token,
    }
    save(OUT_DIR / "answers.json", responses)
    saved = ["saved.snap", "saved.snap.archives", "saved.key"]
    archive_data_dirs(cluster, OUT_DIR, ["c1", "w1", "states", "init", "config", ".longshore", *saved])


if __name__ == "__main__":
    main(OUT_DIR, archives, data_dirs, interface)
