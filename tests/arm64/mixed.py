"""Tests that an arm64 worker joins an x86-64 cluster, runs tasks and is upgraded with it. `run` sets up QEMU."""

import filecmp
import sys
from pathlib import Path

from harness import HERE, Cluster, Node, wait_for

X86, ARM = (Path(arg).resolve(strict=True) for arg in sys.argv[1:])
BINARY_DIRS = {"c1": X86, "w1": X86, "w2": ARM}


def joins(cluster):
    cluster.start([X86 / "longshore"], [X86 / "longshore"])
    token = cluster.json("token create site --scope join")["token"]
    cluster.text(f"join '{cluster.uri()}' --token {token} --name w2 --dir .", cli=ARM / "longshore")
    (cluster.dir / "worker.toml").rename(cluster.dir / "w2.toml")
    worker = cluster.nodes["w2"] = Node(cluster, "w2", ARM / "longshore")
    worker.data = cluster.dir / "data"
    worker.start()
    worker.wait_up()
    for name, arch in (("w1", "x86_64"), ("w2", "aarch64")):
        wait_for(f"{name} to report {arch}", lambda where=f"name={name} && arch={arch}": matches(cluster, where))


def matches(cluster, selector):
    return cluster.json(f"node list --where '{selector}'")


def runs_a_task(cluster):
    cluster.deploy(1)
    cluster.text("flow start ledger --name before --on all --wait")
    cluster.wait_tasks("before", "running", "running")
    assert "started" in cluster.text(f"task logs {task_on(cluster, 'before', 'w2')}")


def task_on(cluster, instance, node):
    return next(task["task"] for task in cluster.json(f"task list --instance {instance}") if task["node_name"] == node)


def upgrade(cluster, binary, subdir):
    """Upgrades all nodes in one wave, and checks that each stores the binary for its architecture under `subdir`."""
    lines = cluster.lines(f"node upgrade '{ARM / binary}' '{X86 / binary}' --batch 2")
    assert [line["state"] for line in lines] == ["running"] * 3 and lines[0]["node_name"] == "c1", lines
    for name, source_dir in BINARY_DIRS.items():
        (file,) = cluster.nodes[name].data.glob(f"{subdir}/*/{binary}")
        assert filecmp.cmp(file, source_dir / binary, shallow=False), f"{name} has the wrong {binary}"


def is_upgraded_without_restarting_its_task(cluster):
    before = cluster.report("before", "w2")
    mismatched = cluster.run(f"node upgrade '{X86 / 'longshore'}' '{ARM / 'longshore-flow'}'")
    assert mismatched.returncode == 1 and "are from different releases" in mismatched.stderr, mismatched.stderr
    upgrade(cluster, "longshore", "program")
    for node in cluster.nodes.values():
        cmdline = Path(f"/proc/{node.process.pid}/cmdline")
        wait_for(f"{node.name} to run the upgrade", lambda file=cmdline: "--upgrade=run" in file.read_text())
        node.wait_up()
    cluster.wait_tasks("before", "running", "running")
    assert cluster.report("before", "w2") == before and Path(f"/proc/{before['PID']}").exists()
    cluster.text("flow start ledger --name after --on all --wait")
    cluster.text("flow stop before --wait")


def runs_troy_with_an_upgraded_runtime(cluster):
    upgrade(cluster, "longshore-flow", "troy")
    cluster.text("kv put apps/lookup/price 42")
    cluster.text(f"app deploy '{HERE.parent.parent / 'examples/lookup'}'")
    cluster.text("flow start lookup --name troy --on all --wait")
    # A worker that had no Troy runtime advertises the new one after a few seconds.
    cluster.wait_tasks("troy", "running", "running")
    task = task_on(cluster, "troy", "w2")
    wait_for("the flow's output", lambda: "the price is 42" in cluster.text(f"task logs {task}"))


if __name__ == "__main__":
    with Cluster(X86 / "longshore") as test_cluster:
        for case in (joins, runs_a_task, is_upgraded_without_restarting_its_task, runs_troy_with_an_upgraded_runtime):
            print(f"the arm64 worker {case.__name__.replace('_', ' ')} ... ", end="", flush=True)
            case(test_cluster)
            print("ok", flush=True)
