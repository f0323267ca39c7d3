//! Input handling that the scanners of binary formats share.

use anyhow::{Context as _, Result};

/// Splits off and returns the first `length` bytes.
pub(super) fn take<'a>(input: &mut &'a [u8], length: u64) -> Result<&'a [u8]> {
    input.split_off(..usize::try_from(length)?).context("the message is truncated")
}
