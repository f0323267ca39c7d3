//! Limits for YAML. The codec scans nested brackets in quadratic time before it applies its own limit, and it expands
//! aliases by copying.

use crate::format::MAX_MESSAGE_BYTES;
use anyhow::Result;
use longshore_input::yaml::{MAX_DEPTH, check_limits};

/// Rejects YAML that is nested too deeply, or whose aliases expand beyond the message size limit.
pub(super) fn check(message: &[u8]) -> Result<()> {
    let may_have_aliases = message.contains(&b'&') && message.contains(&b'*');
    let openers = message.iter().filter(|byte| b"[{-?".contains(byte)).count();
    if !may_have_aliases && openers <= MAX_DEPTH {
        return Ok(());
    }
    Ok(check_limits(&longshore_input::decode(message)?, MAX_MESSAGE_BYTES)?)
}
