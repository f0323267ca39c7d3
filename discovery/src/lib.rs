//! Resolves a cluster URI to ordered endpoints: NAPTR → SRV → A and AAAA.
//!
//! ```text
//! longshore://IP                    used as is
//! longshore://host:port             A, AAAA
//! longshore://host;transport=T      SRV _longshore._T.host or NkCLUSTER's names, else A/AAAA and T's default port
//! longshore://host                  NAPTR (flags s, a, or none) → SRV → A/AAAA; without NAPTR as if transport=tls
//! ```
//!
//! This crate decides the order in which endpoints are tried. Its only state is the last good resolution of each URI,
//! which is used only while DNS is not responding. Every call queries DNS again, so a changed record takes effect
//! immediately. The crate never connects to a node, and never chooses plaintext on its own: `tcp` and `ws` appear only
//! when the URI or a NAPTR record names them.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod discovery;
mod dns;
mod order;
mod resolution;
mod walk;

pub use discovery::{Discovery, DiscoveryError};
pub use dns::{Answer, Lookup, Resolve, ResolverOptions};
pub use hickory_resolver::proto::rr;
pub use resolution::{AnnotatedRecord, Outcome, Resolution, Step};
