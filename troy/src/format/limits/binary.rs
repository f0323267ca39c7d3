//! Limits for Tremor's own binary formats, whose codecs trust every length field and do not validate UTF-8.

use super::input::take;
use crate::troy::MAX_NESTING;
use anyhow::{Result, bail, ensure};

const VERSION_BYTES: u64 = 2;

/// Checks the lengths, nesting depth and UTF-8 of a message in the `tremor` binary format.
pub(super) fn check_tremor(mut message: &[u8]) -> Result<()> {
    take(&mut message, VERSION_BYTES)?;
    scan_value(&mut message, 0)
}

fn scan_value(input: &mut &[u8], depth: usize) -> Result<()> {
    const STRING: u64 = 6;
    const BYTES: u64 = 7;
    const ARRAY: u64 = 8;
    const OBJECT: u64 = 9;
    match read_uint(input, 1)? {
        // Null and booleans, then numbers.
        0..=2 => {}
        3..=5 => _ = take(input, 8)?,
        STRING => scan_string(input, 8)?,
        BYTES => _ = read_uint(input, 8).and_then(|length| take(input, length))?,
        tag @ (ARRAY | OBJECT) => {
            ensure!(depth < MAX_NESTING, "lists and records are nested more than {MAX_NESTING} levels deep");
            for _ in 0..read_uint(input, 8)? {
                if tag == OBJECT {
                    scan_string(input, 8)?;
                }
                scan_value(input, depth + 1)?;
            }
        }
        tag => bail!("unknown type {tag}"),
    }
    Ok(())
}

/// Checks a binflux message, whose layout is: version, measurement, timestamp, tags, fields.
pub(super) fn check_binflux(mut message: &[u8]) -> Result<()> {
    let input = &mut message;
    take(input, VERSION_BYTES)?;
    scan_string(input, 2)?;
    take(input, 8)?;
    for _ in 0..2 * read_uint(input, 2)? {
        scan_string(input, 2)?;
    }
    for _ in 0..read_uint(input, 2)? {
        scan_string(input, 2)?;
        // Numbers, a string, booleans.
        match read_uint(input, 1)? {
            0 | 1 => _ = take(input, 8)?,
            2 => scan_string(input, 2)?,
            _ => {}
        }
    }
    Ok(())
}

/// Reads a big-endian unsigned integer that is `bytes` bytes wide.
fn read_uint(input: &mut &[u8], bytes: u64) -> Result<u64> {
    Ok(take(input, bytes)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

fn scan_string(input: &mut &[u8], length_bytes: u64) -> Result<()> {
    let length = read_uint(input, length_bytes)?;
    str::from_utf8(take(input, length)?)?;
    Ok(())
}
