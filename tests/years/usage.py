"""Measures the memory, descriptors and disk use of nodes, and checks that they are level."""

import contextlib
import re
import statistics
import subprocess
from pathlib import Path

from fleet import CONTROLS, KEPT_SNAPSHOTS, Fleet
from leaks import MAX_GROWTH, report

# A year's figure is the median of its last samples, because caches and allocators fill and drain.
SAMPLES = 7
MEMORY, DESCRIPTORS, FILES, SNAPSHOTS = "KiB of memory", "descriptors", "KiB of files", "KiB of snapshots"
# The event history, the Raft log and the tasks' logs are limited by size alone, and three sites reach none of those
# limits in three years. So they are only reported, and a figure may grow by the copies of the history that it contains.
HISTORY, LOGS = "KiB of history", "KiB of logs"
# For memory, this is the factor in "Sizing a control node" in docs/reference/limits.md.
HISTORY_COPIES = {MEMORY: 2, SNAPSHOTS: KEPT_SNAPSHOTS}
# Removed archives stay for a few real seconds, which are days here.
FILES_SLACK_KIB = 64
# The cache of differences has three files open for each of its 32 pairs of versions, for five real minutes.
MAX_CACHE_DESCRIPTORS = 3 * 32


def disk_kib(*paths: Path) -> int:
    # A file may vanish while `du` runs. It then fails, but still prints the total.
    result = subprocess.run(["du", "--summarize", "--total", "-k", *paths], capture_output=True, check=False)
    return int(result.stdout.split()[-2])


def count_descriptors(process: Path, data: Path) -> int:
    targets = []
    for descriptor in (process / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            targets.append(descriptor.readlink())
    cached = sum(target.parent in (data / "blobs", data / "files") for target in targets)
    return len(targets) - min(cached, MAX_CACHE_DESCRIPTORS)


def measure(fleet: Fleet, name: str) -> dict[str, int]:
    node = fleet.nodes[name]
    process = Path(f"/proc/{node.process.pid}")
    (memory,) = re.findall(r"Anonymous: +(\d+)", (process / "smaps_rollup").read_text())
    figures = {MEMORY: int(memory), DESCRIPTORS: count_descriptors(process, node.data)}
    # The copy of the binary and the worker's reserve have fixed sizes, which would hide the growth of everything else.
    if name in CONTROLS:
        fixed, logs = node.data / "binaries", [node.data / "log"]
        figures[SNAPSHOTS] = disk_kib(fleet.dir / f"{name}-snapshots")
        figures[HISTORY] = fleet.api("GET /v1/topics/events", at=name)["bytes"] // 1024
    else:
        fixed, logs = node.data / "data/reserve", list(node.data.glob("data/tasks/*/log"))
    figures[LOGS] = disk_kib(*logs)
    figures[FILES] = disk_kib(node.data) - disk_kib(fixed) - figures[LOGS]
    return figures


class Usage:
    def __init__(self, fleet: Fleet, names: list[str]) -> None:
        self.fleet = fleet
        self.samples: dict[str, list[dict[str, int]]] = {name: [] for name in names}
        self.years: list[dict[str, dict[str, int]]] = []

    def sample(self) -> None:
        for name, samples in self.samples.items():
            samples.append(measure(self.fleet, name))

    def close_year(self) -> None:
        self.years.append({})
        for name, samples in self.samples.items():
            figures = {unit: statistics.median_low(each[unit] for each in samples[-SAMPLES:]) for unit in samples[0]}
            self.years[-1][name] = figures
            report(f"year {len(self.years)}, {name}", figures)

    def check(self) -> None:
        grown = []
        for name, first in self.years[0].items():
            for year in self.years[1:]:
                later = year[name]
                history_growth = later.get(HISTORY, 0) - first.get(HISTORY, 0)
                for unit in first.keys() - {HISTORY, LOGS}:
                    allowance = FILES_SLACK_KIB if unit == FILES else HISTORY_COPIES.get(unit, 0) * history_growth
                    if later[unit] > first[unit] * MAX_GROWTH + allowance:
                        grown.append(f"{name} from {first[unit]} to {later[unit]} {unit}")
        assert not grown, f"more than {MAX_GROWTH} times the first year's use: {', '.join(grown)}"
