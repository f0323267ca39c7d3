//! A fast path for unsorted JSON. It uses the parser and printer of Tremor's codec but bypasses the `Codec` trait,
//! which allocates a future for each call and copies each result.

use crate::prelude::*;
use anyhow::{Result, anyhow};
use std::io::{BufWriter, Write};

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// A JSON parser that reuses its buffers across messages.
#[derive(Default)]
pub(super) struct Reader(simd_json::Buffers);

impl Reader {
    pub(super) fn read(&mut self, message: Vec<u8>, meta: Value<'static>) -> Result<EventPayload> {
        let mut result = Ok(());
        let data = EventPayload::new(message, |text| {
            let start = if text.starts_with(BYTE_ORDER_MARK) { BYTE_ORDER_MARK.len() } else { 0 };
            let parsed = tremor_value::parse_to_value_with_buffers(&mut text[start..], &mut self.0);
            match parsed {
                Ok(value) => (value, meta).into(),
                Err(error) => {
                    result = Err(anyhow!("{error}"));
                    (Value::default(), meta).into()
                }
            }
        });
        result.map(|()| data)
    }
}

/// A JSON serializer that reuses its buffer. A `BufWriter` handles single-byte writes faster than a `Vec`.
pub(super) struct Writer(BufWriter<Vec<u8>>);

impl Writer {
    pub(super) fn new() -> Self {
        Self(BufWriter::new(Vec::new()))
    }

    pub(super) fn write(&mut self, value: &Value) -> Result<&[u8]> {
        self.0.get_mut().clear();
        value.write(&mut self.0).and(self.0.flush())?;
        Ok(self.0.get_ref())
    }
}
