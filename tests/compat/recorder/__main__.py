"""Records tests/compat/COMMIT with that release. Set LONGSHORE_OLD to use a prebuilt binary."""

import argparse
import gzip
import json
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

from harness import FIXTURES, HERE, RECORDING_DIR, RELEASES, USAGE_ONLY_RELEASES, Cluster, feature_level, release
from tour import Tour, recorded_shapes, usage

from . import level_2, level_5, level_8, level_9, level_10, level_11, level_12, level_13, lifetime
from .output import pack, save

Part = Callable[[Cluster, Path], None]


def build(commit: str, *packages: str) -> Path:
    return Path(subprocess.check_output([HERE / "build-old", commit, *packages], text=True).strip())


def save_usage(cluster: Cluster, fixtures: Path) -> None:
    save(fixtures / "usage.json", usage(cluster))


def lasting(step: str, words: set[str]) -> set[str]:
    """Leaves out the fields that a response has only if it is given at the right moment."""
    # Only an instance that has failed keeps its reasons for not having settled.
    if step != "flow show alarm":
        words = {word for word in words if ".convergence.reasons[]" not in word}
    # The step before has restarted this task, which counts as working only once it is ready again.
    if step == "task restart scale@w1":
        words = {word for word in words if not word.startswith(".interruptions")}
    # A task has this number only once its worker has reported a download. A null matches every type.
    words = {word.replace(".downloaded_bytes:number", ".downloaded_bytes:null") for word in words}
    # Progress lines appear only if a transfer is slow.
    return words - {".received:number"}


def interface(cluster: Cluster, fixtures: Path) -> None:
    level, version = feature_level(cluster.cli), release(cluster.cli)
    cluster.start([cluster.cli], [cluster.cli])
    seen = Tour(cluster, level).run()
    earlier = recorded_shapes(max((each for each in RELEASES if each < version), default=()))
    added = {step: lasting(step, words) - earlier.get(step, set()) for step, words in seen.items()}
    save(fixtures / "shapes.json", {step: words for step, words in added.items() if words})
    if fixtures != FIXTURES:
        document = json.dumps(cluster.api("GET /v1/openapi.json"))
        (fixtures / "openapi.json.gz").write_bytes(gzip.compress(document.encode(), mtime=0))


LEVEL_12_APPS = ["till", "private", "depot", "kiosk", "stack", "gauge", "market", "oven", "bakery"]
# The stored formats of each feature level, in recording order: `data_dirs` deploys the archives.
STORED_PARTS: dict[int, dict[str, Part]] = {
    2: {
        "archives": partial(pack, ["ledger", "boxed"]),
        "troy": partial(pack, ["ticker"]),
        "data_dirs": level_2.data_dirs,
    },
    5: {"data_dirs": level_5.data_dirs},
    8: {"archives": partial(pack, ["till", "private"]), "data_dirs": level_8.data_dirs},
    9: {"archives": partial(pack, ["till", "private", "depot"]), "data_dirs": level_9.data_dirs},
    10: {"archives": partial(pack, ["till", "private", "depot", "kiosk", "stack"]), "data_dirs": level_10.data_dirs},
    11: {
        "archives": partial(pack, ["till", "private", "depot", "kiosk", "stack", "gauge", "market"]),
        "data_dirs": level_11.data_dirs,
    },
    12: {
        "archives": partial(pack, LEVEL_12_APPS),
        "images": level_12.pack_images,
        "data_dirs": level_12.data_dirs,
    },
    13: {
        "archives": partial(pack, [*LEVEL_12_APPS, "sign", "stall"]),
        "images": level_12.pack_images,
        "data_dirs": level_13.data_dirs,
        "restored": level_13.restored,
        "lifetime": partial(lifetime.record, build),
    },
}


def main() -> None:
    versions = {fixtures.name: version for version, fixtures in sorted((RELEASES | USAGE_ONLY_RELEASES).items())}
    parser = argparse.ArgumentParser(prog="just fixtures", description=__doc__)
    parser.add_argument("commit", choices=versions, help="a release that releases.txt lists")
    parser.add_argument("parts", nargs="*", default=[], help="by default, all parts of that release")
    args = parser.parse_args()

    binary, version = build(args.commit), versions[args.commit]
    if release(binary) != version:
        parser.error(f"{binary} is not release {args.commit}; correct or unset LONGSHORE_OLD")
    parts: dict[str, Part] = {"usage": save_usage}
    if version in RELEASES:
        parts |= STORED_PARTS[feature_level(binary)] | {"interface": interface}
    selected = set(args.parts or parts)
    if not selected <= parts.keys():
        parser.error(f"{args.commit} has only these parts: {', '.join(parts)}")
    if "troy" in selected:
        build(args.commit, "longshore-flow")

    fixtures = HERE / args.commit
    fixtures.mkdir(exist_ok=True)
    for name, part in parts.items():
        if name in selected:
            RECORDING_DIR.mkdir()
            with Cluster(binary, RECORDING_DIR) as cluster:
                # Task records contain PATH, which must not describe the recording machine.
                cluster.env["PATH"] = "/usr/bin:/bin"
                part(cluster, fixtures)


if __name__ == "__main__":
    main()
