"""Feature level 2: keys, credentials, flows and lost nodes. The log gets every command of that level."""

import shutil
import signal
from pathlib import Path

from harness import HERE, Cluster, wait_for
from tour import TXN

from .output import archive_data_dirs, run_and_save, save, wait_logged

READS = [
    *("kv list stored/", "kv lease list", "token list", "credential list", "cluster quota"),
    *("app list", "app show ledger", "app show boxed", "flow list", "node list"),
]


def write_keys(cluster: Cluster) -> None:
    cluster.api("PUT /v1/cluster/limits", {"quota": 2**28, "write_limit": 9000, "worker_limit": 99, "outcomes": 200000})
    cluster.api("PUT /v1/kv/stored/bytes", b"\xff\x00\n")
    renewed, revoked = (cluster.json("kv lease grant 24h")["lease"] for _ in range(2))
    run_and_save(
        cluster, "kv put t/a 1", "kv put stored/größe ''", "kv put stored/text old", "kv put t/short 1 --lease 1s"
    )
    cluster.api("POST /v1/kv/txn", TXN)
    cluster.api("POST /v1/kv/txn", {"if": [{"key": "t/a", "revision": 999}], "else": [{"get": "t/a"}]})
    run_and_save(
        cluster, f"kv put stored/leased 1 --lease {renewed}", f"kv lease keep {renewed}", f"kv lease revoke {revoked}"
    )
    assert cluster.run("kv cas stored/text refused --revision 999").returncode != 0
    run_and_save(cluster, "kv cas stored/text new --expect old", "kv delete t/a")


def grant_access(cluster: Cluster) -> None:
    (cluster.dir / "init/ci.token").write_text(cluster.text("token create ci --scope operate --expires 99y"))
    run_and_save(cluster, "token create boss --scope admin", "token create gone --scope read", "token revoke gone")
    token = cluster.json("token create site --scope join --uses 5 --expires 99y")["token"]
    run_and_save(
        cluster, f"join {cluster.uri()} --token {token} --name w9 --labels a=b --exec any --forward 22 --dir joined"
    )
    secret = cluster.dir / "init/bound.secret"
    secret.write_text(cluster.text("credential create worker --name bound --node w3 --iterations 4096"))
    secret.chmod(0o600)
    bound = {"auth.secret_file": "init/bound.secret", "auth.credential": "bound", "node.ephemeral": True}
    cluster.add("w3", cluster.cli, settings=bound).stop()
    run_and_save(cluster, "credential create client --name tool --iterations 4096", "credential revoke tool")
    # After this rotation, w1 can authenticate only with the secret in its data directory.
    run_and_save(cluster, "credential rotate client", "credential rotate worker")
    wait_for("the rotation", lambda: cluster.run("credential rotate worker --finish").returncode == 0)


def run_flows(cluster: Cluster, fixtures: Path) -> None:
    run_and_save(cluster, f"app deploy '{fixtures}/ledger.tar'", f"app deploy '{fixtures}/boxed.tar'")
    run_and_save(cluster, "flow start boxed --name unplaced --on 2 --paused --where '!(ram<16) && site!=live-*'")
    run_and_save(cluster, "node label w1 rack=7 gpu spare", "node label w1 spare-", "node standby w1")
    run_and_save(cluster, "flow start ledger --name moved --on one --wait", "node ready w1")
    run_and_save(cluster, "flow start ledger --name parts --on partitions:4 --wait")
    run_and_save(cluster, "flow start ledger --name web --where rack=7 --arg count=4 --arg text=4.20 --wait")
    run_and_save(cluster, "flow start ledger --name waits --on one --when-lost wait --where name=w1 --wait")
    run_and_save(cluster, "flow start ledger --name stopped --where name=w1 --wait", "flow stop stopped --wait")
    cluster.deploy(2)
    run_and_save(cluster, "flow upgrade web --batch 50% --max-failures 1 --deadline 5m", "flow rollback web --batch 1")
    run_and_save(cluster, "flow upgrade web --to 2", "flow pause web --wait")
    task = cluster.report("web")["LONGSHORE_TASK"]
    run_and_save(cluster, "flow resume web --wait", f"task stop {task}")
    run_and_save(cluster, f"task restart {task}", "request w1 ledger stored", "node drain w1 --deadline 20s")
    run_and_save(cluster, "node ready w1", "flow start ledger/once --name done --where name=w1")
    run_and_save(cluster, "flow start ledger/fails --name failed --where name=w1 --arg room=7")


def fail_nodes(cluster: Cluster) -> None:
    cluster.add("c2", cluster.cli).stop(signal.SIGKILL)
    wait_for("the removal of c2", lambda: cluster.run("node remove c2").returncode == 0)
    # Break w2's archive cache, so that its next task reports a problem.
    cache = cluster.nodes["w2"].data / "cache"
    cache.rename(cache.with_name("aside"))
    cache.touch()
    cluster.deploy(0, "removed")
    run_and_save(cluster, "flow start removed --name stuck --where name=w2")
    for number in range(1, 13):
        cluster.deploy(number, "removed")
    wait_logged(cluster, "note_problem")
    run_and_save(cluster)
    run_and_save(cluster, "flow stop stuck --wait")
    cluster.nodes["w2"].stop(signal.SIGKILL)
    wait_logged(cluster, "close_workers")
    run_and_save(cluster)
    wait_logged(cluster, "release_workers", "drop_versions", "forget_workers")
    run_and_save(cluster, "app remove removed", "node remove w2")


def data_dirs(cluster: Cluster, fixtures: Path) -> None:
    cluster.start([cluster.cli], [cluster.cli, cluster.cli], {"control.voters": 1, "timers.ephemeral_grace": "2s"})
    write_keys(cluster)
    grant_access(cluster)
    run_flows(cluster, fixtures)
    fail_nodes(cluster)
    for instance in ("moved", "parts", "web", "waits"):
        cluster.wait_tasks(instance, "running")
    cluster.wait_tasks("done", "complete")
    cluster.wait_tasks("failed", "failed")
    run_and_save(cluster, "snapshot save saved.snap", "snapshot restore saved.snap --data restored")
    shutil.copyfile(cluster.dir / "saved.snap", fixtures / "saved.snap")
    shutil.copytree(HERE / "config", cluster.dir / "config")
    configs = ["init/control.toml", "init/worker.toml", "joined/worker.toml", "config/every-key.toml"]
    responses = {
        "reads": {line: cluster.json(line) for line in READS},
        "configs": {file: cluster.json(f"config show -c {file}") for file in configs},
        "snapshot": cluster.json("snapshot verify saved.snap"),
    }
    for node in responses["reads"]["node list"]:
        node.pop("machine", None)  # Describes the recording machine, and is not stored.
    save(fixtures / "answers.json", responses)
    archive_data_dirs(cluster, fixtures, ["c1", "w1", "restored", "states", "init", "joined", "config"])
