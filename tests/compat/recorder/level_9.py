"""Feature level 9: the cluster of level 8, and a site with services, unfinished rollouts, an outbox and a queue."""

import signal
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from harness import Cluster, call, receive, wait_for

from . import level_5, level_8
from .output import archive_data_dirs, run_and_save, save, wait_logged

# Differs from that of level 8, so that the tests of both levels can run concurrently.
SUBNET = "127.229.9"
# Open for one second in four years.
WINDOW = "--window '0 3 29 2 *' --window-length 1s --time-zone local"
READS = ["app show depot", "node list", "webhook list", "service list"]
STREAMS = ["topic read orders", "topic read jobs --group billing", "topic read sales"]
TASKS = [("held", "w3"), ("held", "w4"), ("reverted", "w3"), ("reverted", "w4"), ("staged", "w4")]
CONFIG = """limits.stream_memory_mib = 64
worker = { max_connections = 99, site_listen = "127.0.0.1:9141", outbox = "5MiB", shell = true }
"""


def disconnect(cluster: Cluster, node: str, name: str) -> None:
    """Kills the process `node`, which the cluster knows as `name`. Its tasks keep running."""
    cluster.nodes[node].stop(signal.SIGKILL)
    wait_for(f"{name} to disconnect", lambda: cluster.json(f"node show {name}")["state"] == "not_connected")


def start_site(cluster: Cluster, fixtures: Path, port: int | None) -> dict[str, dict[str, str]]:
    """Starts w3, which provides a service, and w4. Returns their settings."""
    token = cluster.json("token create ulm --scope join --label site=ulm --uses 2 --expires 99y")["token"]
    settings = {name: cluster.join(name, token) for name in ("w3", "w4")}
    settings["w3"]["worker.site_listen"] = f"{cluster.subnet}.3:8141"
    for name in settings:
        cluster.add(name, cluster.cli, settings=settings[name])
    cluster.text("secret put vault/login", stdin="leaked")
    cluster.text("secret put vault/login --revoke", stdin="größe & co")
    run_and_save(cluster, "secret key rotate", "secret key save saved.key", "token create tunnel --scope forward")
    run_and_save(cluster, "topic create sales", "topic create returns", f"app deploy '{fixtures}/depot.tar'")
    args = f"--arg port={port}" if port else ""
    run_and_save(cluster, f"flow start depot/db --name db --on 1 --per site --where name=w3 {args} --wait")
    return settings


def start_rollouts(cluster: Cluster) -> None:
    """Leaves one rollout held after its canary, one staged, and one that w4 has rolled back locally."""
    run_and_save(
        cluster,
        "flow start depot --name held --where site=ulm --canary name=w3 --batch 50% --deadline 5m --wait",
        "flow start depot --name reverted --where site=ulm --auto-rollback --wait",
        f"flow start depot --name staged --where name=w4 {WINDOW} --wait",
    )
    # Both versions stay in use, because an unused one would expire.
    with (cluster.dir / "apps/depot/run.sh").open("a") as script:
        script.write("# Version 2.\n")
    run_and_save(cluster, "app deploy apps/depot", "flow upgrade staged", "flow upgrade db --detach")
    disconnect(cluster, "w4", "w4")
    run_and_save(cluster, "flow update held --arg banner=new --detach")
    run_and_save(cluster, "flow update reverted --arg fails_on=w4 --canary 1", "flow promote reverted")
    cluster.wait_rollout("held", "held")
    cluster.wait_rollout("db", "complete")
    before = cluster.stored_report("reverted", "w4")
    cluster.nodes["w4"].restart()
    cluster.stored_report("reverted", "w4", after=before)
    cluster.wait_tasks("reverted", "running", "running")
    wait_logged(cluster, "rolled_back", "promote", "key_rotation", "set_capacity", "set_site_addresses")


def fill_outbox(cluster: Cluster) -> None:
    """Delivers one record, leaves two in w4's outbox, and reports lost events."""
    socket = cluster.stored_report("staged", "w4")["SOCKET"]
    run_and_save(cluster, "topic delete returns")
    for request, body in (
        ("PUT /v1/delivery", {"losses": {"dropped": 3}, "drop_cause": "too old"}),
        ("POST /v1/topics/sales/records?buffer=true", b"coffee"),
        ("POST /v1/topics/returns/records?buffer=true&key=ulm", b"first"),
        ("POST /v1/topics/returns/records?buffer=true&key=ulm", b"second"),
    ):
        with call(socket, request, body) as response:
            assert response.status < 300, response.read()
    wait_for("the delivered record", lambda: cluster.lines("topic read sales"))
    wait_for("the backlog", lambda: cluster.json("flow show staged")["tasks"][0].get("outbox"))
    wait_for("the lost events", lambda: cluster.json("flow show staged")["tasks"][0]["dropped"])


def fill_queue(cluster: Cluster) -> list[str]:
    """Returns the ids of entries that are done on w3 and wait for w4. Finished entries would expire after 30 days."""
    disconnect(cluster, "w4", "w4")
    cancelled = cluster.text("exec --queue w4 -- false").strip()
    options = "--queue --where site=ulm --expires 365d"
    entries = [
        cluster.text(f"file send {options} apps/depot/stock").strip(),
        cluster.text(f"exec {options} -i -- cat", stdin="typed\n").strip(),
    ]
    wait_for("the outcomes", lambda: all(cluster.json(f"queue show {each}")["counts"]["done"] for each in entries))
    run_and_save(cluster, f"queue cancel {cancelled}")
    return entries


def replace_machine(cluster: Cluster) -> str:
    """Replaces the lost worker w2, and returns an unused token that replaces it again."""

    def create_token(name: str) -> str:
        return str(cluster.json(f"token create {name} --scope join --replaces w2 --expires 99y")["token"])

    cluster.launch("w5", cluster.cli, settings={"node.name": "w2"} | cluster.join("w2", create_token("used")))
    wait_for("the replacement", lambda: cluster.json("node show w2")["state"] == "standby")
    disconnect(cluster, "w5", "w2")
    return create_token("spare")


def stop_webhook(cluster: Cluster) -> None:
    url = f"http://{cluster.subnet}.2:18139/archived"
    run_and_save(cluster, f"webhook add archived {url} --kind topic", "topic create announced")
    receive(urlsplit(url), 410)
    wait_for("the webhook to stop", lambda: cluster.lines("events --kind webhook.stopped"))


def site_responses(cluster: Cluster, entries: list[str]) -> dict[str, Any]:
    reads = {line: cluster.json(line) for line in READS}
    for node in reads["node list"]:
        node.pop("machine", None)  # Describes the recording machine.
    return {
        "reads": reads,
        "streams": {line: cluster.lines(line) for line in STREAMS},
        "queue": [cluster.json(f"queue show {entry}") for entry in entries],
        "tasks": TASKS,
    }


def populate(cluster: Cluster, fixtures: Path, port: int | None = None) -> tuple[dict[str, Any], list[str]]:
    """Starts and fills the cluster. Returns what a test needs to use it, and the ids of the queue's entries."""
    access = level_8.populate(cluster, fixtures)
    (cluster.dir / "config/conf.d/0.5").mkdir()
    (cluster.dir / "config/conf.d/0.5/site.toml").write_text(CONFIG)
    level_5.write_topics(cluster)
    stop_webhook(cluster)
    access["settings"] |= start_site(cluster, fixtures, port)
    start_rollouts(cluster)
    fill_outbox(cluster)
    entries = fill_queue(cluster)
    access["replace"] = replace_machine(cluster)
    return access, entries


def finish(cluster: Cluster, fixtures: Path, entries: list[str], access: dict[str, Any], files: list[str]) -> None:
    run_and_save(cluster, "snapshot save saved.snap")
    save(fixtures / "answers.json", level_8.responses(cluster) | access | {"site": site_responses(cluster, entries)})
    archive_data_dirs(cluster, fixtures, [*level_8.FILES, "w3", "w4", "joined-w3", "joined-w4", *files])


def data_dirs(cluster: Cluster, fixtures: Path) -> None:
    cluster.subnet = SUBNET
    access, entries = populate(cluster, fixtures)
    finish(cluster, fixtures, entries, access, [])
