"""Saves a cluster's archives, responses, snapshots and data directories as fixtures."""

import json
import os
import re
import shutil
import tarfile
from functools import partial
from pathlib import Path

from harness import Cluster, wait_for


def save(path: Path, value: object) -> None:
    text = json.dumps(value, indent=1, ensure_ascii=False, default=lambda words: " ".join(sorted(words)))
    path.write_text(text + "\n", encoding="utf-8")


def pack(apps: list[str], cluster: Cluster, fixtures: Path) -> None:
    # Compose is often installed there.
    cluster.env["PATH"] += ":/usr/local/bin"
    for app in apps:
        cluster.text(f"app pack apps/{app} -o {app}.tar")
        save(fixtures / f"{app}.json", cluster.json(f"app inspect {app}.tar"))
        shutil.copyfile(cluster.dir / f"{app}.tar", fixtures / f"{app}.tar")


def wait_logged(cluster: Cluster, *commands: str) -> None:
    def is_logged(command: str) -> bool:
        return any(command.encode() in file.read_bytes() for file in cluster.dir.glob("c1/log/*.seg"))

    for command in commands:
        wait_for(f"{command} in the log", partial(is_logged, command))


def run_and_save(cluster: Cluster, *lines: str) -> None:
    """Runs CLI commands, then saves a snapshot of the resulting state for the replay test."""
    for line in lines:
        cluster.text(line)
    (cluster.dir / "states").mkdir(exist_ok=True)
    cluster.text(f"snapshot save states/{len(os.listdir(cluster.dir / 'states')):02}.snap")


def clear_file_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    return entry


def add_data_dirs(cluster: Cluster, archive: tarfile.TarFile, names: list[str]) -> None:
    # Simulate a power failure, so that the task records still say "running".
    cluster.kill_all()
    # A control node caches its own binary as a base for differences. That is too large to commit.
    for binary in cluster.dir.glob("c1/binaries/*"):
        binary.unlink()
    # This is the only edit to a recorded file: strip this script's own cgroup from the tasks' cgroup paths.
    for plan in cluster.dir.glob("w*/tasks/*/run.json"):
        plan.write_bytes(re.sub(rb'(/sys/fs/cgroup/[^/"]+)/[^"]+(/longshore-)', rb"\1\2", plan.read_bytes()))
    for name in names:
        archive.add(cluster.dir / name, name, filter=clear_file_owner)


def archive_data_dirs(cluster: Cluster, fixtures: Path, names: list[str]) -> None:
    with tarfile.open(fixtures / "folders.tar.gz", "w:gz", format=tarfile.GNU_FORMAT) as archive:
        add_data_dirs(cluster, archive, names)
        cluster.nodes["c1"].restart()
        archive.add(cluster.compact(), "compacted.snap", filter=clear_file_owner)
