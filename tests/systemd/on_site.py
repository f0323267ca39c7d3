"""The guides' sections "Repairs on site" and "Leaving Longshore" under real systemd, with the line cut."""

from compose import start_project
from testbed import ROOT, Testbed, wait_for

PROJECT = """services:
  db: {image: "box:1", init: true, restart: always, command: sleep 9000, volumes: [rows:/db]}
  printer:
    image: box:1
    init: true
    restart: always
    command: sh -c 'until test -e /flags/jam; do sleep 2; done; echo paper jam; exit 2'
    volumes: [/var/tmp:/flags]
volumes:
  rows:
"""
IN_DB = "docker exec $(docker ps -q --filter label=com.docker.compose.service=db)"
CUT = "unreachable 10.0.2.100"


def guide_commands(page: str, heading: str) -> list[str]:
    text = (ROOT / "docs/guides" / page).read_text()
    lines = text.split(f"\n## {heading}\n")[1].partition("\n## ")[0].splitlines()
    return [line.removeprefix("$ sudo ") for line in lines if line.startswith("$ sudo ")]


def a_technician_finds_reads_and_restarts_a_crashing_service(testbed: Testbed) -> None:
    status, logs, restart_service, restart, doctor = guide_commands("running-shops.md", "Repairs on site")

    def problems() -> str:
        return str(testbed.ssh(status, check=False).partition("Needs attention")[2])

    start_project(testbed, "shop", PROJECT)
    testbed.ssh(f"{IN_DB} touch /db/sale; {status}; ip route add {CUT}; touch /var/tmp/jam")
    wait_for("the printer's problem", lambda: "printer" in problems())
    assert "paper jam" in testbed.ssh(logs)
    testbed.ssh(f"rm /var/tmp/jam; {restart_service}; {restart}")
    wait_for("the restart", lambda: "shop, version 1: running" in testbed.ssh(status, check=False))
    wait_for("only the lost link", lambda: "no link" in problems() and "- shop" not in problems())
    assert "10.0.2.100" in testbed.ssh(doctor, check=False)
    assert testbed.ssh(f"runuser -u nobody -- {restart} >&2 || echo refused") == "refused"


def the_shop_leaves_and_keeps_its_data_through_a_purge(testbed: Testbed) -> None:
    testbed.ssh("mkdir -p .docker/cli-plugins; ln -s /usr/local/bin/docker-compose .docker/cli-plugins")
    testbed.ssh("; ".join(guide_commands("from-docker-compose.md", "Leaving Longshore")))
    testbed.ssh(f"dpkg -P longshore; {IN_DB} test -e /db/sale")
    testbed.ssh(f"docker compose -p shop down; docker volume rm shop_longshore-exported; ip route del {CUT}")
    testbed.ssh("systemctl disable --now docker.service docker.socket containerd")


CASES = (a_technician_finds_reads_and_restarts_a_crashing_service, the_shop_leaves_and_keeps_its_data_through_a_purge)
