//! Everything that reads bytes of a peer that is not authenticated, and selectors. Called by the fuzzer (`crates/fuzz/`) and by the test.

pub(crate) mod client;
pub(crate) mod common;
pub(crate) mod dns;
pub(crate) mod messages;
pub(crate) mod middle;
pub(crate) mod migration;
pub(crate) mod proxy;
pub(crate) mod selector;
pub(crate) mod server;
pub(crate) mod session;
pub(crate) mod uri;
pub(crate) mod websocket;

/// A target: its name, which is that of its corpus, and what it does with an input.
pub(crate) type Target = (&'static str, fn(&[u8]));

/// All of them.
pub(crate) const ALL: &[Target] = &[
    ("client", client::run),
    ("dns", dns::run),
    ("messages", messages::run),
    ("middle", middle::run),
    ("migration", migration::run),
    ("proxy", proxy::run),
    ("selector", selector::run),
    ("server", server::run),
    ("session", session::run),
    ("uri", uri::run),
    ("websocket", websocket::run),
];
