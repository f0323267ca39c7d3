//! Application archives: pack, verify, unpack safely.
//!
//! An archive is a plain tar: `app.json` first (the manifest), then every file of the manifest in its order, then the
//! end mark, and nothing else. Packing the same directory gives the same bytes on every machine. Format 2 adds symbolic links
//! and GNU long names, and is used only by archives that have them.
//!
//! Owns the format and its limits. It trusts nothing that an archive says about itself: manifest, headers and lengths are
//! compared with the bytes, [`Limits`] bound the memory, and nothing is written outside the directory that the caller names.
//! All IO blocks: call it on a blocking thread.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod app_toml;
mod backup;
mod digest;
mod error;
mod folder;
mod input;
mod link;
mod manifest;
mod pack;
mod path;
mod probe;
mod read;
mod sniff;
pub mod template;
mod timetable;
mod troy;

pub use app_toml::json as toml_to_json;
pub use app_toml::mistake::{key_at as toml_key_at, reword as reword_toml_error};
pub use backup::ArchiveDir;
pub use digest::Hashing;
pub use error::ArchiveError;
pub use folder::{Fingerprint, remove, repair, unpack, verify};
pub use pack::{PackOptions, PackReport, UNFINISHED, pack};
pub use probe::{check_address, http_target};
pub use read::{Inspection, Limits, inspect, peek};
pub use sniff::sniff;
pub use timetable::Timetable;
