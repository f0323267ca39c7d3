//! Fuzzes the MessagePack decoder against that of rmp-serde.

use longshore_wire::decode;
use serde::de::IgnoredAny;
use serde_json::Value;

/// Both decoders accept the same inputs, and return the same value.
pub(crate) fn run(data: &[u8]) {
    assert_eq!(decode::<Value>(data).ok(), rmp_serde::from_slice(data).ok());
    assert_eq!(decode::<IgnoredAny>(data).ok(), rmp_serde::from_slice(data).ok());
}
