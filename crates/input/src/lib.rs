//! Parses what users type and save, so that a spelling means the same in every flag, file and route.
//!
//! Ambiguous input is refused with its cause. Never used for stored formats, whose meaning must not change.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod argument;
mod text;
mod units;

pub use argument::{argument, check_integers};
pub use text::{decode, read_pem, read_text, trim, without_bom};
pub use units::{duration, size};
