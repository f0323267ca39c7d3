//! Refuses messages on which a codec would run out of stack or memory. That would end the process, not only the event.

use crate::troy::{MAX_NESTING, check_nesting};
use anyhow::{Result, anyhow};
use serde::Deserialize;
use serde::de::IgnoredAny;

pub(super) type Check = fn(&[u8]) -> Result<()>;

pub(super) fn check_for(codec: &str) -> Check {
    match codec {
        "json" => check_nesting,
        "msgpack" => check_msgpack,
        _ => |_| Ok(()),
    }
}

/// The codec takes memory for as many elements as a list claims to have. This pass takes none.
fn check_msgpack(message: &[u8]) -> Result<()> {
    let mut reader = rmp_serde::Deserializer::from_read_ref(message);
    reader.set_max_depth(MAX_NESTING + 1);
    IgnoredAny::deserialize(&mut reader).map(drop).map_err(|error| anyhow!("a message is not valid msgpack: {error}"))
}
