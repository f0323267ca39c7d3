//! Processors that delimit messages in a stream, and the base64 processor.

use super::{MAX_MESSAGE_BYTES, Message, Postprocessor, Preprocessor};
use anyhow::{Context as _, Result, anyhow};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::{Buf, Bytes, BytesMut};
use serde::Deserialize;
use std::mem::take;

/// Terminates each message with a separator byte.
#[derive(Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Separate {
    pub(super) separator: Byte,
    /// The maximum message size in bytes. 0 selects the global limit.
    max_length: usize,
    /// If false, the end of each read also terminates a message.
    pub(super) buffered: bool,
    /// Input that has not been searched for a separator yet.
    #[serde(skip)]
    unread: Bytes,
    /// The start of a message whose separator has not arrived yet.
    #[serde(skip)]
    partial: Vec<u8>,
    /// Whether the current message is too long and is being discarded.
    #[serde(skip)]
    is_skipping: bool,
}

/// A separator byte, configured as a one-byte string.
#[derive(Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Byte(pub(super) u8);

impl TryFrom<String> for Byte {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if let [byte] = text.as_bytes() { Ok(Self(*byte)) } else { Err("the separator must be one byte") }
    }
}

impl Default for Separate {
    fn default() -> Self {
        Self {
            separator: Byte(b'\n'),
            max_length: 0,
            buffered: true,
            unread: Bytes::new(),
            partial: Vec::new(),
            is_skipping: false,
        }
    }
}

impl Preprocessor for Separate {
    fn read(&mut self, bytes: Vec<u8>) -> Option<Message> {
        self.unread = bytes.into();
        self.next_buffered()
    }

    fn next_buffered(&mut self) -> Option<Message> {
        let limit = if self.max_length == 0 { MAX_MESSAGE_BYTES } else { self.max_length };
        while !self.unread.is_empty() {
            let end = memchr::memchr(self.separator.0, &self.unread);
            let length = end.unwrap_or(self.unread.len());
            if !self.is_skipping {
                if self.partial.len() + length > limit {
                    self.partial = Vec::new();
                    self.is_skipping = true;
                    return Some(Err(anyhow!("skipped a message longer than {limit} bytes; see `max_length`")));
                }
                self.partial.extend_from_slice(&self.unread[..length]);
            }
            self.unread.advance(end.map_or(length, |end| end + 1));
            if (end.is_some() || !self.buffered) && !take(&mut self.is_skipping) {
                return Some(Ok(take(&mut self.partial)));
            }
        }
        None
    }

    fn finish(&mut self) -> Option<Message> {
        if self.partial.is_empty() { None } else { Some(Ok(take(&mut self.partial))) }
    }
}

impl Postprocessor for Separate {
    fn write(&mut self, message: &[u8], out: &mut Vec<u8>) -> Result<()> {
        out.extend_from_slice(message);
        out.push(self.separator.0);
        Ok(())
    }
}

/// Prefixes each message with its length as a big-endian `u64`.
#[derive(Default)]
pub(super) struct LengthPrefixed {
    unread: BytesMut,
    /// The number of bytes of the previous message that remain to be discarded.
    skip: usize,
}

impl Preprocessor for LengthPrefixed {
    fn read(&mut self, bytes: Vec<u8>) -> Option<Message> {
        self.unread.extend_from_slice(&bytes);
        self.next_buffered()
    }

    fn next_buffered(&mut self) -> Option<Message> {
        let skipped = self.skip.min(self.unread.len());
        self.unread.advance(skipped);
        self.skip -= skipped;
        let (prefix, rest) = self.unread.split_first_chunk()?;
        let length = usize::try_from(u64::from_be_bytes(*prefix)).unwrap_or(usize::MAX);
        let message = match length {
            ..=MAX_MESSAGE_BYTES => Ok(rest.get(..length)?.to_vec()),
            _ => Err(anyhow!("skipped a message of {length} bytes; the limit is {MAX_MESSAGE_BYTES}")),
        };
        self.skip = length.saturating_add(prefix.len());
        Some(message)
    }

    fn finish(&mut self) -> Option<Message> {
        let rest = take(&mut self.unread);
        if rest.is_empty() { None } else { Some(Err(anyhow!("the stream ended in the middle of a message"))) }
    }
}

impl Postprocessor for LengthPrefixed {
    fn write(&mut self, message: &[u8], out: &mut Vec<u8>) -> Result<()> {
        out.extend((message.len() as u64).to_be_bytes());
        out.extend_from_slice(message);
        Ok(())
    }
}

/// Prefixes each message with its decimal length and a space: the octet counting of RFC 6587.
#[derive(Default)]
pub(super) struct TextualLength {
    unread: BytesMut,
    /// The number of bytes of the previous message that remain to be discarded.
    skip: usize,
    /// Whether input is being discarded up to the next newline, which is the best guess for the next message after an
    /// invalid prefix.
    is_skipping_line: bool,
}

impl Preprocessor for TextualLength {
    fn read(&mut self, bytes: Vec<u8>) -> Option<Message> {
        self.unread.extend_from_slice(&bytes);
        self.next_buffered()
    }

    fn next_buffered(&mut self) -> Option<Message> {
        const MAX_DIGITS: usize = 10;
        if self.is_skipping_line {
            let end = memchr::memchr(b'\n', &self.unread);
            self.skip = end.unwrap_or(self.unread.len());
            self.is_skipping_line = end.is_none();
        }
        let skipped = self.skip.min(self.unread.len());
        self.skip -= skipped;
        // Some senders append a newline that is not included in the length.
        self.unread.advance(self.unread.len() - self.unread[skipped..].trim_ascii_start().len());
        let digits = self.unread.iter().take(MAX_DIGITS).take_while(|byte| byte.is_ascii_digit()).count();
        let (delimiter, rest) = self.unread[digits..].split_first()?;
        let prefix = String::from_utf8_lossy(&self.unread[..digits]);
        let length = if delimiter.is_ascii_whitespace() { prefix.parse::<usize>().ok() } else { None };
        let Some(length) = length else {
            self.is_skipping_line = true;
            return Some(Err(anyhow!("skipped a line that does not start with a length prefix")));
        };
        let message = match length {
            ..=MAX_MESSAGE_BYTES => Ok(rest.get(..length)?.to_vec()),
            _ => Err(anyhow!("skipped a message of {length} bytes; the limit is {MAX_MESSAGE_BYTES}")),
        };
        self.skip = length.saturating_add(digits + 1);
        Some(message)
    }

    fn finish(&mut self) -> Option<Message> {
        let rest = take(&mut self.unread);
        if rest.is_empty() { None } else { Some(Err(anyhow!("the stream ended in the middle of a message"))) }
    }
}

impl Postprocessor for TextualLength {
    fn write(&mut self, message: &[u8], out: &mut Vec<u8>) -> Result<()> {
        out.extend(format!("{} ", message.len()).bytes());
        out.extend_from_slice(message);
        Ok(())
    }
}

pub(super) struct Base64;

impl Preprocessor for Base64 {
    fn read(&mut self, bytes: Vec<u8>) -> Option<Message> {
        Some(BASE64_STANDARD.decode(bytes).context("the message is not valid base64"))
    }
}

impl Postprocessor for Base64 {
    fn write(&mut self, message: &[u8], out: &mut Vec<u8>) -> Result<()> {
        out.extend(BASE64_STANDARD.encode(message).bytes());
        Ok(())
    }
}

/// The `remove-empty` preprocessor, which drops empty messages.
pub(super) struct RemoveEmpty;

impl Preprocessor for RemoveEmpty {
    fn read(&mut self, bytes: Vec<u8>) -> Option<Message> {
        if bytes.is_empty() { None } else { Some(Ok(bytes)) }
    }
}
