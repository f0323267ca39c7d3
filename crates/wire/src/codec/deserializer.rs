//! Presents MessagePack tokens to serde.
//!
//! These methods are compiled again for each message type, together with every visitor method that they mention. So
//! each mentions as few as it can: a struct is always visited as a map, and a list as a sequence.

use super::reader::{Error, Reader, Token};
use serde::de::{self, DeserializeSeed, Deserializer, Error as _, Expected, Unexpected, Visitor};

/// Implements methods of `Deserializer` by calling another one.
macro_rules! forward {
    ($target:ident: $($method:ident($($ignored:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $ignored,)* visitor: V) -> Result<V::Value, Error> {
            self.$target(visitor)
        }
    )*};
}

type Names = &'static [&'static str];

impl<'de> Deserializer<'de> for &mut Reader<'de> {
    type Error = Error;

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.next()? {
            Token::Nil => visitor.visit_unit(),
            Token::Bool(value) => visitor.visit_bool(value),
            Token::Unsigned(value) => visitor.visit_u64(value),
            Token::Signed(value) => visitor.visit_i64(value),
            Token::Float(value) => visitor.visit_f64(value),
            Token::Str(bytes) => match str::from_utf8(bytes) {
                Ok(text) => visitor.visit_borrowed_str(text),
                Err(_) => visitor.visit_borrowed_bytes(bytes),
            },
            Token::Bin(bytes) => visitor.visit_borrowed_bytes(bytes),
            token @ Token::Array(_) => {
                self.push(token);
                self.deserialize_seq(visitor)
            }
            token @ Token::Map(_) => {
                self.push(token);
                self.deserialize_map(visitor)
            }
            token @ Token::Extension => Err(token.mismatch(&visitor)),
        }
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.next()? {
            Token::Unsigned(value) => visitor.visit_u64(value),
            Token::Signed(value) => visitor.visit_i64(value),
            Token::Float(value) => visitor.visit_f64(value),
            token => Err(token.mismatch(&visitor)),
        }
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u128(wide_integer(self.next()?)?.cast_unsigned())
    }

    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_i128(wide_integer(self.next()?)?)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_str(text(self.next()?)?)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match identifier(self)? {
            Identifier::Name(name) => visitor.visit_str(name),
            Identifier::Index(index) => visitor.visit_u64(index),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.next_if_nil() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, Error> {
        match self.next()? {
            Token::Nil | Token::Array(0) => visitor.visit_unit(),
            token => Err(token.mismatch(&name)),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let mut items = Items::of_sequence(self)?;
        let value = visitor.visit_seq(&mut items)?;
        items.finish()?;
        Ok(value)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // The map of serde_json reads nil as empty.
        if self.next_if_nil() {
            return visitor.visit_unit();
        }
        let mut items = Items::of_map(self)?;
        let value = visitor.visit_map(&mut items)?;
        items.finish()?;
        Ok(value)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let value = visitor.visit_map(Items::of_struct(self, &name, fields.len())?);
        // A derived visitor reads all entries.
        self.leave();
        value
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &'static str, _: Names, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_enum(Variant::new(self)?)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.skip()?;
        visitor.visit_unit()
    }

    forward!(deserialize_any: deserialize_bool() deserialize_unit() deserialize_bytes() deserialize_byte_buf());
    forward!(deserialize_f64: deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64());
    forward!(deserialize_f64: deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_f32());
    forward!(deserialize_str: deserialize_string() deserialize_char());
    forward!(deserialize_seq: deserialize_tuple(usize) deserialize_tuple_struct(&'static str, usize));
}

/// Identifies a field or a variant.
enum Identifier<'de> {
    Name(&'de str),
    Index(u64),
}

fn identifier<'de>(reader: &mut Reader<'de>) -> Result<Identifier<'de>, Error> {
    match reader.next()? {
        Token::Unsigned(index) => Ok(Identifier::Index(index)),
        // No known name is invalid UTF-8, and unknown fields are skipped.
        Token::Str(bytes) | Token::Bin(bytes) => Ok(Identifier::Name(str::from_utf8(bytes).unwrap_or("\u{fffd}"))),
        token => Err(token.mismatch(&"the name of a field or variant")),
    }
}

fn text(token: Token<'_>) -> Result<&str, Error> {
    match token {
        Token::Str(bytes) | Token::Bin(bytes) => str::from_utf8(bytes).map_err(Error::custom),
        _ => Err(token.mismatch(&"a string")),
    }
}

/// MessagePack has no integers of 128 bits, so they are encoded as 16 big-endian bytes.
fn wide_integer(token: Token<'_>) -> Result<i128, Error> {
    match token {
        Token::Unsigned(value) => Ok(value.into()),
        Token::Signed(value) => Ok(value.into()),
        Token::Bin(bytes) if let Ok(bytes) = bytes.try_into() => Ok(i128::from_be_bytes(bytes)),
        _ => Err(token.mismatch(&"an integer of 128 bits")),
    }
}

/// How the items of a collection are encoded.
enum Layout<'de> {
    Tokens,
    /// A sequence of numbers, encoded as a byte string.
    Bytes(&'de [u8]),
    /// A struct, encoded as an array of its values. Each key is the value's position.
    Positional,
}

/// The elements of a sequence, or the entries of a map.
struct Items<'a, 'de> {
    reader: &'a mut Reader<'de>,
    layout: Layout<'de>,
    len: u32,
    visited: u32,
}

impl<'a, 'de> Items<'a, 'de> {
    fn new(reader: &'a mut Reader<'de>, len: u32, layout: Layout<'de>) -> Result<Self, Error> {
        reader.enter()?;
        Ok(Self { reader, layout, len, visited: 0 })
    }

    fn of_sequence(reader: &'a mut Reader<'de>) -> Result<Self, Error> {
        match reader.next()? {
            Token::Array(len) => Self::new(reader, len, Layout::Tokens),
            Token::Bin(bytes) => Self::new(reader, bytes.len() as u32, Layout::Bytes(bytes)),
            token => Err(token.mismatch(&"a sequence")),
        }
    }

    fn of_map(reader: &'a mut Reader<'de>) -> Result<Self, Error> {
        match reader.next()? {
            Token::Map(len) => Self::new(reader, len, Layout::Tokens),
            token => Err(token.mismatch(&"a map")),
        }
    }

    fn of_struct(reader: &'a mut Reader<'de>, name: &dyn Expected, fields: usize) -> Result<Self, Error> {
        match reader.next()? {
            Token::Map(len) => Self::new(reader, len, Layout::Tokens),
            Token::Array(len) if len as usize <= fields => Self::new(reader, len, Layout::Positional),
            token => Err(token.mismatch(name)),
        }
    }

    /// Moves to the next element or key. Returns `false` at the end.
    fn advance(&mut self) -> bool {
        if self.visited == self.len {
            return false;
        }
        match self.layout {
            Layout::Tokens => {}
            Layout::Bytes(bytes) => self.reader.push(Token::Unsigned(bytes[self.visited as usize].into())),
            Layout::Positional => self.reader.push(Token::Unsigned(self.visited.into())),
        }
        self.visited += 1;
        true
    }

    /// Fails if elements remain, as when an array is longer than its tuple.
    fn finish(self) -> Result<(), Error> {
        self.reader.leave();
        if self.visited < self.len {
            return Err(Error::custom(format_args!("{} elements, expected {}", self.len, self.visited)));
        }
        Ok(())
    }
}

impl<'de> de::SeqAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        if !self.advance() {
            return Ok(None);
        }
        seed.deserialize(&mut *self.reader).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some((self.len - self.visited) as usize)
    }
}

impl<'de> de::MapAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.reader)
    }

    fn size_hint(&self) -> Option<usize> {
        de::SeqAccess::size_hint(self)
    }
}

/// A variant of an enum: its name alone, or a map from its name to its content.
struct Variant<'a, 'de> {
    reader: &'a mut Reader<'de>,
    has_content: bool,
}

impl<'a, 'de> Variant<'a, 'de> {
    fn new(reader: &'a mut Reader<'de>) -> Result<Self, Error> {
        let token = reader.next()?;
        let has_content = matches!(token, Token::Map(1));
        if !has_content {
            reader.push(token);
        }
        Ok(Self { reader, has_content })
    }

    fn content(self) -> Result<&'a mut Reader<'de>, Error> {
        if !self.has_content {
            return Err(Error::invalid_type(Unexpected::UnitVariant, &"a variant with content"));
        }
        Ok(self.reader)
    }
}

impl<'de> de::EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(&mut *self.reader)?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        if self.has_content && !self.reader.next_if_nil() {
            return Err(self.reader.next()?.mismatch(&"a variant without content"));
        }
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.content()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.content()?.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        self.content()?.deserialize_struct("a variant with fields", fields, visitor)
    }
}
