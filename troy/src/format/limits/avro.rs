//! Limits for Avro. A message embeds its own schema, which can be recursive, and it can declare billions of values
//! that occupy no bytes.

use super::input::take;
use crate::format::MAX_MESSAGE_BYTES;
use crate::format::decompressor::MAX_WINDOW_BYTES;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use apache_avro::Schema;
use apache_avro::schema::{Name, ResolvedSchema};
use std::collections::HashMap;
use std::io::Read;

/// The nesting limit. Unions and references to named types count as levels, since the codec recurses for them too.
const MAX_DEPTH: usize = 128;
const MAX_SCHEMA_BYTES: usize = 256 << 10;
/// Limits the memory of the decoded value: [`VALUE_OVERHEAD_BYTES`] per value, plus the names copied from the schema.
const MAX_DECODED_BYTES: usize = 4 * MAX_MESSAGE_BYTES;
const VALUE_OVERHEAD_BYTES: usize = 32;
const SYNC_MARKER_BYTES: u64 = 16;

/// Checks the first value of an object container file, which is the one that the codec reads.
pub(super) fn check_container(message: &[u8], configured: &Schema) -> Result<()> {
    let input = &mut message.strip_prefix(b"Obj\x01").context("the message is not an Avro container")?;
    let mut header = HashMap::new();
    for_each_item(input, |input| {
        header.insert(read_bytes(input)?, read_bytes(input)?);
        Ok(())
    })?;
    let schema = *header.get(&b"avro.schema"[..]).context("the Avro container has no schema")?;
    ensure!(schema.len() <= MAX_SCHEMA_BYTES, "the Avro schema exceeds {MAX_SCHEMA_BYTES} bytes");
    let schema = str::from_utf8(schema)?;
    let schema = std::panic::catch_unwind(|| Schema::parse_str(schema).map_err(anyhow::Error::from))
        .map_err(|_| anyhow!("invalid Avro schema"))??;
    take(input, SYNC_MARKER_BYTES)?;
    if input.is_empty() {
        return Ok(());
    }
    let count = read_long(input)?;
    let block = decompress(header.get(&b"avro.codec"[..]).copied().unwrap_or(b"null"), read_bytes(input)?)?;
    // To convert between two schemas, the codec traverses the content of each union twice.
    let union_factor = if schema == *configured { 1 } else { 2 };
    if count == 0 { Ok(()) } else { check_value(&block, &[schema], union_factor) }
}

/// Checks a value against the last of `schemas`. The other schemas define the names that it references.
pub(super) fn check_value(mut input: &[u8], schemas: &[Schema], union_factor: usize) -> Result<()> {
    let resolved = ResolvedSchema::try_from(Vec::from_iter(schemas))?;
    let mut checker = SizeChecker { names: resolved.get_names(), union_factor, size: 0 };
    checker.scan_value(&mut input, schemas.last().context("no Avro schema")?, 0, VALUE_OVERHEAD_BYTES)
}

fn decompress(codec: &[u8], block: &[u8]) -> Result<Vec<u8>> {
    let too_large = || anyhow!("an Avro block exceeds {MAX_MESSAGE_BYTES} bytes");
    let reader: Box<dyn Read> = match codec {
        b"null" => Box::new(block),
        b"deflate" => Box::new(flate2::bufread::DeflateDecoder::new(block)),
        b"zstandard" => Box::new(zstd::Decoder::with_buffer(block)?),
        b"bzip2" => Box::new(bzip2::bufread::BzDecoder::new(block)),
        b"xz" => Box::new(xz2::bufread::XzDecoder::new_stream(
            block,
            xz2::stream::Stream::new_stream_decoder(MAX_WINDOW_BYTES, 0)?,
        )),
        b"snappy" => {
            let (block, _checksum) = block.split_last_chunk::<4>().context("the message is truncated")?;
            ensure!(snap::raw::decompress_len(block)? <= MAX_MESSAGE_BYTES, too_large());
            return Ok(snap::raw::Decoder::new().decompress_vec(block)?);
        }
        _ => bail!("unknown Avro compression"),
    };
    let mut out = Vec::new();
    ensure!(reader.take(MAX_MESSAGE_BYTES as u64 + 1).read_to_end(&mut out)? <= MAX_MESSAGE_BYTES, too_large());
    Ok(out)
}

/// Walks an encoded Avro value to estimate its decoded size, without decoding it.
struct SizeChecker<'a> {
    names: &'a HashMap<Name, &'a Schema>,
    /// The factor by which a union multiplies the cost of its content.
    union_factor: usize,
    /// The estimated decoded size so far, in bytes.
    size: usize,
}

impl SizeChecker<'_> {
    /// Consumes one value from `input`, and adds `cost` bytes per value to the size. Fails if a limit is exceeded.
    fn scan_value(&mut self, input: &mut &[u8], schema: &Schema, depth: usize, cost: usize) -> Result<()> {
        self.size += cost;
        ensure!(depth <= MAX_DEPTH, "an Avro value is nested more than {MAX_DEPTH} levels deep");
        ensure!(self.size <= MAX_DECODED_BYTES, "an Avro value expands to more than {MAX_DECODED_BYTES} bytes");
        let depth = depth + 1;
        match schema {
            Schema::Null => {}
            Schema::Boolean => _ = take(input, 1)?,
            Schema::Float => _ = take(input, 4)?,
            Schema::Double => _ = take(input, 8)?,
            Schema::Duration => _ = take(input, 12)?,
            Schema::Fixed(fixed) => _ = take(input, fixed.size as u64)?,
            Schema::Bytes | Schema::String | Schema::BigDecimal | Schema::Uuid => _ = read_bytes(input)?,
            Schema::Decimal(decimal) => self.scan_value(input, &decimal.inner, depth, cost)?,
            Schema::Enum(choice) => self.size += read_choice(input, &choice.symbols)?.len(),
            Schema::Array(array) => for_each_item(input, |input| self.scan_value(input, &array.items, depth, cost))?,
            Schema::Map(map) => for_each_item(input, |input| {
                read_bytes(input).and_then(|_| self.scan_value(input, &map.types, depth, cost))
            })?,
            Schema::Union(union) => {
                let variant = read_choice(input, union.variants())?;
                self.scan_value(input, variant, depth, cost * self.union_factor)?;
            }
            Schema::Record(record) => {
                for field in &record.fields {
                    self.size += field.name.len();
                    self.scan_value(input, &field.schema, depth, cost)?;
                }
            }
            Schema::Ref { name } => {
                self.scan_value(input, self.names.get(name).context("unknown Avro type")?, depth, cost)?
            }
            // Integers, dates and times.
            _ => _ = read_long(input)?,
        }
        Ok(())
    }
}

/// Calls `visit` for each item of an Avro array or map.
fn for_each_item<'a>(input: &mut &'a [u8], mut visit: impl FnMut(&mut &'a [u8]) -> Result<()>) -> Result<()> {
    loop {
        let count = read_long(input)?;
        match count {
            0 => return Ok(()),
            // The block's size in bytes follows.
            ..0 => _ = read_long(input)?,
            _ => {}
        }
        (0..count.unsigned_abs()).try_for_each(|_| visit(input))?;
    }
}

/// Reads the index of an enum symbol or union variant, and returns that element of `choices`.
fn read_choice<'a, T>(input: &mut &[u8], choices: &'a [T]) -> Result<&'a T> {
    choices.get(usize::try_from(read_long(input)?)?).context("an Avro enum or union index is out of range")
}

fn read_bytes<'a>(input: &mut &'a [u8]) -> Result<&'a [u8]> {
    let length = read_long(input)?;
    take(input, length.try_into()?)
}

/// Reads a zigzag varint.
fn read_long(input: &mut &[u8]) -> Result<i64> {
    let mut number = 0_u64;
    for shift in (0..64).step_by(7) {
        let byte = take(input, 1)?[0];
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok((number >> 1).cast_signed() ^ -(number & 1).cast_signed());
        }
    }
    bail!("an Avro varint exceeds 64 bits")
}
