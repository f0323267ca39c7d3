//! Which symbolic links an archive may contain.
//!
//! A target is a run of `..` that stops at the archive's root at the latest, followed by plain names. The directories above a
//! link are never links. So no chain of links leads outside.

use crate::path;
use longshore_wire::app::FileEntry;
use std::collections::HashMap;

/// As many symbolic links as Linux follows.
const MAX_LINKS: usize = 40;

/// The path in the archive that the link at `link` names; empty for the root. `None` if the target is not allowed.
pub(crate) fn destination(link: &str, target: &str) -> Option<String> {
    let mut parts: Vec<&str> = link.split('/').collect();
    parts.pop();
    let mut names = target.split('/').filter(|_| target != ".").peekable();
    while names.next_if_eq(&"..").is_some() {
        parts.pop()?;
    }
    for name in names {
        parts.push(path::check(name.as_bytes()).ok()?);
    }
    (target.len() <= path::MAX_PATH).then(|| parts.join("/"))
}

/// Follows all links in a path. `None` for a loop.
pub(crate) fn resolve(files: &HashMap<&str, &FileEntry>, path: &str) -> Option<String> {
    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        let link = path::parents(&path).chain([path.as_str()]).find_map(|at| Some((at, files.get(at)?.link.as_ref()?)));
        let Some((at, target)) = link else { return Some(path) };
        path = (destination(at, target)? + &path[at.len()..]).trim_start_matches('/').to_owned();
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_goes_up_first_and_never_above_the_root() {
        for (target, expected) in [("x", "a/b/x"), ("../x/y", "a/x/y"), ("../..", ""), (".", "a/b")] {
            assert_eq!(destination("a/b/link", target).as_deref(), Some(expected), "{target}");
        }
        for target in ["", "/etc", "../../..", "../../../a", "up/..", "up/../x", "x//y", "./../../.."] {
            assert_eq!(destination("a/b/link", target), None, "{target}");
        }
    }
}
