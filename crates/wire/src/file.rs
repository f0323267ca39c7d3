//! Files on their way to workers and back. [`crate::class`] says when.
//!
//! ```text
//! caller ── bytes ──▶ control node ◀── file.get ── other owners ◀── file.get ── their workers
//! caller ◀── the same way as a connection ── file.read ── worker
//! ```

use crate::{Digest, NodeId};
use serde::{Deserialize, Serialize};

/// Bytes of the SHA-256 that ends the stream of a [`FileRead`].
pub const DIGEST: usize = 32;

/// Writes a file at a worker, into a directory that its configuration allows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileWrite {
    /// Where. A relative path begins in the first allowed directory.
    pub path: String,
    /// The file's name, for a path that is a directory.
    pub name: String,
    /// Bytes.
    pub size: u64,
    /// Its permissions.
    pub mode: u32,
    /// Whether a file that exists keeps its own permissions instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_mode: bool,
    /// `USER`, `USER:GROUP` or `:GROUP`, by name or number. A file that exists keeps what is not given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Where the worker gets it. Without one it only says whether it could write the file.
    pub content: Option<FileContent>,
}

/// A file that control nodes keep for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileContent {
    /// SHA-256 of it.
    pub digest: Digest,
    /// The control node that has got it from the caller. For an archive, the one that is asked.
    pub holder: NodeId,
    /// Most bytes a second; `None` for no limit.
    pub rate: Option<u64>,
}

/// How far a worker is with a [`FileWrite`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileProgress {
    /// So many bytes have arrived.
    Received(u64),
    /// The file is complete and has its name: this path.
    Written(String),
}

/// Opens a stream with a file that control nodes keep, from some byte on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileGet {
    /// Which one.
    pub content: FileContent,
    /// Bytes that the receiver has already.
    pub offset: u64,
    /// Whether it can read an xz stream in place of Zstandard frames.
    #[serde(default)]
    pub xz: bool,
}

/// Opens a stream with a file of a worker.
///
/// It begins with an encoded [`FileHead`], whose length comes before it in 4 bytes, big-endian. Then come the file's bytes from
/// `offset` on, and at last the SHA-256 of the whole file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRead {
    /// Who reads it, for the logs. The control node fills it in.
    pub caller: String,
    /// Where it is. A relative path begins in the first allowed directory.
    pub path: String,
    /// Bytes that the receiver has already.
    pub offset: u64,
}

/// What comes before the bytes of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileHead {
    /// Bytes of the whole file.
    pub size: u64,
    /// Its permissions.
    pub mode: u32,
}
