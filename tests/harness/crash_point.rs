//! Kills a node just before a chosen write to its files of records or its Raft snapshots.

use super::preload::preload;
use super::process::Process;
use std::fs;
use std::path::{Path, PathBuf};

/// Counts the operations once the file `$CRASH_POINT` has the number of the fatal one, and replaces that number with a
/// description. Consecutive writes count as two, the first and the second, so that a file can also be left incomplete.
const SOURCE: &str = r#"
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int count, writes;

static void before(const char *operation, const char *path) {
    if (!strstr(path, "/topics") && !strstr(path, "/snapshot")) return;
    writes = strcmp(operation, "write") ? 0 : writes + 1;
    char text[512] = "";
    int file = open(getenv("CRASH_POINT"), O_RDWR | O_CLOEXEC);
    if (read(file, text, 16) > 0 && writes <= 2 && __sync_add_and_fetch(&count, 1) == atoi(text)) {
        (void) !pwrite(file, text, snprintf(text, sizeof text, "%s %.400s", operation, path), 0);
        kill(getpid(), SIGKILL);
    }
    close(file);
}

static void before_on(const char *operation, int file) {
    char link[32], path[512] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) > 0) before(operation, path);
}

ssize_t write(int file, const void *bytes, size_t size) {
    before_on("write", file);
    return syscall(SYS_write, file, bytes, size);
}

int fsync(int file) {
    before_on("fsync", file);
    return syscall(SYS_fsync, file);
}

int rename(const char *from, const char *to) {
    before("rename", to);
    return renameat(AT_FDCWD, from, AT_FDCWD, to);
}

int unlink(const char *path) {
    before("unlink", path);
    return unlinkat(AT_FDCWD, path, 0);
}
"#;

pub(crate) struct CrashPoint(PathBuf);

impl CrashPoint {
    /// Takes effect when the process is next started. Its files are put into `dir`.
    pub(crate) fn install(dir: &Path, process: &mut Process) -> Self {
        let point = Self(dir.join(format!("{}.crash", process.name)));
        preload(dir, process, "crash", SOURCE);
        process.set_env("CRASH_POINT", point.0.to_str().unwrap());
        point
    }

    /// Makes the operation with this number fatal, counted from 1.
    pub(crate) fn set(&self, number: usize) {
        fs::write(&self.0, number.to_string()).unwrap();
    }

    /// Returns the operation and its path once the process has died of it, and disarms the point.
    pub(crate) fn take(&self) -> Option<String> {
        let text = fs::read_to_string(&self.0).ok().filter(|text| text.contains(' '))?;
        fs::remove_file(&self.0).unwrap();
        Some(text)
    }
}
