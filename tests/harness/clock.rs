//! A wall clock that a test can shift while a process runs. Unlike libfaketime, it leaves the other clocks alone.

use super::preload::preload;
use super::process::Process;
use std::fs;
use std::path::{Path, PathBuf};

pub(crate) const YEAR_SECONDS: i64 = 365 * 24 * 3600;

/// Adds the number of seconds in the file `$CLOCK_SHIFT` to each reading.
const SOURCE: &str = r#"
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock != CLOCK_REALTIME) return result;
    char seconds[24] = "";
    int file = open(getenv("CLOCK_SHIFT"), O_RDONLY | O_CLOEXEC);
    if (read(file, seconds, sizeof seconds - 1) > 0) time->tv_sec += strtol(seconds, NULL, 10);
    close(file);
    return result;
}
"#;

/// The clock of one process.
pub(crate) struct Clock(PathBuf);

impl Clock {
    /// Takes effect when the process is next started. Its files are put into `dir`.
    pub(crate) fn install(dir: &Path, process: &mut Process) -> Self {
        preload(dir, process, "clock", SOURCE);
        let clock = Self(dir.join(format!("{}.shift", process.name)));
        clock.shift(0);
        process.set_env("CLOCK_SHIFT", clock.0.to_str().unwrap());
        clock
    }

    /// Makes the clock this many seconds ahead of the real one.
    pub(crate) fn shift(&self, seconds: i64) {
        let next = self.0.with_extension("next");
        fs::write(&next, seconds.to_string()).unwrap();
        fs::rename(next, &self.0).unwrap();
    }
}
