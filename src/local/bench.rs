//! `longshore bench`: runs `longshore-bench` against this binary.

use longshore_cli::error::{CliError, Exit};
use longshore_cli::output::Format;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

const BENCH_BINARY: &str = "longshore-bench";

/// Replaces this process with `longshore-bench`. Returns only on error.
pub(crate) fn bench(arguments: &[OsString], format: Format) -> anyhow::Result<()> {
    let current_exe = std::env::current_exe()?;
    let sibling = current_exe.with_file_name(BENCH_BINARY);
    let binary = if sibling.is_file() { sibling } else { BENCH_BINARY.into() };
    let output = (format == Format::Json).then_some("--output=json");
    let error = Command::new(&binary).env("LONGSHORE", &current_exe).args(output).args(arguments).exec();
    if error.kind() != ErrorKind::NotFound {
        anyhow::bail!("cannot run {}: {error}", binary.display());
    }
    let message = format!(
        "{BENCH_BINARY} not found next to {} or on the PATH; build it with `cargo build --release -p {BENCH_BINARY}`",
        current_exe.display()
    );
    Err(CliError::new(Exit::NotFound, message).into())
}
