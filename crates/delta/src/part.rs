//! Large ranges that two files are known to share by their digests, and that neither encoder reads again.

use std::ops::Range;

/// A large range whose digest is known without reading it, such as a file in an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    pub sha256: [u8; 32],
    pub range: Range<usize>,
}

/// Returns the outermost parts that `find` locates in the base, each with its offset there. `parts` are ordered by their
/// start.
pub(crate) fn shared(parts: &[Part], find: impl Fn(&Part) -> Option<usize>) -> Vec<(Range<usize>, usize)> {
    let mut shared = Vec::<(Range<usize>, usize)>::new();
    for part in parts {
        if shared.last().is_none_or(|(last, _)| last.end <= part.range.start)
            && let Some(in_base) = find(part)
        {
            shared.push((part.range.clone(), in_base));
        }
    }
    shared
}

/// Returns the ranges of a file that lie between `covered`, which are ordered by their start and may be nested.
pub(crate) fn gaps<'a>(size: usize, covered: impl Iterator<Item = &'a Range<usize>>) -> Vec<Range<usize>> {
    let (mut gaps, mut position) = (Vec::new(), 0);
    for range in covered {
        gaps.push(position..range.start.min(size));
        position = position.max(range.end);
    }
    gaps.push(position..size);
    gaps.retain(|gap| !gap.is_empty());
    gaps
}
