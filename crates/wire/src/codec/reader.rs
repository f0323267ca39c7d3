//! Splits MessagePack into tokens. Nothing here depends on a message type, so it is compiled once.

use rmp::Marker;
use serde::de::{self, Error as _, Expected, Unexpected};
use std::fmt::Display;

/// The limit of nested arrays and maps, which protects the stack.
const MAX_DEPTH: u16 = 1023;

/// Why decoding failed. It has the size of one pointer, because every generated function returns it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Error(Box<Box<str>>);

impl de::Error for Error {
    #[cold]
    fn custom<T: Display>(message: T) -> Self {
        Self(Box::new(message.to_string().into()))
    }
}

/// A scalar, or the header of an array or map with its length.
#[derive(Debug, Clone, Copy)]
pub(super) enum Token<'de> {
    Nil,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    /// Text whose UTF-8 has not been validated.
    Str(&'de [u8]),
    Bin(&'de [u8]),
    Array(u32),
    Map(u32),
    /// No message uses extension types, but a field that is skipped may.
    Extension,
}

impl Token<'_> {
    /// Returns the error for this token in the place of another type.
    #[cold]
    pub(super) fn mismatch(self, expected: &dyn Expected) -> Error {
        let found = match self {
            Self::Nil => Unexpected::Unit,
            Self::Bool(value) => Unexpected::Bool(value),
            Self::Unsigned(value) => Unexpected::Unsigned(value),
            Self::Signed(value) => Unexpected::Signed(value),
            Self::Float(value) => Unexpected::Float(value),
            Self::Str(bytes) => str::from_utf8(bytes).map_or(Unexpected::Bytes(bytes), Unexpected::Str),
            Self::Bin(bytes) => Unexpected::Bytes(bytes),
            Self::Array(_) => Unexpected::Seq,
            Self::Map(_) => Unexpected::Map,
            Self::Extension => Unexpected::Other("extension"),
        };
        Error::invalid_type(found, expected)
    }
}

/// A position in encoded messages.
pub(super) struct Reader<'de> {
    rest: &'de [u8],
    /// The token that precedes `rest`.
    pushed: Option<Token<'de>>,
    depth: u16,
}

impl<'de> Reader<'de> {
    pub(super) fn new(bytes: &'de [u8]) -> Self {
        Self { rest: bytes, pushed: None, depth: 0 }
    }

    /// Returns the number of bytes that have not been read.
    pub(super) fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Makes `token` the next one.
    pub(super) fn push(&mut self, token: Token<'de>) {
        self.pushed = Some(token);
    }

    pub(super) fn next(&mut self) -> Result<Token<'de>, Error> {
        if let Some(token) = self.pushed.take() {
            return Ok(token);
        }
        self.read().ok_or_else(|| Error::custom("truncated or malformed MessagePack"))
    }

    /// Consumes the next token if it is nil.
    pub(super) fn next_if_nil(&mut self) -> bool {
        match self.rest {
            [first, rest @ ..] if self.pushed.is_none() && *first == Marker::Null.to_u8() => {
                self.rest = rest;
                true
            }
            _ => false,
        }
    }

    /// Skips one value with everything in it.
    pub(super) fn skip(&mut self) -> Result<(), Error> {
        let values = match self.next()? {
            Token::Array(len) => u64::from(len),
            Token::Map(len) => 2 * u64::from(len),
            _ => return Ok(()),
        };
        self.enter()?;
        for _ in 0..values {
            self.skip()?;
        }
        self.leave();
        Ok(())
    }

    /// Counts the start of an array or map.
    pub(super) fn enter(&mut self) -> Result<(), Error> {
        if self.depth == MAX_DEPTH {
            return Err(Error::custom("depth limit exceeded"));
        }
        self.depth += 1;
        Ok(())
    }

    pub(super) fn leave(&mut self) {
        self.depth -= 1;
    }

    fn read(&mut self) -> Option<Token<'de>> {
        let [marker] = self.array()?;
        Some(match Marker::from_u8(marker) {
            Marker::Null => Token::Nil,
            Marker::False => Token::Bool(false),
            Marker::True => Token::Bool(true),
            Marker::FixPos(value) => Token::Unsigned(value.into()),
            Marker::U8 => Token::Unsigned(self.uint(1)?.into()),
            Marker::U16 => Token::Unsigned(self.uint(2)?.into()),
            Marker::U32 => Token::Unsigned(self.uint(4)?.into()),
            Marker::U64 => Token::Unsigned(u64::from_be_bytes(self.array()?)),
            Marker::FixNeg(value) => Token::Signed(value.into()),
            Marker::I8 => Token::Signed(i8::from_be_bytes(self.array()?).into()),
            Marker::I16 => Token::Signed(i16::from_be_bytes(self.array()?).into()),
            Marker::I32 => Token::Signed(i32::from_be_bytes(self.array()?).into()),
            Marker::I64 => Token::Signed(i64::from_be_bytes(self.array()?)),
            Marker::F32 => Token::Float(f32::from_be_bytes(self.array()?).into()),
            Marker::F64 => Token::Float(f64::from_be_bytes(self.array()?)),
            Marker::FixStr(len) => Token::Str(self.take(len.into())?),
            Marker::Str8 => Token::Str(self.prefixed(1)?),
            Marker::Str16 => Token::Str(self.prefixed(2)?),
            Marker::Str32 => Token::Str(self.prefixed(4)?),
            Marker::Bin8 => Token::Bin(self.prefixed(1)?),
            Marker::Bin16 => Token::Bin(self.prefixed(2)?),
            Marker::Bin32 => Token::Bin(self.prefixed(4)?),
            Marker::FixArray(len) => Token::Array(len.into()),
            Marker::Array16 => Token::Array(self.uint(2)?),
            Marker::Array32 => Token::Array(self.uint(4)?),
            Marker::FixMap(len) => Token::Map(len.into()),
            Marker::Map16 => Token::Map(self.uint(2)?),
            Marker::Map32 => Token::Map(self.uint(4)?),
            other => self.extension(other)?,
        })
    }

    fn extension(&mut self, marker: Marker) -> Option<Token<'de>> {
        let len = match marker {
            Marker::FixExt1 => 1,
            Marker::FixExt2 => 2,
            Marker::FixExt4 => 4,
            Marker::FixExt8 => 8,
            Marker::FixExt16 => 16,
            Marker::Ext8 => self.uint(1)?,
            Marker::Ext16 => self.uint(2)?,
            Marker::Ext32 => self.uint(4)?,
            _ => return None,
        };
        let [_type] = self.array()?;
        self.take(len)?;
        Some(Token::Extension)
    }

    /// Reads a length of `width` bytes, and then that many bytes.
    fn prefixed(&mut self, width: u32) -> Option<&'de [u8]> {
        let len = self.uint(width)?;
        self.take(len)
    }

    /// Reads a big-endian number of at most four bytes.
    fn uint(&mut self, width: u32) -> Option<u32> {
        Some(self.take(width)?.iter().fold(0, |number, byte| number << 8 | u32::from(*byte)))
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (bytes, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(*bytes)
    }

    fn take(&mut self, len: u32) -> Option<&'de [u8]> {
        let (bytes, rest) = self.rest.split_at_checked(len as usize)?;
        self.rest = rest;
        Some(bytes)
    }
}
