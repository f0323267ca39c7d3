"""Feature level 10: the cluster of level 9 in strict mode, with held machines, narrow rights and incidents."""

import shutil
from pathlib import Path
from typing import Any

from harness import Cluster, call, wait_for

from . import level_9
from .output import run_and_save, wait_logged

# These differ from those of level 9, so that the tests of both levels can run concurrently.
SUBNET = "127.229.10"
PORT = 18142
CONFIG = 'worker = { journal = true, runtimes = ["exec", "compose"] }\n'
READS = ["app show kiosk", "app show stack", "cluster strict", "kv list apps/kiosk/"]
STREAMS = ["topic read tips", "topic read news --group kiosk"]


def make_tokens(cluster: Cluster) -> None:
    """Leaves a token with a maker and an ancestor, and revokes a tree."""
    api, token = f"https://{cluster.subnet}.1:8138", cluster.dir / "maker.token"
    tokens = {"boss": cluster.text("token create boss --scope admin")}
    for name, maker in (("deputy", "boss"), ("clerk", "deputy"), ("fired", "boss"), ("heir", "fired")):
        token.write_text(tokens[maker])
        cluster.text(f"context add maker --api {api} --token-file {token} --ca-file c1/tls.crt")
        tokens[name] = cluster.text(f"token create {name} --scope admin --context maker", at=None)
        cluster.text("context remove maker")
    cluster.text("token revoke fired --cascade")


def hold(cluster: Cluster, node: str, token: str) -> dict[str, str]:
    """Starts a machine that waits for admission as new-NODE. Returns its settings."""
    settings = {"node.name": f"new-{node}"} | cluster.join(f"new-{node}", token)
    cluster.launch(node, cluster.cli, settings=settings)
    wait_for(f"{node} to wait", lambda: f"new-{node}" in cluster.text("node waiting"))
    return settings


def admit_machines(cluster: Cluster) -> dict[str, dict[str, str]]:
    """Admits w6 and w7, locks out a third machine, and leaves w10 waiting. Returns the settings of w6 and w10."""
    token = cluster.json("token create image --scope join --hold --uses 9 --expires 99y")["token"]
    settings = {node: hold(cluster, node, token) for node in ("w6", "w7", "w8", "w10", "w11")}
    run_and_save(cluster, *(f"node admit new-{node} --name {node} --label site=rom" for node in ("w6", "w7")))
    cluster.text("node remove new-w11 --revoke")
    for node in ("w6", "w7"):
        cluster.nodes[node].wait_up()
    return {node: settings[node] for node in ("w6", "w10")}


def use_rights(cluster: Cluster, fixtures: Path) -> None:
    run_and_save(
        cluster,
        *("topic create tips", "topic create news", "topic append news one", "topic append news two"),
        *(f"app deploy '{fixtures}/kiosk.tar'", f"app deploy '{fixtures}/stack.tar'"),
        *("flow start kiosk --where site=rom --wait", "flow start stack --where site=nowhere"),
        *("flow start kiosk/backup --name backup --where name=w6 --wait", "flow run backup --wait"),
    )
    socket = cluster.stored_report("kiosk", "w6")["SOCKET"]
    commit = {"commit": "news", "group": "kiosk", "partition": 0, "offset": 1}
    for request, body in (
        ("PUT /v1/kv/sites/rom/open", b"yes"),
        ("POST /v1/topics/tips/records", b"direct"),
        ("POST /v1/topics/tips/records?buffer=true", b"buffered"),
        ("POST /v1/kv/txn", {"then": [commit]}),
    ):
        with call(socket, request, body) as response:
            assert response.status < 300, response.read()
    wait_for("the buffered record", lambda: len(cluster.lines("topic read tips")) == 2)


def lose_data(cluster: Cluster) -> None:
    """Leaves one incident that is dismissed, and one that is not."""
    for instance in ("dismissed", "wiped"):
        start = f"flow start kiosk --name {instance} --where name=w6 --wait"
        cluster.text(start)
        cluster.stored_report(instance, "w6")
        # The worker notices the files when the task ends.
        cluster.text(f"flow stop {instance} --wait")
        for directory in cluster.dir.glob(f"w6/tasks/{instance}-*/data/kiosk"):
            shutil.rmtree(directory)
        cluster.text(start)
    wait_for("the incidents", lambda: {"dismissed", "wiped"} <= cluster.instances_with("data_lost"))
    run_and_save(cluster, "status ack data_lost dismissed", "flow stop dismissed --wait", "flow stop wiped --wait")
    cluster.text("node standby w6")
    cluster.text("node ready w6 --empty")


def replace_machine(cluster: Cluster) -> None:
    """Leaves a replacement of w7 that waits for its data."""
    level_9.disconnect(cluster, "w7", "w7")
    run_and_save(cluster, "node admit new-w8 --replaces w7")
    wait_for("the replacement", lambda: cluster.json("node show w7").get("missing_data"))
    level_9.disconnect(cluster, "w8", "w7")


def populate(cluster: Cluster, fixtures: Path, port: int) -> tuple[dict[str, Any], list[str]]:
    """Starts and fills the cluster. Returns what a test needs to use it, and the ids of the queue's entries."""
    access, entries = level_9.populate(cluster, fixtures, port)
    (cluster.dir / "config/conf.d/0.6").mkdir()
    (cluster.dir / "config/conf.d/0.6/journal.toml").write_text(CONFIG)
    make_tokens(cluster)
    access["settings"] |= admit_machines(cluster)
    cluster.text("cluster strict on")
    use_rights(cluster, fixtures)
    lose_data(cluster)
    replace_machine(cluster)
    wait_logged(cluster, "planned", "by_task", "admit_as", "set_strict", "revoke_token_tree")
    wait_logged(cluster, "dismiss_incidents", "accept_empty_data")
    return access, entries


def finish(cluster: Cluster, fixtures: Path, entries: list[str], access: dict[str, Any], files: list[str]) -> None:
    strict: dict[str, Any] = {
        "reads": {line: cluster.json(line) for line in READS},
        "streams": {line: cluster.lines(line) for line in STREAMS},
    }
    files = ["w6", "w10", "joined-new-w6", "joined-new-w10", *files]
    level_9.finish(cluster, fixtures, entries, access | {"strict": strict}, files)


def data_dirs(cluster: Cluster, fixtures: Path) -> None:
    cluster.subnet = SUBNET
    access, entries = populate(cluster, fixtures, PORT)
    finish(cluster, fixtures, entries, access, [])
