"""Records the fixtures with the binary in LONGSHORE_OLD. Run it with `just fixtures [PART…]`."""

import gzip
import json
import os
import re
import shutil
import signal
import sys
import tarfile
from pathlib import Path

from harness import FIXTURES, HERE, RELEASES, Cluster, binary_from_env, feature_level, release, wait_for
from tour import TXN, Tour, recorded_shapes, usage

OLD = binary_from_env("OLD")
LEVEL = feature_level(OLD)
RELEASE = release(OLD)
OUT_DIR = RELEASES[RELEASE]
# Task records contain absolute paths and PATH, so both are fixed to make recordings machine-independent.
RECORDING_DIR = Path("/tmp/longshore-fixtures")
os.environ["PATH"] = "/usr/bin:/bin"
READS = [
    *("kv list stored/", "kv lease list", "token list", "credential list", "cluster quota"),
    *("app list", "app show ledger", "app show boxed", "flow list", "node list"),
]


def save(path, value):
    text = json.dumps(value, indent=1, ensure_ascii=False, default=lambda words: " ".join(sorted(words)))
    path.write_text(text + "\n", encoding="utf-8")


def pack(cluster, *apps):
    for app in apps:
        cluster.text(f"app pack apps/{app} -o {app}.tar")
        save(OUT_DIR / f"{app}.json", cluster.json(f"app inspect {app}.tar"))
        shutil.copyfile(cluster.dir / f"{app}.tar", OUT_DIR / f"{app}.tar")


def archives(cluster):
    pack(cluster, "ledger", "boxed")


def troy(cluster):
    pack(cluster, "ticker")


def interface(cluster):
    save(OUT_DIR / "usage.json", usage(cluster))
    cluster.start([OLD], [OLD])
    seen = Tour(cluster, LEVEL).run()
    earlier = recorded_shapes(max((each for each in RELEASES if each < RELEASE), default=()))
    # Progress lines appear only if a transfer is slow.
    added = {step: words - {".received:number"} - earlier.get(step, set()) for step, words in seen.items()}
    save(OUT_DIR / "shapes.json", {step: words for step, words in added.items() if words})
    if OUT_DIR != FIXTURES:
        document = json.dumps(cluster.api("GET /v1/openapi.json"))
        (OUT_DIR / "openapi.json.gz").write_bytes(gzip.compress(document.encode(), mtime=0))


def wait_logged(cluster, *commands):
    for command in commands:
        wait_for(
            f"{command} in the log",
            lambda name=command: any(name.encode() in file.read_bytes() for file in cluster.dir.glob("c1/log/*.seg")),
        )


def run_and_save(cluster, *lines):
    """Runs CLI commands, then saves a snapshot of the resulting state for the replay test."""
    for line in lines:
        cluster.text(line)
    (cluster.dir / "states").mkdir(exist_ok=True)
    cluster.text(f"snapshot save states/{len(os.listdir(cluster.dir / 'states')):02}.snap")


def write_keys(cluster):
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


def grant_access(cluster):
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
    cluster.add("w3", OLD, settings=bound).stop()
    run_and_save(cluster, "credential create client --name tool --iterations 4096", "credential revoke tool")
    # After this rotation, w1 can authenticate only with the secret in its data directory.
    run_and_save(cluster, "credential rotate client", "credential rotate worker")
    wait_for("the rotation", lambda: cluster.run("credential rotate worker --finish").returncode == 0)


def run_flows(cluster):
    run_and_save(cluster, f"app deploy '{FIXTURES}/ledger.tar'", f"app deploy '{FIXTURES}/boxed.tar'")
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


def fail_nodes(cluster):
    cluster.add("c2", OLD).stop(signal.SIGKILL)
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


def data_dirs(cluster):
    cluster.start([OLD], [OLD, OLD], {"control.voters": 1, "timers.ephemeral_grace": "2s"})
    for part in (write_keys, grant_access, run_flows, fail_nodes):
        part(cluster)
    for instance in ("moved", "parts", "web", "waits"):
        cluster.wait_tasks(instance, "running")
    cluster.wait_tasks("done", "complete")
    cluster.wait_tasks("failed", "failed")
    run_and_save(cluster, "snapshot save saved.snap", "snapshot restore saved.snap --data restored")
    shutil.copyfile(cluster.dir / "saved.snap", FIXTURES / "saved.snap")
    shutil.copytree(HERE / "config", cluster.dir / "config")
    configs = ["init/control.toml", "init/worker.toml", "joined/worker.toml", "config/every-key.toml"]
    responses = {
        "reads": {line: cluster.json(line) for line in READS},
        "configs": {file: cluster.json(f"config show -c {file}") for file in configs},
        "snapshot": cluster.json("snapshot verify saved.snap"),
    }
    for node in responses["reads"]["node list"]:
        node.pop("machine", None)  # Describes the recording machine, and is not stored.
    save(FIXTURES / "answers.json", responses)
    archive_data_dirs(cluster, FIXTURES, ["c1", "w1", "restored", "states", "init", "joined", "config"])


def archive_data_dirs(cluster, fixtures, names):
    # Simulate a power failure, so that the task records still say "running".
    cluster.kill_all()
    # This is the only edit to the recorded data: strip this script's own cgroup from the tasks' cgroup paths.
    for plan in cluster.dir.glob("w1/tasks/*/run.json"):
        plan.write_bytes(re.sub(rb'(/sys/fs/cgroup/[^/"]+)/[^"]+(/longshore-)', rb"\1\2", plan.read_bytes()))

    def clear_file_owner(entry):
        entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
        return entry

    with tarfile.open(fixtures / "folders.tar.gz", "w:gz", format=tarfile.GNU_FORMAT) as archive:
        for name in names:
            archive.add(cluster.dir / name, name, filter=clear_file_owner)
        cluster.nodes["c1"].restart()
        archive.add(cluster.compact(), "compacted.snap", filter=clear_file_owner)


def main(fixtures, *parts):
    assert fixtures == OUT_DIR, f"{OLD} is not release {fixtures.name}"
    parts = {part.__name__: part for part in parts}
    OUT_DIR.mkdir(exist_ok=True)
    for part in [parts[name] for name in sys.argv[1:] or parts]:
        RECORDING_DIR.mkdir()
        with Cluster(OLD, RECORDING_DIR) as cluster:
            part(cluster)


if __name__ == "__main__":
    main(FIXTURES, archives, troy, data_dirs, interface)
