"""Lives through three years of a small fleet, under shifted clocks. docs/internals/reliability.md has the method."""

import argparse
import time
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from pathlib import Path
from zoneinfo import ZoneInfo

from fleet import CONTROLS, SPARE_TOKEN, TIME_ZONE, Fleet
from harness import wait_for
from issuer import Issuer, mock_issuer
from remedies import Operator
from shop import Shop
from usage import Usage

YEAR_DAYS = 365
DAYS = 3 * YEAR_DAYS
QUARTER_DAYS = 91
# Longer than a worker keeps an unused archive.
REGRET_DAYS = 9
UPTIME_DAYS = 8
DAY, MARGIN, WINDOW_LENGTH = timedelta(days=1), timedelta(minutes=10), timedelta(hours=3)
ZONE = ZoneInfo(TIME_ZONE)


def window_opening(noon: datetime) -> datetime:
    return noon.astimezone(ZONE).replace(hour=1).astimezone(timezone.utc)


def has_clock_change(noon: datetime) -> bool:
    """Whether daylight saving has begun or ended in the night before."""
    return noon.astimezone(ZONE).dst() != (noon - DAY).astimezone(ZONE).dst()


class Years:
    def __init__(self, fleet: Fleet, issuer: Issuer, start: datetime) -> None:
        self.fleet, self.clock, self.start = fleet, fleet.clock, start
        self.shop, self.operator = Shop(fleet, issuer), Operator(fleet)
        self.usage = Usage(fleet, [*CONTROLS, "berlin", "ulm"])
        # The version and the release of the job that served before the quarter's bad ones.
        self.good_backup = (0, 0)
        self.events: dict[int, Callable[[], None]] = {
            20: lambda: self.shop.freeze("ulm"),
            240: lambda: self.leave("kiel"),
            240 + 426: lambda: self.come_back("kiel"),
            850: lambda: self.leave("kiel"),
            855: lambda: self.replace("kiel"),
            # Late, so that the site is measured in the same state each year.
            1080: lambda: self.shop.thaw("ulm"),
        }
        for day in range(QUARTER_DAYS - REGRET_DAYS, DAYS, QUARTER_DAYS):
            self.events |= {day: self.spoil_backup, day + REGRET_DAYS: self.roll_back}

    def open_shops(self) -> None:
        for site in "berlin", "ulm", "kiel":
            self.install(site, site, f"--name {site} --label site={site}")
        self.shop.start()
        self.shop.log_in()

    def install(self, site: str, machine: str, admission: str) -> None:
        self.fleet.unbox(site, machine)
        self.operator.announced = admission
        wait_for(f"{machine} to wait for admission", lambda: self.fleet.ask("node waiting"))
        self.operator.review()
        self.wait_connected()

    def wait_connected(self) -> None:
        for site in self.fleet.sites:
            wait_for(f"{site} to respond", lambda site=site: self.fleet.text(f"request {site} echo 1"))

    def leave(self, site: str) -> None:
        self.fleet.switch_off(site)
        self.operator.absent[site] = self.fleet.api(f"GET /v1/nodes/{site}")["id"]

    def come_back(self, site: str) -> None:
        self.fleet.switch_on(site, site)
        del self.operator.absent[site]
        self.wait_connected()
        self.shop.runs[site] += 1

    def replace(self, site: str) -> None:
        (token,) = [token for token in self.fleet.ask("token list") if token["name"] == SPARE_TOKEN]
        assert token["expired"], token
        del self.operator.absent[site]
        self.install(site, "spare", f"--replaces {site}")
        self.shop.runs[site] = 1

    def spoil_backup(self) -> None:
        """A bad version and its bad fix follow one that has served for months."""
        self.good_backup = self.fleet.api("GET /v1/instances/backup")["version"], self.shop.releases["backup"]
        for _ in range(2):
            self.shop.deploy("backup")
            self.shop.wait_rollouts()

    def roll_back(self) -> None:
        version, self.shop.releases["backup"] = self.good_backup
        self.fleet.ask(f"flow upgrade backup --to {version}")
        release = self.shop.releases["till"]
        self.shop.deploy("till")
        self.shop.wait_settled()
        self.fleet.ask("flow rollback till")
        self.shop.releases["till"] = release

    def stage(self, noon: datetime) -> None:
        """Deploys a version just before the window of that day, for which it must wait."""
        self.clock.jump_to(window_opening(noon) - MARGIN)
        self.shop.log_in()
        release = self.shop.releases["till"]
        self.shop.deploy("till", now=False)
        self.shop.wait_staged(window_opening(noon))
        self.shop.wait_tills(release)

    def change_daylight_saving(self, noon: datetime) -> None:
        """The window must be open both before the clocks change, at 01:00 UTC, and at the end of its three hours."""
        self.stage(noon)
        self.clock.jump_to(noon.replace(hour=1) - MARGIN)
        # In autumn the job runs now, and must not run again when its time returns.
        self.shop.change_pin()
        self.shop.wait_settled()
        self.clock.jump_to(window_opening(noon) + WINDOW_LENGTH - MARGIN)
        self.shop.deploy("till", now=False)
        self.shop.wait_settled()

    def live_day(self, day: int, noon: datetime) -> None:
        self.clock.jump_to(noon)
        if day in self.events:
            refused = self.fleet.run("--context prod --token-file mia.token app list", at=None)
            assert "expired" in refused.stderr, f"an earlier day's login still works: {refused}"
        self.shop.log_in()
        self.shop.deploy("till")
        self.shop.change_pin()
        self.shop.wait_backups()
        self.shop.wait_settled()
        if day in self.events:
            self.events[day]()
            self.shop.wait_rollouts()
        self.operator.review()

    def live(self, step: int) -> None:
        started, aged_day = time.monotonic(), 0
        for day in range(1, DAYS + 1):
            noon = self.start + day * DAY
            is_special = day in self.events or has_clock_change(noon) or day % YEAR_DAYS == 0
            if day % step and not is_special and not has_clock_change(noon + DAY):
                continue
            if has_clock_change(noon):
                self.change_daylight_saving(noon)
            self.live_day(day, noon)
            if day - aged_day >= UPTIME_DAYS:
                self.usage.sample()
                self.clock.add_uptime((day - aged_day) * DAY)
                aged_day = day
                self.wait_connected()
            if is_special:
                print(f"day {day}, {noon:%F}: {time.monotonic() - started:.0f} s", flush=True)
            if day % YEAR_DAYS == 0:
                self.usage.close_year()

    def check(self) -> None:
        print("remedied:", dict(self.operator.remedied), "passed by themselves:", dict(self.operator.passing))
        assert set(self.operator.remedied) == set(self.operator.remedies), "`status` has not announced everything"
        assert not self.operator.absent and len(self.shop.tasks("till")) == 3, "a site is lost"
        for name in CONTROLS:
            self.fleet.text(f"snapshot verify {self.fleet.api('GET /v1/cluster', at=name)['saved_snapshots']['file']}")
        self.usage.check()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=lambda path: Path(path).resolve(strict=True))
    parser.add_argument(
        "--step",
        type=int,
        choices=range(1, 7),
        default=1,
        help="a shorter trial: of the ordinary days, only every STEP-th happens. `status` warns a week ahead",
    )
    options = parser.parse_args()
    start = datetime(datetime.now().year + 2, 1, 1, 12, tzinfo=timezone.utc)
    with Fleet(options.binary, start) as fleet, mock_issuer(f"{fleet.subnet}.9", fleet.dir) as issuer:
        fleet.set_up(issuer)
        years = Years(fleet, issuer, start)
        years.open_shops()
        years.live(options.step)
        years.check()


if __name__ == "__main__":
    main()
