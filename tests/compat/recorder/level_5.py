"""Feature level 5: topics, events, webhooks and pinned data."""

import shutil
from pathlib import Path

from harness import Cluster, call

from .output import archive_data_dirs, run_and_save, save, wait_logged

# Nothing listens here during the recording, so the webhook's events stay pending.
WEBHOOK = "http://127.229.0.1:18139/hook?token=of-the-fixture"
READS = [
    *("topic show orders", "topic show jobs", "topic show recent", "topic quota"),
    *("app list", "app show pinned", "flow list", "token list"),
]
STREAMS = ["topic read orders", "topic read jobs --group billing", "topic read recent", "events --kind app"]


def write_topics(cluster: Cluster) -> None:
    run_and_save(
        cluster, "topic quota 256MiB", "topic create orders --partitions 4", "topic create jobs --keep consumed"
    )
    run_and_save(cluster, "topic create recent --keep 3", "topic create brief --keep 1s", "topic create gone")
    run_and_save(
        cluster, *(f"topic append {topic} --key shop-{n} größe-{n}" for n in range(5) for topic in ("orders", "recent"))
    )
    run_and_save(cluster, "topic append brief old", *(f"topic append jobs job-{n}" for n in range(4)))
    cluster.api("POST /v1/topics/orders/records", b"\xff\x00\n")
    run_and_save(
        cluster, "topic commit jobs billing 1", "topic commit orders gone start", "topic delete-group orders gone"
    )
    commit = {"commit": "jobs", "group": "billing", "partition": 0, "offset": 2, "expect": 1}
    cluster.api(
        "POST /v1/kv/txn", {"then": [{"put": "total", "value": "2"}, {"append": "orders", "value": "x"}, commit]}
    )
    wait_logged(cluster, "expire")
    run_and_save(cluster, "topic update recent --keep 2", "topic delete gone")


def run_flows(cluster: Cluster) -> None:
    app = cluster.dir / "apps/pinned"
    shutil.copytree(cluster.dir / "apps/ledger", app)
    (app / "link").symlink_to("run.sh")
    flow = 'entry = ["./run.sh"]\nready = "socket"\nstop.timeout = "20s"\ntopics = ["orders"]\nargs.count = 3\n'
    (app / "app.toml").write_text(f'name = "pinned"\n[flows.db]\n{flow}data = "pinned"\n[flows.main]\n{flow}')
    run_and_save(cluster, "app deploy apps/pinned", "node label w1 ram=32")
    run_and_save(cluster, "flow start pinned/db --name db --on one --where 'ram>=16' --wait")
    run_and_save(cluster, "flow start pinned/main --name parts --on partitions:orders --arg count=4 --wait")
    (app / "release").write_text("2\n")
    run_and_save(cluster, "app deploy apps/pinned", "flow upgrade parts", "flow rollback parts", "flow upgrade parts")
    cluster.deploy(1, "purged")
    run_and_save(cluster, "flow start purged --on one --wait", "flow stop purged --wait", "data remove purged w1")
    request_id = {"X-Longshore-Request-Id": "01ARZ3NDEKTSV4RRFFQ69G5FAV"}
    call(cluster.nodes["c1"].socket, "DELETE /v1/topics/brief", headers=request_id).close()
    wait_logged(cluster, "set_data_location", "response")
    run_and_save(cluster, "app remove purged --purge")


def data_dirs(cluster: Cluster, fixtures: Path) -> None:
    cluster.start([cluster.cli], [cluster.cli], {"control.voters": 1})
    cluster.wait_level(5)
    key = cluster.text(f"webhook add ops '{WEBHOOK}' --kind app").strip()
    run_and_save(
        cluster, f"webhook add gone '{WEBHOOK}'", "webhook remove gone", "token create ci --scope operate --expires 99y"
    )
    write_topics(cluster)
    run_flows(cluster)
    run_and_save(cluster, "snapshot save saved.snap")
    responses = {
        "reads": {line: cluster.json(line) for line in READS},
        "streams": {line: cluster.lines(line) for line in STREAMS},
        "webhook": {"url": WEBHOOK, "key": key},
    }
    save(fixtures / "answers.json", responses)
    archive_data_dirs(cluster, fixtures, ["c1", "w1", "states", "init", "saved.snap"])
