//! Processors that mark where messages begin and end, and base64.

use super::{MAX_MESSAGE, Messages, Postprocessor, Preprocessor};
use anyhow::{Context as _, Result, anyhow};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::{Buf, BytesMut};
use serde::Deserialize;
use std::mem::take;

/// One byte after each message.
#[derive(Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Separate {
    separator: Byte,
    /// 0 for the general limit.
    max_length: usize,
    /// If false, the end of each read also ends a message.
    buffered: bool,
    #[serde(skip)]
    begun: Vec<u8>,
    /// The current message is too long.
    #[serde(skip)]
    is_skipping: bool,
}

#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Byte(u8);

impl TryFrom<String> for Byte {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if let [byte] = text.as_bytes() { Ok(Self(*byte)) } else { Err("the separator must be one byte") }
    }
}

impl Default for Separate {
    fn default() -> Self {
        Self { separator: Byte(b'\n'), max_length: 0, buffered: true, begun: Vec::new(), is_skipping: false }
    }
}

impl Separate {
    fn append(&mut self, part: &[u8], out: &mut Messages) {
        let limit = if self.max_length == 0 { MAX_MESSAGE } else { self.max_length };
        if !self.is_skipping && self.begun.len() + part.len() > limit {
            out.push(Err(anyhow!("a message is longer than {limit} bytes and is left out; see max_length")));
            (self.begun, self.is_skipping) = (Vec::new(), true);
        }
        if !self.is_skipping {
            self.begun.extend_from_slice(part);
        }
    }
}

impl Preprocessor for Separate {
    fn read(&mut self, mut bytes: &[u8], out: &mut Messages) {
        while let Some(end) = memchr::memchr(self.separator.0, bytes) {
            self.append(&bytes[..end], out);
            if !take(&mut self.is_skipping) {
                out.push(Ok(take(&mut self.begun)));
            }
            bytes = &bytes[end + 1..];
        }
        self.append(bytes, out);
        if !self.buffered {
            Preprocessor::finish(self, out);
        }
    }

    fn finish(&mut self, out: &mut Messages) {
        self.is_skipping = false;
        if !self.begun.is_empty() {
            out.push(Ok(take(&mut self.begun)));
        }
    }
}

impl Postprocessor for Separate {
    fn write(&mut self, message: &[u8], out: &mut Vec<u8>) -> Result<()> {
        out.extend_from_slice(message);
        out.push(self.separator.0);
        Ok(())
    }
}

/// The length before each message: 8 bytes, the highest first.
#[derive(Default)]
pub(super) struct LengthPrefixed {
    unread: BytesMut,
    /// Bytes that are left of a message that is too long.
    skip: usize,
}

impl Preprocessor for LengthPrefixed {
    fn read(&mut self, bytes: &[u8], out: &mut Messages) {
        self.unread.extend_from_slice(bytes);
        loop {
            let skipped = self.skip.min(self.unread.len());
            self.unread.advance(skipped);
            self.skip -= skipped;
            let Some((prefix, rest)) = self.unread.split_first_chunk() else { return };
            let length = usize::try_from(u64::from_be_bytes(*prefix)).unwrap_or(usize::MAX);
            if length > MAX_MESSAGE {
                out.push(Err(anyhow!("a message of {length} bytes is left out; the limit is {MAX_MESSAGE}")));
            } else if let Some(message) = rest.get(..length) {
                out.push(Ok(message.to_vec()));
            } else {
                return;
            }
            self.skip = length.saturating_add(prefix.len());
        }
    }

    fn finish(&mut self, out: &mut Messages) {
        if !take(&mut self.unread).is_empty() {
            out.push(Err(anyhow!("the stream has ended in the middle of a message")));
        }
    }
}

impl Postprocessor for LengthPrefixed {
    fn write(&mut self, message: &[u8], out: &mut Vec<u8>) -> Result<()> {
        out.extend((message.len() as u64).to_be_bytes());
        out.extend_from_slice(message);
        Ok(())
    }
}

pub(super) struct Base64;

impl Preprocessor for Base64 {
    fn read(&mut self, bytes: &[u8], out: &mut Messages) {
        out.push(BASE64_STANDARD.decode(bytes).context("a message is not base64"));
    }
}

impl Postprocessor for Base64 {
    fn write(&mut self, message: &[u8], out: &mut Vec<u8>) -> Result<()> {
        out.extend(BASE64_STANDARD.encode(message).bytes());
        Ok(())
    }
}

pub(super) struct RemoveEmpty;

impl Preprocessor for RemoveEmpty {
    fn read(&mut self, bytes: &[u8], out: &mut Messages) {
        if !bytes.is_empty() {
            out.push(Ok(bytes.to_vec()));
        }
    }
}
