"""Feature level 11: the cluster of level 10, and a site with held-back tasks, remote settings, a reboot and logins."""

import subprocess
from pathlib import Path
from typing import Any

from harness import Cluster, wait_for
from issuer import extend_config, mock_issuer
from reboots import short_lived_worker

from . import level_9, level_10
from .output import run_and_save, wait_logged

# These differ from those of level 10, so that the tests of both levels can run concurrently.
SUBNET = "127.229.11"
PORT = 18144
READS = ["app show gauge", "app show market"]
# The longest that an entry can wait.
EXPIRES = "--expires 365d"


def start_site(cluster: Cluster) -> dict[str, dict[str, Any]]:
    """Starts w12 and w13, and returns their settings. w14 is gone for good."""
    token = cluster.json("token create bern --scope join --label site=bern --uses 3 --expires 99y")["token"]
    with short_lived_worker(cluster, "w14", cluster.cli, cluster.join("w14", token)):
        cluster.text("node label w14 site=chur")
    settings: dict[str, dict[str, Any]] = {name: cluster.join(name, token) for name in ("w12", "w13")}
    # It can learn the address of c2 only from the cluster.
    settings["w12"]["cluster.discovery"] = [cluster.uri()]
    for name in settings:
        cluster.add(name, cluster.cli, settings=settings[name])
    run_and_save(cluster, "node configure w12 --set worker.exec=echo,false --set worker.forward=22 --wait")
    return settings


def commit(cluster: Cluster, app: str) -> None:
    author = ["-c", "user.name=Ada", "-c", "user.email=ada@example.com"]
    for args in (["init"], ["add", "."], [*author, "commit", "-m", "Release"]):
        subprocess.run(["git", *args], cwd=cluster.dir / "apps" / app, env=cluster.env, capture_output=True, check=True)


def deploy_project(cluster: Cluster) -> None:
    """Deploys a directory that differs from its commit. Unlike an archive, it tells the cluster its mounts."""
    for registry in ("web", "db"):
        cluster.text(f"secret put market/{registry}", stdin=f"{registry}:of-the-fixture")
    commit(cluster, "market")
    with (cluster.dir / "apps/market/compose.yaml").open("a") as file:
        file.write("# Not committed.\n")
    # Compose is often installed there. Workers must not inherit this PATH, because task records contain it.
    env, cluster.env = cluster.env, cluster.env | {"PATH": f"{cluster.env['PATH']}:/usr/local/bin"}
    cluster.text("app deploy apps/market")
    cluster.env = env
    run_and_save(cluster, "flow start market --where site=nowhere")


def freeze_site(cluster: Cluster, fixtures: Path) -> None:
    """Leaves w13 on version 1 twice: by the stored selector, and by that of a change."""
    start = "flow start gauge --where site=bern --min-ready 1s --wait"
    run_and_save(
        cluster,
        f"app deploy '{fixtures}/gauge.tar' --note 'für Bern'",
        "node label w13 stocktaking",
        f"{start} --name frozen --freeze stocktaking",
        f"{start} --name spared",
    )
    with (cluster.dir / "apps/gauge/run.sh").open("a") as script:
        script.write("# Version 2.\n")
    commit(cluster, "gauge")
    run_and_save(cluster, "app deploy apps/gauge --note 'weighs faster'", "flow upgrade frozen")
    run_and_save(cluster, "flow upgrade spared --freeze name=w13 --min-ready 0s")
    run_and_save(cluster, "flow start gauge --name patient --where name=w13 --min-ready 1h --wait")


def miss_rollout(cluster: Cluster) -> None:
    """Completes a rollout that will fail on w12, while the whole site is offline."""
    # Without w3, the rollout would wait for the site.
    for name in ("w3", "w12", "w13"):
        cluster.text(f"node label {name} scales")
    run_and_save(cluster, "flow start gauge --name halted --where scales --batch 1 --min-ready 3s --wait")
    wait_for(
        "healthy tasks", lambda: {task["verdict"] for task in cluster.json("flow show halted")["tasks"]} == {"healthy"}
    )
    for name in ("w12", "w13"):
        level_9.disconnect(cluster, name, name)
    run_and_save(cluster, "flow update halted --arg fails_on=w12 --auto-rollback --detach")
    cluster.wait_rollout("halted", "complete")


def log_in(cluster: Cluster) -> dict[str, str]:
    """Starts c2 with providers, and leaves a login that has created two tokens. Returns what a test needs of them."""
    control = cluster.add("c2", cluster.cli, settings={"control.voters": 1})
    host = f"{cluster.subnet}.2"
    with mock_issuer(host, cluster.dir) as issuer:
        (cluster.dir / "config/conf.d/0.7").mkdir()
        (cluster.dir / "config/conf.d/0.7/login.toml").write_text(issuer.config())
        extend_config(control, issuer.config())
        cluster.text(f"context add company --api http://{host}:8138")
        id_token = issuer.id_token("ada", groups=["platform"])
        cluster.text("login --context company --id-token-file -", at=None, stdin=id_token)
    create = "token create --context company --expires 99y"
    child = cluster.json(f"{create} script --scope read", at=None)["token"]
    join = cluster.json(f"{create} basel --scope join --label site=basel", at=None)["token"]
    return {"host": host, "uri": cluster.uri(2), "child": child, "join": join}


def halt_catch_up(cluster: Cluster) -> None:
    before = cluster.stored_report("halted", "w12")
    cluster.nodes["w12"].restart()
    cluster.stored_report("halted", "w12", after=before)
    wait_for("the catch-up to halt", lambda: cluster.json("flow show halted").get("halted"))
    wait_for("the rollback", lambda: cluster.json("task list --instance halted --node w12")[0]["state"] == "running")


def fill_queue(cluster: Cluster) -> dict[str, str]:
    """Returns the ids of unfinished entries by kind. Finished ones would expire after 30 days."""
    # The password makes the entry sealed. Nothing dials this proxy.
    proxy = f"--set proxy.url=http://bern:of-the-fixture@{cluster.subnet}.2:3128 --set 'proxy.no_proxy=*'"
    lines = {
        "exec": f"exec --queue w12 w13 w14 --batch 1 --max-failures 1 {EXPIRES} -- false",
        "configure": f"node configure w13 --set worker.exec=echo {proxy} --unset worker.shell {EXPIRES}",
        "reboot": f"node reboot w14 --if-required --deadline 20m --max-failures 2 {level_9.WINDOW} {EXPIRES}",
    }
    entries = {kind: cluster.text(line).strip() for kind, line in lines.items()}
    wait_for("the first failure", lambda: cluster.json(f"queue show {entries['exec']}")["counts"]["failed"])
    return entries


def remove_control(cluster: Cluster) -> None:
    """Removes c2 while w12 is offline, so that w12 still remembers its address."""
    assert f"{cluster.subnet}.2" in (cluster.dir / "w12/controls").read_text()
    level_9.disconnect(cluster, "w12", "w12")
    cluster.nodes["c2"].stop()
    wait_for("c2 to be removed", lambda: cluster.text("node remove c2 --force") is not None)
    names = ("w1", "w3", "w6")
    wait_for("c1 to own all", lambda: all(cluster.json(f"node show {name}")["owner_name"] == "c1" for name in names))
    for name in names:
        cluster.nodes[name].wait_up()


def has_expired_login(cluster: Cluster) -> bool:
    return any(token["name"] == "script" and token["expired"] for token in cluster.json("token list"))


def populate(cluster: Cluster, fixtures: Path, port: int) -> tuple[dict[str, Any], list[str]]:
    """Starts and fills the cluster. Returns what a test needs to use it, and the ids of the entries of level 9."""
    access, site_entries = level_10.populate(cluster, fixtures, port)
    access["settings"] |= start_site(cluster)
    deploy_project(cluster)
    freeze_site(cluster, fixtures)
    miss_rollout(cluster)
    login = log_in(cluster)
    halt_catch_up(cluster)
    entries = fill_queue(cluster)
    remove_control(cluster)
    wait_for("the login to expire", lambda: has_expired_login(cluster))
    wait_logged(cluster, "min_ready_ms", "freeze", "registry_logins", "mounts", "configure", "reboot", "id-of-ada")
    access["maintenance"] = {
        "reads": {line: cluster.json(line) for line in READS},
        "entries": {kind: cluster.json(f"queue show {entry}") for kind, entry in entries.items()},
        "login": login,
    }
    return access, site_entries


def finish(cluster: Cluster, fixtures: Path, entries: list[str], access: dict[str, Any], files: list[str]) -> None:
    level_10.finish(cluster, fixtures, entries, access, ["w12", "w13", "joined-w12", "joined-w13", *files])


def data_dirs(cluster: Cluster, fixtures: Path) -> None:
    cluster.subnet = SUBNET
    access, entries = populate(cluster, fixtures, PORT)
    finish(cluster, fixtures, entries, access, [])
