"""Records one cluster that every release up to 0.9.0 has run in turn. Its worker w1 stays at the first release."""

import tarfile
from collections.abc import Callable
from pathlib import Path

from harness import RELEASES, Cluster, feature_level

from .output import add_data_dirs, run_and_save, save

LAST_RELEASE = (0, 9, 0)
TOPICS_LEVEL = 5


def use_release(cluster: Cluster, name: str) -> None:
    """Changes something of each kind that all releases have, on both workers."""
    cluster.deploy(name)
    run_and_save(
        cluster,
        f"kv put releases/{name} stored",
        f"node label w1 last={name}",
        f"flow start ledger --name of-{name} --on all --wait",
        f"token create of-{name} --scope read",
    )
    cluster.deploy(f"{name}, changed")
    run_and_save(cluster, f"flow upgrade of-{name}", f"flow pause of-{name}", f"flow resume of-{name}")
    if feature_level(cluster.cli) >= TOPICS_LEVEL:
        run_and_save(cluster, f"topic create of-{name}", f"topic append of-{name} stored")
    # The next release takes over in the middle of this rollout.
    run_and_save(cluster, "flow upgrade web --batch 1 --detach")


def record(build: Callable[[str], Path], cluster: Cluster, fixtures: Path) -> None:
    for version, directory in RELEASES.items():
        if version > LAST_RELEASE:
            break
        cluster.cli = build(directory.name)
        if cluster.nodes:
            cluster.nodes["c1"].restart(cluster.cli)
            cluster.wait_level(feature_level(cluster.cli))
            cluster.nodes["w1"].wait_up()
            cluster.nodes["w2"].restart(cluster.cli)
            cluster.wait_rollout("web", "complete")
        else:
            cluster.start([cluster.cli], [cluster.cli] * 2)
            cluster.deploy("first")
            cluster.text("flow start ledger --name web --on all --wait")
        use_release(cluster, "-".join(map(str, version)))
    cluster.wait_rollout("web", "complete")
    run_and_save(cluster)
    reads = {line: cluster.json(line) for line in ("kv list releases/", "app list", "topic show of-0-2-0")}
    save(fixtures / "lifetime.json", {"reads": reads, "events": cluster.lines("events")})
    with tarfile.open(fixtures / "lifetime.tar.gz", "w:gz", format=tarfile.GNU_FORMAT) as archive:
        add_data_dirs(cluster, archive, ["c1", "w1", "init", "states"])
