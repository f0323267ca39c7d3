//! Fuzz targets for all code that parses input from unauthenticated peers, and for selectors. Both the fuzzer
//! (`crates/fuzz/`) and the corpus test call them.

pub(crate) mod certificate;
pub(crate) mod client;
pub(crate) mod common;
pub(crate) mod data_tar;
pub(crate) mod delta;
pub(crate) mod dns;
pub(crate) mod docker_output;
pub(crate) mod dotenv;
pub(crate) mod elf;
pub(crate) mod map_frames;
pub(crate) mod messages;
pub(crate) mod middle;
pub(crate) mod migration;
pub(crate) mod msgpack;
pub(crate) mod pair;
pub(crate) mod procfs;
pub(crate) mod proxy;
pub(crate) mod segment;
pub(crate) mod selector;
pub(crate) mod server;
pub(crate) mod session;
pub(crate) mod site_dir;
pub(crate) mod sock_diag;
pub(crate) mod uri;
pub(crate) mod websocket;

/// A target's name, which is also the name of its corpus, and its entry point.
pub(crate) type Target = (&'static str, fn(&[u8]));

/// All fuzz targets.
pub(crate) const ALL: &[Target] = &[
    ("certificate", certificate::run),
    ("client", client::run),
    ("data_tar", data_tar::run),
    ("delta", delta::run),
    ("dns", dns::run),
    ("dotenv", dotenv::run),
    ("docker_output", docker_output::run),
    ("map_frames", map_frames::run),
    ("elf", elf::run),
    ("messages", messages::run),
    ("middle", middle::run),
    ("migration", migration::run),
    ("msgpack", msgpack::run),
    ("pair", pair::run),
    ("procfs", procfs::run),
    ("proxy", proxy::run),
    ("segment", segment::run),
    ("selector", selector::run),
    ("site_dir", site_dir::run),
    ("server", server::run),
    ("session", session::run),
    ("sock_diag", sock_diag::run),
    ("uri", uri::run),
    ("websocket", websocket::run),
];
