//! Small building blocks that would otherwise be written more than once.
//!
//! A module belongs here only if all of the following hold:
//!
//! - It replaces at least two implementations elsewhere in the workspace.
//! - It knows nothing about Longshore: no product types, file names, limits or messages.
//! - It needs only the standard library, and no maintained crate does the job.
//! - It is named after one concept and has its own tests. There is no module for miscellaneous helpers.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod atomic_file;
pub mod kernel;
pub mod token_bucket;
