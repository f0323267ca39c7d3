//! Application archives: pack, verify, unpack safely.
//!
//! An archive is a plain tar file: `app.json` (the manifest), then every file in manifest order, then the
//! end-of-archive marker, and nothing else. Packing is reproducible: the same directory yields the same bytes on every
//! machine. Format 2 adds symbolic links and GNU long names, format 3 a manifest of more than 1 MiB, and format 4 a
//! size of more than 1 GiB. An archive has the lowest format that it needs.
//!
//! This crate defines the format and its limits, and treats every archive as untrusted: the manifest, headers and sizes
//! are verified against the content, [`Limits`] bound memory use, and nothing is written outside the target directory.
//! All I/O is blocking, so call these functions on a blocking thread.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod app_dir;
mod app_toml;
mod backup;
pub mod compose;
pub mod credential;
pub mod data_tar;
mod digest;
mod dotenv;
mod error;
pub mod image;
mod input;
pub mod interpolation;
pub mod layout;
mod link;
mod manifest;
mod pack;
pub mod parts;
mod path;
mod probe;
mod read;
pub mod registry;
mod service;
mod settings_error;
pub mod site;
mod sniff;
pub mod space;
pub mod template;
mod timetable;
mod troy;
mod unpack;
mod watch;
pub mod window;

pub use app_dir::AppDir;
pub use app_toml::diagnostics::{key_at as toml_key_at, reword as reword_toml_error};
pub use app_toml::{NonFiniteNumber, toml_to_json};
pub use backup::ArchiveDir;
pub use digest::Hashing;
pub use dotenv::Dotenv;
pub use error::ArchiveError;
pub use manifest::parse as parse_manifest;
pub use pack::{
    BaseImages, Cluster, Destination, PackOptions, PackPhase, PackProgress, PackReport, ProjectError, PullRequest,
    TEMP_FILE_PREFIX, is_metadata, pack, pack_with_progress,
};
pub use probe::{ProbeError, check_address, http_target};
pub use read::{Inspection, Limits, inspect, peek};
pub use sniff::sniff;
pub use timetable::{
    CronError, CronSchedule, LocalZone, ScheduleError, UnknownTimeZone, cron_mistake, cron_warning, is_clock_set,
};
pub use unpack::{Fingerprint, remove, repair, unpack, unpacked_size, verify, verify_except_images};
pub use watch::workload_digest;
