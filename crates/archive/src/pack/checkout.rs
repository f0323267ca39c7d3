//! Refuses a git checkout that lacks content: an app would roll out with an empty directory, or a pointer for a file.

use crate::ArchiveError;
use crate::manifest::is_empty_marker;
use longshore_wire::app::FileEntry;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

const LFS_POINTER_START: &[u8] = b"version https://git-lfs.github.com/spec/v1";
/// The sizes that such a pointer can have.
const LFS_POINTER_BYTES: std::ops::Range<u64> = 120..1024;

/// `root` is the canonical path of the app's directory.
pub(super) fn check(root: &Path, files: &[FileEntry]) -> Result<(), ArchiveError> {
    for file in files.iter().filter(|file| file.link.is_none()) {
        let path = root.join(&file.path);
        if is_empty_marker(file) {
            if let Some((dir, _)) = file.path.rsplit_once('/')
                && is_submodule(&root.join(dir))
            {
                return Err(ArchiveError::MissingSubmodule(dir.to_owned()));
            }
        } else if LFS_POINTER_BYTES.contains(&file.size)
            && fs::read(&path).is_ok_and(|content| content.starts_with(LFS_POINTER_START))
            && !is_untracked(&path)
        {
            return Err(ArchiveError::LfsPointer(file.path.clone()));
        }
    }
    Ok(())
}

/// Reads `.gitmodules` itself, because the download of a repository has that file but no `.git`.
fn is_submodule(dir: &Path) -> bool {
    dir.ancestors().skip(1).any(|repository| {
        let modules = longshore_input::read_text(&repository.join(".gitmodules")).unwrap_or_default();
        let mut settings = modules.lines().filter_map(|line| line.split_once('='));
        settings.any(|(key, value)| key.trim() == "path" && repository.join(value.trim().trim_matches('"')) == dir)
    })
}

/// Whether a file is in a repository that does not track it. Published packages sometimes contain pointers.
fn is_untracked(path: &Path) -> bool {
    let mut git = Command::new("git");
    git.args(["--literal-pathspecs", "ls-files", "--"]).arg(path).current_dir(path.parent().unwrap_or(path));
    git.stdin(Stdio::null()).output().is_ok_and(|output| output.status.success() && output.stdout.is_empty())
}
