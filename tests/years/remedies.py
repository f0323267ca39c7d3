"""The operator, who reads `status` and does what it advises, and nothing else."""

import json
import signal
from collections import Counter
from typing import Any, Optional

from fleet import CONTROLS, SPARE_TOKEN, TOKENS, Fleet
from harness import wait_for

# What `status` may say about a site whose machine is known to be switched off.
ABSENCE_KINDS = {"worker_offline", "task_lost", "task_unknown", "run_overdue", "secret_outdated"}
CLEAR = object()
TOKEN_NOTICE_MS = 7 * 24 * 3600 * 1000


class Operator:
    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        # The node ids of the machines that are switched off, by site.
        self.absent: dict[str, str] = {}
        # The arguments of `node admit` for the machine that a site has announced.
        self.announced: Optional[str] = None
        # The advice is not to revoke a token that a spare has. Its warning then stays until it has expired.
        self.kept_tokens: set[str] = set()
        self.remedied: Counter[str] = Counter()
        # Problems without a remedy, by the number of reviews in which they appeared and went away.
        self.passing: Counter[str] = Counter()
        self.remedies = {
            "certificate_expiring": self.renew_certificate,
            "token_expiring": self.renew_tokens,
            "admission_waiting": self.admit,
            "data_missing": self.start_empty,
            "run_overdue": self.run_job,
        }

    def problems(self) -> list[Any]:
        result = self.fleet.run("--context prod status -o json", at=None)
        assert result.returncode in (0, 1) and result.stdout, result.stderr
        return [problem for problem in json.loads(result.stdout)["problems"] if not self.is_known(problem)]

    def is_known(self, problem: Any) -> bool:
        if problem["kind"] == "token_expiring":
            return bool(self.kept_tokens) and set(self.expiring_tokens()) == self.kept_tokens
        return problem["kind"] in ABSENCE_KINDS and problem["count"] == 1 and problem["node"] in self.absent.values()

    def has_remedy(self, problem: Any) -> bool:
        if problem["kind"] == "run_overdue":
            # Only a new machine needs a run by hand. Any other must make up for its missed runs by itself.
            return bool(problem["task"]) and not self.fleet.api(f"GET /v1/tasks/{problem['task']}")["schedule"]["runs"]
        return problem["kind"] in self.remedies

    def review(self) -> None:
        """Applies each remedy at most once, and returns when `status` is clear. The clock does not jump meanwhile."""
        seen: set[str] = set()
        applied: set[str] = set()

        def next_step() -> Any:
            problems = self.problems()
            seen.update(problem["kind"] for problem in problems)
            for problem in problems:
                if problem["kind"] not in applied and self.has_remedy(problem):
                    return problem
            assert not problems, json.dumps(problems, indent=2)
            return CLEAR

        while (problem := wait_for("`status` to list no problem", next_step)) is not CLEAR:
            self.remedies[problem["kind"]](problem)
            applied.add(problem["kind"])
        self.remedied.update(applied)
        self.passing.update(seen - applied)

    def renew_certificate(self, _problem: Any) -> None:
        self.fleet.issue_certificate()
        for name in CONTROLS:
            self.fleet.nodes[name].process.send_signal(signal.SIGHUP)

    def expiring_tokens(self) -> list[str]:
        now_ms = self.fleet.clock.now().timestamp() * 1000
        tokens = [token for token in self.fleet.api("GET /v1/tokens") if token["name"].partition("-")[0] in TOKENS]
        return [token["name"] for token in tokens if 0 < token["expires"] - now_ms <= TOKEN_NOTICE_MS]

    def renew_tokens(self, _problem: Any) -> None:
        for name in set(self.expiring_tokens()) - self.kept_tokens:
            purpose, number = name.split("-")
            successor = self.fleet.ask(f"token create {purpose}-{int(number) + 1} {TOKENS[purpose]}")
            if purpose == "api":
                self.fleet.save_context(successor["token"])
            if name == SPARE_TOKEN:
                self.kept_tokens.add(name)
            else:
                self.fleet.ask(f"token revoke {name} --force")

    def admit(self, _problem: Any) -> None:
        assert self.announced, "no machine is expected"
        (machine,) = self.fleet.ask("node waiting")
        self.fleet.ask(f"node admit {machine['id']} {self.announced}")
        self.announced = None

    def start_empty(self, problem: Any) -> None:
        self.fleet.ask(f"node ready {problem['name']} --empty")

    def run_job(self, problem: Any) -> None:
        self.fleet.api(f"POST /v1/instances/{problem['name']}/run", {"node": problem["node"]})
