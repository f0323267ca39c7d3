//! Identifiers of nodes, clusters, requests, slots and content.
//!
//! Each id is a distinct type, so that one kind cannot be passed in place of another.

use serde::de::{Error as _, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::marker::PhantomData;
use std::str::FromStr;
use ulid::Ulid;

/// The number of slots in the ring. It must never change for a cluster, because a worker's slot is computed, not
/// stored.
pub const SLOTS: u16 = 1024;

/// An error from parsing an id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{text}' is not a {expected}")]
pub struct IdError {
    /// The kind and format of the expected id, for the error message.
    expected: &'static str,
    /// The invalid input, truncated to 80 characters.
    text: String,
}

impl IdError {
    fn new(expected: &'static str, text: &str) -> Self {
        Self { expected, text: text.chars().take(80).collect() }
    }
}

/// Deserializes an id from a string without copying the string.
struct IdVisitor<T>(PhantomData<T>);

impl<T: FromStr<Err = IdError>> Visitor<'_> for IdVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an id string")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<T, E> {
        text.parse().map_err(E::custom)
    }
}

macro_rules! ulid_id {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
        pub struct $name(u128);

        impl $name {
            /// Creates an id from the 128 bits of a ULID.
            pub const fn from_u128(bits: u128) -> Self {
                Self(bits)
            }

            /// The 128 bits of the ULID.
            pub const fn as_u128(self) -> u128 {
                self.0
            }
        }

        impl From<Ulid> for $name {
            fn from(ulid: Ulid) -> Self {
                Self(ulid.into())
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&Ulid::from(self.0).to_string())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                Ulid::from_string(text).map(|id| Self(id.into())).map_err(|_| IdError::new($what, text))
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let mut text = [0; ulid::ULID_LEN];
                serializer.serialize_str(Ulid::from(self.0).array_to_str(&mut text))
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                deserializer.deserialize_str(IdVisitor(PhantomData))
            }
        }
    };
}

ulid_id! {
    /// A node's persistent identity: a ULID generated on first start and stored in the node's data directory.
    NodeId, "node id (26 letters and digits)"
}
ulid_id! {
    /// A cluster's identity: a ULID generated at bootstrap.
    ClusterId, "cluster id (26 letters and digits)"
}
ulid_id! {
    /// Identifies a request across all its retries. A retry returns the outcome of the first attempt.
    RequestId, "request id (26 letters and digits)"
}

impl From<u64> for NodeId {
    /// Creates an id with these low bits, for simulations and tests. A real node never generates such an id.
    fn from(low: u64) -> Self {
        Self(low.into())
    }
}

impl NodeId {
    /// The slot of the ring that this node hashes to (FNV-1a over the 16 bytes, folded to [`SLOTS`]).
    ///
    /// The hash must be uniform but need not be cryptographic: anyone who can enroll a worker can already control it.
    pub fn slot(self) -> Slot {
        /// The 64-bit FNV-1a offset basis.
        const OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
        /// The 64-bit FNV-1a prime.
        const PRIME: u64 = 0x0000_0100_0000_01b3;
        let hash = self.0.to_be_bytes().iter().fold(OFFSET, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(PRIME));
        let folded = hash ^ (hash >> 32);
        Slot(u16::try_from(folded % u64::from(SLOTS)).unwrap_or(0))
    }
}

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

number_id! {
    /// A small positive number that is unique among the nodes of a cluster.
    ShortId(u32)
}
number_id! {
    /// Increases each time a node registers with a new boot id, which distinguishes a restarted node from its previous
    /// process.
    Generation(u64)
}
number_id! {
    /// Increases with every change of a slot's owner. A worker rejects commands with a lower epoch than the highest it
    /// has seen.
    Epoch(u64)
}
number_id! {
    /// One of the [`SLOTS`] slices of the ring.
    Slot(u16)
}

/// The name of a task: `INSTANCE-SHORTID`, for example `greeter-3`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TaskId(pub String);

impl TaskId {
    /// Returns the id of the task of `instance` on the worker with the short id `node`.
    pub fn new(instance: &str, node: ShortId) -> Self {
        Self(format!("{instance}-{node}"))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Defines a 32-byte content digest type with a hexadecimal text form.
macro_rules! digest {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub struct $name(pub [u8; 32]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                let description = concat!($what, " (64 lowercase hexadecimal digits)");
                parse_hex(text).map(Self).ok_or_else(|| IdError::new(description, text))
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
            }
        }
    };
}

digest!(
    /// A SHA-256 of some content (FIPS 180-4); text form is 64 lowercase hexadecimal digits.
    Digest,
    "SHA-256"
);

fn parse_hex(text: &str) -> Option<[u8; 32]> {
    let digits = text.as_bytes();
    if digits.len() != 64 || digits.iter().any(u8::is_ascii_uppercase) {
        return None;
    }
    let mut bytes = [0; 32];
    for (byte, pair) in bytes.iter_mut().zip(digits.as_chunks::<2>().0) {
        let pair = std::str::from_utf8(pair).ok().filter(|pair| !pair.starts_with('+'))?;
        *byte = u8::from_str_radix(pair, 16).ok()?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_id_round_trips_as_text() {
        let id = NodeId::from_u128(0x0192_3c1a_0000_0000_0000_0000_dead_beef);
        assert_eq!(id.to_string().len(), 26);
        assert_eq!(id.to_string().parse(), Ok(id));
        assert!("not-an-id".parse::<NodeId>().is_err());
    }

    #[test]
    fn sequential_ids_spread_evenly_over_slots() {
        let mut counts = vec![0_u32; usize::from(SLOTS)];
        for low in 0..10_240_u128 {
            counts[usize::from(NodeId::from_u128((0x0192_3c1a << 96) | low).slot().0)] += 1;
        }
        assert!(counts.iter().all(|count| (1..=40).contains(count)), "sequential ids are unevenly distributed");
    }

    #[test]
    fn digest_text_is_strict() {
        let digest = Digest([0xab; 32]);
        assert_eq!(digest.to_string().parse(), Ok(digest));
        assert!("ab".parse::<Digest>().is_err());
        assert!(digest.to_string().to_uppercase().parse::<Digest>().is_err());
        assert!(("+a".to_owned() + &"ab".repeat(31)).parse::<Digest>().is_err());
    }
}
