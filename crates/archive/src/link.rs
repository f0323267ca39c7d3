//! Validates and resolves the symbolic links in an archive.
//!
//! A target consists of leading `..` components, which must not climb above the archive's root, followed by plain
//! names. The parent directories of a link are never links themselves, so no chain of links can escape the archive.

use crate::path;
use longshore_wire::app::FileEntry;
use std::collections::HashMap;

/// The number of symbolic links that Linux follows in one path.
const MAX_LINKS: usize = 40;

/// Returns the archive path that `link` points to (empty for the root), or `None` if the target is not allowed.
pub(crate) fn destination(link: &str, target: &str) -> Option<String> {
    let mut parts: Vec<&str> = link.split('/').collect();
    parts.pop();
    if target == "." {
        return Some(parts.join("/"));
    }
    let mut names = target.split('/').peekable();
    while names.next_if_eq(&"..").is_some() {
        parts.pop()?;
    }
    for name in names {
        parts.push(path::check(name.as_bytes()).ok()?);
    }
    (target.len() <= path::MAX_PATH_BYTES).then(|| parts.join("/"))
}

/// Resolves all links in a path. Returns `None` for a link loop.
pub(crate) fn resolve(files: &HashMap<&str, &FileEntry>, path: &str) -> Option<String> {
    follow(files, path, |_| {})
}

/// Like [`resolve`], and calls `visit` with each link that it follows.
pub(crate) fn follow<'a>(
    files: &HashMap<&str, &'a FileEntry>,
    path: &str,
    mut visit: impl FnMut(&'a FileEntry),
) -> Option<String> {
    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        let found = path::parents(&path).chain([path.as_str()]).find_map(|prefix| {
            let entry = *files.get(prefix)?;
            Some((entry, entry.link.as_ref()?))
        });
        let Some((link, target)) = found else { return Some(path) };
        visit(link);
        path = (destination(&link.path, target)? + &path[link.path.len()..]).trim_start_matches('/').to_owned();
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_allows_only_leading_dotdot_within_the_root() {
        for (target, expected) in [("x", "a/b/x"), ("../x/y", "a/x/y"), ("../..", ""), (".", "a/b")] {
            assert_eq!(destination("a/b/link", target).as_deref(), Some(expected), "{target}");
        }
        for target in ["", "/etc", "../../..", "../../../a", "up/..", "up/../x", "x//y", "./../../.."] {
            assert_eq!(destination("a/b/link", target), None, "{target}");
        }
    }
}
