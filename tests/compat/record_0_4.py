"""Records the commands and flags of release 0.4.0. Run it with `just fixtures-0-4`."""

from harness import FIXTURES_0_4, Cluster
from record import OLD, save
from tour import usage

if __name__ == "__main__":
    FIXTURES_0_4.mkdir(exist_ok=True)
    with Cluster(OLD) as cluster:
        save(FIXTURES_0_4 / "usage.json", usage(cluster))
