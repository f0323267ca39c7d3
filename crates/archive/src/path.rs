//! Validates the paths in an archive.

use crate::ArchiveError;

/// Maximum path length. It leaves space for the data directory prefix within Linux's limit of 4,096 bytes.
pub(crate) const MAX_PATH_BYTES: usize = 2048;
/// Maximum length of a path component on Linux.
const MAX_COMPONENT_BYTES: usize = 255;

/// Validates a relative path: components separated by `/`, none of them empty, `.` or `..`.
pub(crate) fn check(bytes: &[u8]) -> Result<&str, ArchiveError> {
    let display_path =
        || String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_COMPONENT_BYTES)]).escape_debug().to_string();
    let invalid = |reason| Err(ArchiveError::BadPath { path: display_path(), reason });
    if bytes.first() == Some(&b'/') {
        return Err(ArchiveError::AbsolutePath(display_path()));
    }
    if bytes.split(|byte| matches!(byte, b'/' | b'\\')).any(|part| part == b"..") {
        return Err(ArchiveError::PathTraversal(display_path()));
    }
    let Ok(path) = std::str::from_utf8(bytes) else { return invalid("the path is not UTF-8") };
    if path.len() > MAX_PATH_BYTES || path.split('/').any(|part| part.len() > MAX_COMPONENT_BYTES) {
        return invalid("the path is longer than 2048 bytes, or a component is longer than 255 bytes");
    }
    if path.split('/').any(|part| part.is_empty() || part == ".") {
        return invalid("the path has an empty or '.' component");
    }
    if path.chars().any(|letter| letter.is_control() || letter == '\\') {
        return invalid("the path has a control character or a backslash");
    }
    Ok(path)
}

/// Returns the ancestor directories of a path, nearest first.
pub(crate) fn parents(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(path.rsplit_once('/'), |(parent, _)| parent.rsplit_once('/')).map(|(parent, _)| parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_paths_are_rejected() {
        for valid in ["a", "a/b", ".hidden", "a..b", "...", "ä/ö"] {
            assert_eq!(check(valid.as_bytes()).unwrap(), valid);
        }
        for (bytes, expected) in [
            (&b"/a"[..], "AbsolutePath"),
            (b"..", "PathTraversal"),
            (b"a/../b", "PathTraversal"),
            (b"a\\..\\b", "PathTraversal"),
            (b"", "BadPath"),
            (b"a//b", "BadPath"),
            (b"a/", "BadPath"),
            (b"./a", "BadPath"),
            (b"a\nb", "BadPath"),
            (b"\xff", "BadPath"),
            (&[b'a'; 300], "BadPath"),
        ] {
            let error = format!("{:?}", check(bytes).unwrap_err());
            assert!(error.starts_with(expected), "{error}");
        }
        assert_eq!(parents("a/b/c").collect::<Vec<_>>(), ["a/b", "a"]);
    }
}
