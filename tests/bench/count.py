"""Counts the lines of a file by key on one core: `longshore-flow`, Bytewax and Flink, each with its recovery on.

Usage: count.py LONGSHORE_FLOW. A figure is the median of three runs of the process, minus that with an empty file.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

EVENTS = 2_000_000
TROY = """define flow main flow
  define connector input from file
  with codec = "json", preprocessors = ["separate"], config = {"path": "events", "mode": "read"} end;
  define connector output from file
  with codec = "json", postprocessors = ["separate"], config = {"path": "out/counts", "mode": "append"} end;
  define pipeline count pipeline
    define window minute from tumbling with interval = 60 script event.time end;
    select {"key": group[0], "events": aggr::stats::count()} from in[minute] group by set(event.key) into out;
  end;
  create connector input; create connector output; create pipeline count;
  connect /connector/input to /pipeline/count; connect /pipeline/count to /connector/output;
end;"""
BYTEWAX = """import json
from datetime import datetime, timedelta, timezone
from pathlib import Path
import bytewax.operators as op
from bytewax.connectors.files import FileSink, FileSource
from bytewax.dataflow import Dataflow
from bytewax.operators.windowing import EventClock, TumblingWindower, count_window
flow = Dataflow("count")
events = op.map("parse", op.input("input", flow, FileSource("events")), json.loads)
clock = EventClock(lambda event: datetime.fromtimestamp(event["time"], timezone.utc), timedelta(seconds=60))
windower = TumblingWindower(timedelta(seconds=60), datetime.fromtimestamp(0, timezone.utc))
counts = count_window("count", events, clock, windower, lambda event: event["key"]).down
lines = op.map("format", counts, lambda item: (item[0], json.dumps({"key": item[0], "events": item[1][1]})))
op.output("output", lines, FileSink(Path("out/counts")))
"""
FLINK = """import os
from pyflink.table import EnvironmentSettings, TableEnvironment
tables = TableEnvironment.create(EnvironmentSettings.in_streaming_mode())
tables.get_config().set("parallelism.default", "1").set("execution.checkpointing.interval", "10s")
files = f"WITH ('connector' = 'filesystem', 'format' = 'json', 'path' = '{os.getcwd()}"
tables.execute_sql(f'''CREATE TABLE events (`key` STRING, `time` BIGINT, stamp AS TO_TIMESTAMP_LTZ(`time`, 0),
    WATERMARK FOR stamp AS stamp) {files}/events')''')
tables.execute_sql(f"CREATE TABLE counts (`key` STRING, events BIGINT) {files}/out')")
tables.execute_sql('''INSERT INTO counts SELECT `key`, COUNT(*)
    FROM TABLE(TUMBLE(TABLE events, DESCRIPTOR(stamp), INTERVAL '1' MINUTE)) GROUP BY `key`, window_start, window_end''').wait()
"""


def run(folder: Path, *command: str | Path) -> None:
    environment = {**os.environ, "LONGSHORE_DATA": str(folder), "PYFLINK_CLIENT_EXECUTABLE": sys.executable}
    subprocess.run(["taskset", "--cpu-list", "0", *command], cwd=folder, env=environment, check=True)


def run_bytewax(folder: Path) -> None:
    (folder / "count.py").write_text(BYTEWAX)
    run(folder, sys.executable, "-m", "bytewax.recovery", ".", "1")
    run(folder, sys.executable, "-m", "bytewax.run", "count", "-r", ".", "-s", "10", "-b", "0")


def run_troy(folder: Path) -> None:
    (folder / "main.troy").write_text(TROY)
    run(folder, Path(sys.argv[1]).resolve(), "run", "main.troy")


def seconds(system: Callable[[Path], None], events: int, keys: int) -> float:
    """Times one run over ten minutes of events, and checks its sum."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "out").mkdir()
        with (folder / "events").open("w") as file:
            for number in range(events):
                event = {"time": 1_800_000_000 + number * 600 // events, "key": f"site-{number % keys}", "celsius": 21}
                print(json.dumps(event), file=file)
        started = time.monotonic()
        system(folder)
        took = time.monotonic() - started
        lines = [line for file in (folder / "out").glob("[!.]*") for line in file.read_text().splitlines()]
        assert sum(json.loads(line)["events"] for line in lines) == events
        return took


def main() -> None:
    systems: dict[str, Callable[[Path], None]] = {
        "longshore-flow": run_troy,
        "Bytewax": run_bytewax,
        "Flink": lambda folder: run(folder, sys.executable, "-c", FLINK),
    }
    for name, system in systems.items():
        start_up = statistics.median(seconds(system, 0, 1) for _ in range(3))
        for keys in (100, 100_000):
            took = statistics.median(seconds(system, EVENTS, keys) for _ in range(3))
            print(f"{name}, {keys} keys: {EVENTS / (took - start_up):,.0f} events/s", flush=True)


main()
