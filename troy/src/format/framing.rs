//! Processors that mark where messages begin and end, and base64.

use super::{MAX_MESSAGE, Message, Postprocessor, Preprocessor};
use anyhow::{Context as _, Result, anyhow};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::{Buf, Bytes, BytesMut};
use serde::Deserialize;
use std::mem::take;

/// One byte after each message.
#[derive(Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Separate {
    pub(super) separator: Byte,
    /// 0 for the general limit.
    max_length: usize,
    /// If false, the end of each read also ends a message.
    pub(super) buffered: bool,
    #[serde(skip)]
    unread: Bytes,
    #[serde(skip)]
    begun: Vec<u8>,
    /// The current message is too long.
    #[serde(skip)]
    is_skipping: bool,
}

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
            begun: Vec::new(),
            is_skipping: false,
        }
    }
}

impl Preprocessor for Separate {
    fn read(&mut self, bytes: Vec<u8>) -> Option<Message> {
        self.unread = bytes.into();
        self.more()
    }

    fn more(&mut self) -> Option<Message> {
        let limit = if self.max_length == 0 { MAX_MESSAGE } else { self.max_length };
        while !self.unread.is_empty() {
            let end = memchr::memchr(self.separator.0, &self.unread);
            let length = end.unwrap_or(self.unread.len());
            if !self.is_skipping {
                if self.begun.len() + length > limit {
                    (self.begun, self.is_skipping) = (Vec::new(), true);
                    return Some(Err(anyhow!(
                        "a message is longer than {limit} bytes and is left out; see max_length"
                    )));
                }
                self.begun.extend_from_slice(&self.unread[..length]);
            }
            self.unread.advance(end.map_or(length, |end| end + 1));
            if (end.is_some() || !self.buffered) && !take(&mut self.is_skipping) {
                return Some(Ok(take(&mut self.begun)));
            }
        }
        None
    }

    fn finish(&mut self) -> Option<Message> {
        (!self.begun.is_empty()).then(|| Ok(take(&mut self.begun)))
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
    /// Bytes of the last message that are still to be removed.
    skip: usize,
}

impl Preprocessor for LengthPrefixed {
    fn read(&mut self, bytes: Vec<u8>) -> Option<Message> {
        self.unread.extend_from_slice(&bytes);
        self.more()
    }

    fn more(&mut self) -> Option<Message> {
        let skipped = self.skip.min(self.unread.len());
        self.unread.advance(skipped);
        self.skip -= skipped;
        let (prefix, rest) = self.unread.split_first_chunk()?;
        let length = usize::try_from(u64::from_be_bytes(*prefix)).unwrap_or(usize::MAX);
        let message = match length {
            ..=MAX_MESSAGE => Ok(rest.get(..length)?.to_vec()),
            _ => Err(anyhow!("a message of {length} bytes is left out; the limit is {MAX_MESSAGE}")),
        };
        self.skip = length.saturating_add(prefix.len());
        Some(message)
    }

    fn finish(&mut self) -> Option<Message> {
        (!take(&mut self.unread).is_empty()).then(|| Err(anyhow!("the stream has ended in the middle of a message")))
    }
}

impl Postprocessor for LengthPrefixed {
    fn write(&mut self, message: &[u8], out: &mut Vec<u8>) -> Result<()> {
        out.extend((message.len() as u64).to_be_bytes());
        out.extend_from_slice(message);
        Ok(())
    }
}

/// The length in decimal digits and a space before each message: octet counting of RFC 6587.
#[derive(Default)]
pub(super) struct TextualLength {
    unread: BytesMut,
    /// Bytes of the last message that are still to be removed.
    skip: usize,
    /// After an invalid prefix, the next line is the best guess for the next message.
    is_skipping_line: bool,
}

impl Preprocessor for TextualLength {
    fn read(&mut self, bytes: Vec<u8>) -> Option<Message> {
        self.unread.extend_from_slice(&bytes);
        self.more()
    }

    fn more(&mut self) -> Option<Message> {
        const MAX_DIGITS: usize = 10;
        if self.is_skipping_line {
            let end = memchr::memchr(b'\n', &self.unread);
            (self.skip, self.is_skipping_line) = (end.unwrap_or(self.unread.len()), end.is_none());
        }
        let skipped = self.skip.min(self.unread.len());
        self.skip -= skipped;
        // Some senders add a line end that they do not count.
        self.unread.advance(self.unread.len() - self.unread[skipped..].trim_ascii_start().len());
        let digits = self.unread.iter().take(MAX_DIGITS).take_while(|byte| byte.is_ascii_digit()).count();
        let (delimiter, rest) = self.unread[digits..].split_first()?;
        let length = String::from_utf8_lossy(&self.unread[..digits]).parse::<usize>().ok();
        let Some(length) = length.filter(|_| delimiter.is_ascii_whitespace()) else {
            self.is_skipping_line = true;
            return Some(Err(anyhow!("a message does not begin with its length; the line is left out")));
        };
        let message = match length {
            ..=MAX_MESSAGE => Ok(rest.get(..length)?.to_vec()),
            _ => Err(anyhow!("a message of {length} bytes is left out; the limit is {MAX_MESSAGE}")),
        };
        self.skip = length.saturating_add(digits + 1);
        Some(message)
    }

    fn finish(&mut self) -> Option<Message> {
        (!take(&mut self.unread).is_empty()).then(|| Err(anyhow!("the stream has ended in the middle of a message")))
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
        Some(BASE64_STANDARD.decode(bytes).context("a message is not base64"))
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
    fn read(&mut self, bytes: Vec<u8>) -> Option<Message> {
        (!bytes.is_empty()).then_some(Ok(bytes))
    }
}
