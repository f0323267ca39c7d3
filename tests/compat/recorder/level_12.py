"""Feature level 12: the cluster of level 11, and a site with problems, stopped instances, settings and revocations."""

import os
from functools import partial
from pathlib import Path
from typing import Any

from engine import COMPOSE, private_engine
from harness import Cluster, wait_for
from issuer import extend_config, mock_issuer
from reboots import short_lived_worker

from . import level_9, level_11
from .output import pack, run_and_save, wait_logged

# These differ from those of level 11, so that the tests of both levels can run concurrently.
SUBNET = "127.229.12"
PORT = 18145
READS = ["app show bakery", "app show pantry", "app show oven"]
SETTINGS = "GET /v1/nodes/w18/settings"
IMPORT_IMAGE = "echo coffee >stock; tar -c --mtime=@0 stock | docker import - pantry.invalid/shelf:1"
# The start of the year 2200.
FAR_FUTURE = 7_258_118_400


def pack_images(cluster: Cluster, fixtures: Path) -> None:
    with private_engine() as engine:
        engine.shell(IMPORT_IMAGE)
        cluster.env["DOCKER_HOST"] = engine.host
        pack(["pantry"], cluster, fixtures)


def revoke_login(cluster: Cluster) -> dict[str, Any]:
    """Revokes a login. Returns its ID token, one that is still good, and the keys that verify them."""
    host = f"{cluster.subnet}.4"
    with mock_issuer(host, cluster.dir) as issuer:
        extend_config(cluster.nodes["c1"], issuer.config())
        revoked, unused = (issuer.id_token(name, groups=["platform"], exp=FAR_FUTURE) for name in ("mia", "noa"))
        token = cluster.api("POST /v1/login", {"id_token": revoked})["token"]
        assert cluster.api("POST /v1/logout", {"token": token})["revoked"]
    return {"host": host, "keys": issuer.documents["/keys"], "revoked": revoked, "unused": unused}


def create_as_token(cluster: Cluster) -> None:
    """Leaves a credential and a webhook that a descendant of the token `warden` has created."""
    api, file = f"https://{cluster.subnet}.1:8138", cluster.dir / "maker.token"

    def run_as(token: str, line: str) -> str:
        file.write_text(token)
        cluster.text(f"context add maker --api {api} --token-file {file} --ca-file c1/tls.crt")
        output: str = cluster.text(f"{line} --context maker", at=None)
        cluster.text("context remove maker")
        return output

    porter = run_as(cluster.text("token create warden --scope admin"), "token create porter --scope admin")
    run_as(porter, "credential create client --name gate --iterations 4096")
    # Nothing listens here.
    run_as(porter, f"webhook add alerts http://{cluster.subnet}.4:18139/alerts --kind problem")


def start_site(cluster: Cluster, token: str) -> dict[str, dict[str, str]]:
    """Starts w16 and w18, and returns their settings. The cluster keeps what is configured on w18."""
    settings = {name: cluster.join(name, token) for name in ("w16", "w18")}
    for name in settings:
        cluster.add(name, cluster.cli, settings=settings[name])
    # The password is stored sealed. Nothing dials this proxy.
    proxy = f"--set proxy.url=http://genf:of-the-fixture@{cluster.subnet}.4:3128 --set 'proxy.no_proxy=*'"
    run_and_save(cluster, f"node configure w18 --set worker.exec=echo {proxy} --wait")
    cluster.nodes["w18"].wait_up()
    return settings


def stop_instances(cluster: Cluster) -> None:
    """Stops `resting` while only its canary has a change, and `resumed` after a rollback. The latter starts again."""
    start = "flow start gauge --where site=genf --batch 1 --min-ready 1s --wait"
    run_and_save(cluster, f"{start} --name resting --canary name=w16 --freeze stocktaking", f"{start} --name resumed")
    run_and_save(cluster, "flow update resting --arg fails_on=nobody", "flow update resumed --arg fails_on=nobody")
    cluster.wait_rollout("resting", "held")
    run_and_save(cluster, "flow rollback resumed", "flow stop resting --wait", "flow stop resumed --wait")
    # This is how `apply` starts an instance.
    flags = {"flags": {"min_ready_ms": 0, "batch": "50%"}, "replace_options": True}
    for instance in ("resumed", "applied"):
        cluster.api("POST /v1/apps/gauge/flows/main", {"instance": instance, "where": "site=genf"} | flags)
        cluster.wait_tasks(instance, "running", "running")


def is_healthy(cluster: Cluster, instance: str) -> bool:
    return {task["verdict"] for task in cluster.json(f"flow show {instance}")["tasks"]} == {"healthy"}


def fail_secret(cluster: Cluster, fixtures: Path) -> str:
    """Lets a secret value fail. Then `cold` is stopped, and `mended` recovers. Returns the worker that `cold` spared."""
    cluster.text("secret put oven/recipe", stdin="golden")
    start = "flow start oven --where site=genf --batch 1 --min-ready 3s --wait"
    run_and_save(cluster, f"app deploy '{fixtures}/oven.tar'", f"{start} --name cold", f"{start} --name mended")
    for instance in ("cold", "mended"):
        wait_for(f"{instance} to be healthy", partial(is_healthy, cluster, instance))
    cluster.text("secret put oven/recipe", stdin="burnt")
    for instance in ("cold", "mended"):
        cluster.wait_rollout(instance, "failed", "secret_rollout")
    (spared,) = (node for node in ("w16", "w18") if cluster.stored_report("cold", node)["RECIPE"] == "golden")
    run_and_save(cluster, "flow stop cold --wait")
    for directory in cluster.dir.glob("w1[68]/tasks/mended-*/data/oven"):
        (directory / "repaired").touch()
    cluster.wait_tasks("mended", "running", "running")
    return spared


def adopt_project(cluster: Cluster, fixtures: Path, token: str) -> None:
    """Lets w19 refuse a project and then adopt it. Its service crashes. The fixtures have only w19's reports."""
    run_and_save(cluster, *(f"app deploy '{fixtures}/{app}.tar'" for app in ("bakery", "pantry")))
    with private_engine() as engine:
        engine.shell(f"{COMPOSE}; cd {cluster.dir}/apps/bakery; export VAT=7; compose -p bakery-sion up -d")
        settings = cluster.join("w19", token) | {"worker.runtimes": ["compose"]}
        env, cluster.env = cluster.env, cluster.env | {"PATH": os.environ["PATH"], "DOCKER_HOST": engine.host}
        cluster.add("w19", cluster.cli, settings=settings)
        cluster.env = env
        recipe, start = cluster.dir / "apps/bakery/recipe.txt", "flow start bakery --where name=w19 --min-ready 1s"
        original = recipe.read_text()
        recipe.write_text("of this machine\n")
        run_and_save(cluster, "node label w19 site=sion", start)
        wait_logged(cluster, "refusal")
        run_and_save(cluster)
        recipe.write_text(original)
        run_and_save(cluster, "flow stop bakery --wait", f"{start} --wait")
        engine.shell("docker exec $(docker ps -q) sh -c 'touch /orders/broken; killall sleep' || true")
        wait_logged(cluster, "service_failure", "down_services")
        run_and_save(cluster)
        run_and_save(cluster, "flow stop bakery --wait")
        level_9.disconnect(cluster, "w19", "w19")


def force_reboot(cluster: Cluster, token: str) -> str:
    """Lets the gate clear a reboot that is then refused, and returns a waiting entry. w17 also lacks a runtime."""
    # The cluster refuses, because its only voter runs on this machine. If it did not, the worker would.
    settings = cluster.join("w17", token) | {"node.upgrade": False, "worker.runtimes": ["exec", "compose"]}
    # Of the programs that the worker looks for, it finds only the fakes. It finds no engine either.
    bare = {"PATH": f"{cluster.dir}/fakes", "DOCKER_HOST": f"unix://{cluster.dir}/absent.sock"}
    env, cluster.env = cluster.env, cluster.env | bare
    with short_lived_worker(cluster, "w17", cluster.cli, settings):
        cluster.env = env
        cluster.text("node label w17 site=nyon")
        entry = cluster.text("node reboot w17").strip()
        wait_for("the refusal", lambda: cluster.json(f"queue show {entry}")["finished_ms"])
        (target,) = cluster.json(f"queue show {entry}")["targets"]
        assert target["state"] == "not_done", target
    return str(cluster.text(f"node reboot w17 --force {level_11.EXPIRES}").strip())


def announce_problems(cluster: Cluster) -> None:
    """Leaves the problem of `alarm` open, and closes that of `silenced`."""

    def has_event(kind: str, instance: str) -> bool:
        return instance in cluster.text(f"events --kind problem.{kind} -o json")

    for instance in ("alarm", "silenced"):
        cluster.text(f"flow start depot/fails --name {instance} --where name=w16")
    for instance in ("alarm", "silenced"):
        wait_for(f"the problem of {instance}", partial(has_event, "opened", instance))
    run_and_save(cluster, "flow stop silenced --wait")
    wait_for("the problem to end", partial(has_event, "resolved", "silenced"))


def populate(cluster: Cluster, fixtures: Path, port: int) -> tuple[dict[str, Any], list[str]]:
    """Starts and fills the cluster. Returns what a test needs to use it, and the ids of the entries of level 9."""
    access, site_entries = level_11.populate(cluster, fixtures, port)
    login = revoke_login(cluster)
    create_as_token(cluster)
    token = cluster.json("token create genf --scope join --label site=genf --uses 4 --expires 99y")["token"]
    access["settings"] |= start_site(cluster, token)
    stop_instances(cluster)
    spared = fail_secret(cluster, fixtures)
    adopt_project(cluster, fixtures, token)
    reboot = force_reboot(cluster, token)
    # Only for an absent worker does the cluster answer from its own copy of the settings.
    level_9.disconnect(cluster, "w18", "w18")
    announce_problems(cluster)
    wait_logged(cluster, "replaces_options", "missing_runtimes", "id_token", "keep_settings", "clearance")
    wait_logged(cluster, "adopt_accept", "permissions", "packed_images")
    access["problems"] = {
        "reads": {line: cluster.json(line) for line in READS},
        "events": cluster.lines("events --kind problem"),
        "settings": cluster.api(SETTINGS),
        "reboot": cluster.json(f"queue show {reboot}"),
        "login": login,
        "spared": spared,
    }
    return access, site_entries


def finish(cluster: Cluster, fixtures: Path, entries: list[str], access: dict[str, Any], files: list[str]) -> None:
    level_11.finish(cluster, fixtures, entries, access, ["w16", "w18", "joined-w16", "joined-w18", *files])


def data_dirs(cluster: Cluster, fixtures: Path) -> None:
    cluster.subnet = SUBNET
    access, entries = populate(cluster, fixtures, PORT)
    finish(cluster, fixtures, entries, access, [])
