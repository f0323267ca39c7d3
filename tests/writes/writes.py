"""Counts the bytes that a worker writes to its disk, and extrapolates them to a day.

Each case has a worker whose data directory is a journalled ext4 on a loop device. The count is that of the device, so
it includes the file system's journal and metadata.
"""

import argparse
import contextlib
import os
import subprocess
import sys
import time
from pathlib import Path

from harness import Cluster, wait_for

MAX_MB_PER_DAY = 300
SECTOR_BYTES = 512
# A crash loop needs this long to reach its longest delay between restarts.
WARM_UP_SECONDS = 150
FLOWS = {
    "idle": 'entry = ["/bin/sleep", "infinity"]',
    "job": 'entry = ["/bin/echo", "done"]\nschedule = { cron = "* * * * *" }',
    "crash": 'entry = ["/bin/sh", "-c", "echo failed; exit 1"]',
}


def mount_disk(path: Path, cleanup: contextlib.ExitStack) -> Path:
    """Mounts a new file system, and returns the file with its device's counters."""
    image = path.with_suffix(".img")
    path.mkdir()
    # Lazy initialization would write inode tables during the measurement.
    options = "lazy_itable_init=0,lazy_journal_init=0"
    subprocess.run(["mkfs.ext4", "-q", "-b", "4096", "-E", options, image, "512M"], check=True, capture_output=True)
    subprocess.run(["mount", "-o", "loop", image, path], check=True)
    cleanup.callback(subprocess.run, ["umount", "--lazy", path], check=True)
    device = path.stat().st_dev
    return Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")


def bytes_written(counters: Path) -> int:
    return int(counters.read_text().split()[6]) * SECTOR_BYTES


def start_case(cluster: Cluster, name: str, worker: str) -> None:
    cluster.add(worker, cluster.cli)
    app = cluster.dir / "apps" / name
    app.mkdir()
    (app / "app.toml").write_text(f'name = "{name}"\n[flows.main]\n{FLOWS[name]}\n')
    cluster.text(f"app deploy {app}")
    cluster.text(f"flow start {name} --on all --where name={worker}")
    wait_for(f"the task of {name}", lambda: cluster.json(f"task list --instance {name}"))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--minutes", type=int, default=10)
    options = parser.parse_args()
    binary = options.binary.resolve()
    with Cluster(binary) as cluster, contextlib.ExitStack() as cleanup:
        cluster.start([binary])
        disks = {}
        for number, name in enumerate(FLOWS, 1):
            disks[name] = mount_disk(cluster.dir / f"w{number}", cleanup)
            start_case(cluster, name, f"w{number}")
        time.sleep(WARM_UP_SECONDS)
        before = {name: bytes_written(disk) for name, disk in disks.items()}
        time.sleep(60 * options.minutes)
        scale = 24 * 60 / options.minutes / 1e6
        daily = {name: (bytes_written(disk) - before[name]) * scale for name, disk in disks.items()}
        cluster.kill_all()
    for name, megabytes in daily.items():
        print(f"{name:6} {megabytes:5.0f} MB a day")
    return int(max(daily.values()) > MAX_MB_PER_DAY)


if __name__ == "__main__":
    sys.exit(main())
