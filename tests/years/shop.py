"""The apps that the sites run, their changes, and the checks that each change has reached the right machines."""

from datetime import datetime
from typing import Any

from fleet import Fleet
from harness import wait_for
from issuer import Issuer

APPS = {
    "till": """include = ["release"]
[flows.main]
entry = ["/bin/sh", "-c", "read release < release; echo $release $PIN > $LONGSHORE_DATA/report; exec sleep infinity"]
ready = "0s"
secrets = ["pin"]
env.PIN = "{{ secrets.pin }}"
""",
    # A worker looks at the wall clock only every 10 s, but also when a task's secret changes. So the job has one.
    # Daylight saving skips its time in spring, and repeats it in autumn.
    "backup": """include = ["release", "backup.sh"]
[flows.main]
entry = ["/bin/sh", "backup.sh"]
secrets = ["till/pin"]
env.PIN = "{{ secrets.pin }}"
schedule = { cron = "30 2 * * *", time_zone = "local", timeout = "2h", overdue = "26h" }
""",
}
BACKUP = """read release < release
cd "$LONGSHORE_DATA"
runs=0
[ ! -e report ] || read _ runs < report
echo "$release $((runs + 1))" > report
"""
APPLY_FILE = """[flows.till]
app = "./till"
rollout = { batch = "100%", min_ready = "0s", freeze = "frozen" }
window = { cron = "0 1 * * *", length = "3h", time_zone = "local" }

[flows.backup]
app = "./backup"
rollout = { batch = "100%", min_ready = "0s" }
"""


class Shop:
    def __init__(self, fleet: Fleet, issuer: Issuer) -> None:
        self.fleet, self.issuer = fleet, issuer
        self.count = self.pin = 0
        # The release that each app should run, and the releases of the frozen tills by site.
        self.releases = {"till": 0, "backup": 0}
        self.frozen: dict[str, int] = {}
        # How often the job has run at each site.
        self.runs: dict[str, int] = {}

    def start(self) -> None:
        for app, text in APPS.items():
            (self.fleet.dir / app).mkdir()
            (self.fleet.dir / app / "app.toml").write_text(text)
            (self.fleet.dir / app / "release").write_text("0\n")
        (self.fleet.dir / "backup/backup.sh").write_text(BACKUP)
        (self.fleet.dir / "fleet.toml").write_text(APPLY_FILE)
        self.fleet.api("PUT /v1/secrets/till/pin", "0")
        self.fleet.ask("apply -f fleet.toml")

    def log_in(self) -> None:
        """Replaces the token with which `deploy` works. It lasts eight hours."""
        now = int(self.fleet.clock.now().timestamp())
        id_token = self.issuer.id_token("mia", groups=["platform"], iat=now, exp=now + 3600)
        token = self.fleet.api("POST /v1/login", {"id_token": id_token})["token"]
        (self.fleet.dir / "mia.token").write_text(token)

    def deploy(self, app: str, now: bool = True) -> None:
        self.count += 1
        (self.fleet.dir / app / "release").write_text(f"{self.count}\n")
        self.fleet.text(f"--context prod --token-file mia.token app deploy {app}", at=None)
        self.fleet.api(f"POST /v1/instances/{app}/upgrade", {"now": now})
        self.releases[app] = self.count

    def change_pin(self) -> None:
        self.pin += 1
        self.fleet.api("PUT /v1/secrets/till/pin", str(self.pin))

    def freeze(self, site: str) -> None:
        self.fleet.ask(f"node label {site} frozen")
        self.frozen[site] = self.releases["till"]

    def thaw(self, site: str) -> None:
        self.fleet.ask(f"node label {site} frozen-")
        del self.frozen[site]

    def tasks(self, instance: str) -> list[Any]:
        tasks = self.fleet.api(f"GET /v1/tasks?instance={instance}")
        return [task for task in tasks if task["node_name"] in self.fleet.sites]

    def wait_rollouts(self) -> None:
        """The clock must not jump during a rollout, which would miss its deadline."""

        def ended() -> bool:
            for instance in self.fleet.api("GET /v1/instances"):
                for rollout in instance.get("upgrade"), instance.get("secret_rollout"):
                    assert not rollout or rollout["state"] == "complete", instance
            return True

        wait_for("the rollouts to complete", ended)

    def wait_tills(self, release: int) -> None:
        def serving() -> bool:
            found = {site: machine.report("till") for site, machine in self.fleet.sites.items()}
            wanted = {site: [str(self.frozen.get(site, release)), str(self.pin)] for site in found}
            assert found == wanted, f"{found} instead of {wanted}"
            return True

        wait_for("each till to have its release and the new secret", serving)

    def wait_settled(self) -> None:
        self.wait_tills(self.releases["till"])
        self.wait_rollouts()

    def wait_staged(self, opens: datetime) -> None:
        def staged() -> bool:
            changes = [task["change"] for task in self.tasks("till") if task["node_name"] not in self.frozen]
            assert all(change and change["phase"] == "staged" for change in changes), changes
            assert {change["opens"] for change in changes} == {opens.timestamp() * 1000}, changes
            return True

        wait_for(f"the tills to wait for the window at {opens}", staged)

    def wait_backups(self) -> None:
        """Waits until each site has run its job exactly once more, with the right release."""
        for site in self.fleet.sites:
            self.runs[site] = self.runs.get(site, 0) + 1

        def finished() -> bool:
            found = {site: machine.report("backup") for site, machine in self.fleet.sites.items()}
            wanted = {site: [str(self.releases["backup"]), str(self.runs[site])] for site in found}
            assert found == wanted, f"{found} instead of {wanted}"
            return True

        wait_for("the night's backups", finished)
