"""The shifted time that all nodes and commands share, through the library in clock.c."""

import mmap
import subprocess
import time
from datetime import datetime, timedelta, timezone
from pathlib import Path

MAX_JUMPS = 4096
# Indexes of the 64-bit words of `struct offsets`.
UPTIME, COUNT, JUMPS = 0, 1, 2


class Clock:
    def __init__(self, directory: Path, start: datetime) -> None:
        library, offsets = directory / "clock.so", directory / "clock"
        source = Path(__file__).with_name("clock.c")
        subprocess.run(["cc", "-O2", "-Wall", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
        offsets.write_bytes(bytes(8 * (JUMPS + 2 * MAX_JUMPS)))
        with offsets.open("r+b") as file:
            self.words = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
        self.env = {"LD_PRELOAD": str(library), "YEARS_CLOCK": str(offsets)}
        self.offset_s = 0
        self.jump_to(start)

    def now(self) -> datetime:
        return datetime.fromtimestamp(time.time() + self.offset_s, timezone.utc)

    def jump_to(self, moment: datetime) -> None:
        """Sets the wall clock of every process, which then runs on at its normal speed."""
        assert moment > self.now(), f"{moment} has passed"
        self.offset_s = round(moment.timestamp() - time.time())
        count = self.words[COUNT]
        self.words[JUMPS + 2 * count] = time.time_ns()
        self.words[JUMPS + 2 * count + 1] = self.offset_s
        self.words[COUNT] = count + 1

    def add_uptime(self, span: timedelta) -> None:
        """Advances the monotonic clock of the processes that have YEARS_UPTIME set. All their timers fire at once."""
        self.words[UPTIME] += int(span.total_seconds())
