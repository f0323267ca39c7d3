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
        } else if lacks_lfs_content(&path, file.size) {
            return Err(ArchiveError::LfsPointer(file.path.clone()));
        }
    }
    Ok(())
}

/// Returns a warning if the context of a build lacks content. The build may not use it.
pub(super) fn describe_context(context: &Path) -> Option<String> {
    let list = |arguments: &[&str]| git(context, arguments).unwrap_or_default();
    let files = list(&["ls-files", "-z"]);
    let submodule = files.split('\0').find(|path| {
        let path = context.join(path);
        fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_none()) && is_submodule(&path)
    });
    let large_files = list(&["ls-files", "-z", "--", ":(attr:filter=lfs)"]);
    let pointer = || large_files.split('\0').find(|path| is_pointer(&context.join(path)));
    let (path, problem) = match submodule {
        Some(path) => (path, "a git submodule that was never fetched"),
        None => (pointer()?, "a Git LFS pointer, and not the file itself"),
    };
    Some(format!("'{path}' in the build context {} is {problem}", context.display()))
}

/// Whether `dir` is a submodule that `git submodule update` would fetch. Reads `.gitmodules` itself, because the download
/// of a repository has that file but no `.git`.
fn is_submodule(dir: &Path) -> bool {
    dir.ancestors().skip(1).any(|repository| {
        let modules = longshore_input::read_text(repository.join(".gitmodules")).unwrap_or_default();
        modules.split("[submodule").any(|module| {
            let value = |name: &str| {
                let mut settings = module.lines().filter_map(|line| line.split_once('='));
                settings.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim().trim_matches('"'))
            };
            value("path").is_some_and(|path| repository.join(path) == dir) && value("update") != Some("none")
        })
    })
}

pub(super) fn lacks_lfs_content(path: &Path, size: u64) -> bool {
    LFS_POINTER_BYTES.contains(&size) && is_pointer(path) && !is_meant_as_pointer(path)
}

fn is_pointer(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| LFS_POINTER_BYTES.contains(&file.len()))
        && fs::read(path).is_ok_and(|content| content.starts_with(LFS_POINTER_START))
}

/// Whether `git lfs pull` would not replace a file. Published packages and test data sometimes contain pointers.
fn is_meant_as_pointer(path: &Path) -> bool {
    let filter = || git(path.parent()?, &["check-attr", "filter", "--", path.file_name()?.to_str()?]);
    path.iter().any(|part| part == "node_modules") || filter().is_some_and(|line| !line.trim_end().ends_with(": lfs"))
}

/// Returns `None` if git is not installed, or `dir` is in no repository.
fn git(dir: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).current_dir(dir).stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_content_that_git_would_fetch_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let (root, commit) = (dir.path(), "1".repeat(40));
        let write = |path: &str, text: &str| fs::write(root.join(path), text).unwrap();
        git(root, &["init"]).unwrap();
        fs::create_dir(root.join("theme")).unwrap();
        write(".gitmodules", "[submodule \"theme\"]\n\tpath = theme\n\tupdate = none\n");
        write("logo.png", &format!("version https://git-lfs.github.com/spec/v1\noid sha256:{:064}\nsize 5\n", 0));
        git(root, &["add", "."]).unwrap();
        git(root, &["update-index", "--add", "--cacheinfo", "160000", &commit, "theme"]).unwrap();
        assert!(describe_context(root).is_none() && is_meant_as_pointer(&root.join("logo.png")));

        write(".gitattributes", "*.png filter=lfs\n");
        assert!(!is_meant_as_pointer(&root.join("logo.png")));
        assert!(describe_context(root).unwrap().starts_with("'logo.png' in the build context"));
        write(".gitmodules", "[submodule \"theme\"]\n\tpath = theme\n");
        assert!(describe_context(root).unwrap().ends_with("never fetched"));
    }
}
