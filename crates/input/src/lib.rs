//! Parses user input, so that the same spelling has the same meaning in every flag, file and route.
//!
//! Ambiguous input is rejected with an explanation. Never use this crate for stored formats, whose meaning must not
//! change.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod argument;
mod text;
mod units;
pub mod yaml;

pub use argument::{check_integers, parse_argument};
pub use text::{decode, decode_lossy, read_certificates, read_pem, read_text, trim, without_mark};
pub use units::{format_duration, format_millis, parse_duration, parse_size};
