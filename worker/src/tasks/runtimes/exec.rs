//! The `exec` runtime: a task is an executable of its archive, or one that is installed on the machine.

use super::error::SpawnError;
use crate::tasks::process::foreign_binary;
use crate::tasks::process::launch_spec::LaunchSpec;
use longshore_wire::app::is_installed;
use std::path::{Component, Path, PathBuf};

/// Sets the executable and its arguments from a flow's `entry`, which names a file in the archive or an installed
/// command.
pub(crate) fn set_entry(launch: &mut LaunchSpec, entry: &[String]) -> Result<(), SpawnError> {
    let name = entry.first().map_or("", String::as_str);
    launch.args = entry.iter().skip(1).cloned().collect();
    launch.is_installed = is_installed(name);
    if launch.is_installed {
        // The app chose this path, so the worker must not open it: only the app's own user may.
        launch.program = name.into();
        return Ok(());
    }
    let program = resolve_in_archive(&launch.dir, name).filter(|program| program.is_file());
    launch.program = program.ok_or_else(|| SpawnError::InvalidEntry(name.to_owned()))?;
    if let Some(target) = foreign_binary::unsupported_target(&launch.program) {
        return Err(SpawnError::ForeignBinary(name.to_owned(), target));
    }
    if foreign_binary::is_corrupt(&launch.program) {
        return Err(SpawnError::CorruptBinary(name.to_owned()));
    }
    Ok(())
}

/// Resolves a relative path within the archive. Returns `None` if the path would escape it, or is the archive itself.
pub(crate) fn resolve_in_archive(archive: &Path, entry: &str) -> Option<PathBuf> {
    let mut path = archive.to_owned();
    for part in Path::new(entry).components() {
        match part {
            Component::Normal(name) => path.push(name),
            Component::CurDir => {}
            _ => return None,
        }
    }
    (path != archive).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_stay_inside_the_archive() {
        let archive = Path::new("/cache/x");
        assert_eq!(resolve_in_archive(archive, "./bin/run"), Some(archive.join("bin/run")));
        for invalid in ["", ".", "/bin/sh", "../x", "a/../../b", ".."] {
            assert_eq!(resolve_in_archive(archive, invalid), None, "{invalid}");
        }
    }
}
