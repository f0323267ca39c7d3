//! `longshore bench`: runs `longshore-bench` on this binary.

use crate::error::{Exit, Failed};
use crate::output::Format;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

const PROGRAM: &str = "longshore-bench";

/// Replaces this process, so it returns only an error.
pub(crate) fn bench(arguments: &[OsString], format: Format) -> anyhow::Result<()> {
    let own = std::env::current_exe()?;
    let program = Some(own.with_file_name(PROGRAM)).filter(|path| path.is_file()).unwrap_or_else(|| PROGRAM.into());
    let output = (format == Format::Json).then_some("--output=json");
    let error = Command::new(&program).env("LONGSHORE", &own).args(output).args(arguments).exec();
    if error.kind() != ErrorKind::NotFound {
        anyhow::bail!("cannot run {}: {error}", program.display());
    }
    let message = format!(
        "{PROGRAM} is neither beside {} nor on the PATH; build it with `cargo build --release -p {PROGRAM}`",
        own.display()
    );
    Err(Failed::new(Exit::NotFound, message).into())
}
