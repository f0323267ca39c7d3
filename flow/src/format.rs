//! Between bytes and values: bytes → preprocessors → codec → value → codec → postprocessors → bytes.

mod compression;
mod framing;

use crate::troy::parse_json;
use anyhow::{Context as _, Result, anyhow, bail};
use compression::{Algorithm, Compress, Decompress};
use framing::{Base64, LengthPrefixed, RemoveEmpty, Separate};
use futures_util::FutureExt;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::panic::AssertUnwindSafe;
use tremor_codec::Codec;
use tremor_script::prelude::*;

/// The longest message, so that a peer cannot take all memory.
pub(crate) const MAX_MESSAGE: usize = 16 << 20;

/// A codec or processor: `"json"`, or `{"name": "json", "config": {…}}`.
#[derive(Clone, Deserialize)]
#[serde(untagged, expecting = "a codec or processor is a name, or a record with `name` and `config`")]
pub(crate) enum Named {
    Plain(String),
    Configured { name: String, config: Option<serde_json::Value> },
}

impl Named {
    pub(crate) fn name(&self) -> &str {
        let (Self::Plain(name) | Self::Configured { name, .. }) = self;
        name
    }

    fn given(&self) -> Option<&serde_json::Value> {
        if let Self::Configured { config, .. } = self { config.as_ref() } else { None }
    }

    fn config<T: DeserializeOwned>(&self) -> Result<T> {
        T::deserialize(self.given().unwrap_or(&serde_json::json!({}))).with_context(|| self.name().to_owned())
    }
}

/// How a connector reads and writes. Each stream gets its own decoder and encoder.
pub(crate) struct Format {
    codec: Box<dyn Codec>,
    preprocessors: Vec<Named>,
    postprocessors: Vec<Named>,
}

impl Format {
    pub(crate) fn new(codec: &Named, preprocessors: &[Named], postprocessors: &[Named]) -> Result<Self> {
        let config = codec.given().map(|config| parse_json(config.to_string())).transpose()?;
        let codec = tremor_codec::resolve(&tremor_codec::Config { name: codec.name().to_owned(), config });
        let codec = codec.map_err(|error| anyhow!("{error}"))?;
        let format = Self { codec, preprocessors: preprocessors.to_vec(), postprocessors: postprocessors.to_vec() };
        format.decoder()?;
        format.encoder()?;
        Ok(format)
    }

    pub(crate) fn decoder(&self) -> Result<Decoder> {
        let steps = self.preprocessors.iter().map(preprocessor).collect::<Result<_>>()?;
        Ok(Decoder { steps, codec: self.codec.boxed_clone() })
    }

    pub(crate) fn encoder(&self) -> Result<Encoder> {
        let steps = self.postprocessors.iter().map(postprocessor).collect::<Result<_>>()?;
        Ok(Encoder { steps, codec: self.codec.boxed_clone() })
    }
}

/// Messages, with an error in the place of each broken one.
pub(crate) type Messages = Vec<Result<Vec<u8>>>;

trait Preprocessor {
    fn read(&mut self, bytes: &[u8], out: &mut Messages);

    /// The stream has ended.
    fn finish(&mut self, _out: &mut Messages) {}
}

trait Postprocessor {
    fn write(&mut self, message: &[u8], out: &mut Vec<u8>) -> Result<()>;

    /// The bytes that end the stream.
    fn finish(&mut self) -> Result<Vec<u8>> {
        Ok(Vec::new())
    }
}

fn preprocessor(named: &Named) -> Result<Box<dyn Preprocessor>> {
    Ok(match named.name() {
        "separate" => Box::new(named.config::<Separate>()?),
        "length-prefixed" => Box::new(LengthPrefixed::default()),
        "base64" => Box::new(Base64),
        "gzip" => Box::new(Decompress::new(Algorithm::Gzip)),
        "decompress" => Box::new(named.config::<Decompress>()?),
        "remove-empty" => Box::new(RemoveEmpty),
        name => bail!(
            "unknown preprocessor '{name}'; there are: separate, length-prefixed, base64, gzip, decompress, remove-empty"
        ),
    })
}

fn postprocessor(named: &Named) -> Result<Box<dyn Postprocessor>> {
    Ok(match named.name() {
        "separate" => Box::new(named.config::<Separate>()?),
        "length-prefixed" => Box::new(LengthPrefixed::default()),
        "base64" => Box::new(Base64),
        "gzip" | "compress" => Box::new(named.config::<Compress>()?),
        "streaming-compress" => Box::new(named.config::<Compress>()?.stream()),
        name => bail!(
            "unknown postprocessor '{name}'; there are: separate, length-prefixed, base64, gzip, compress, streaming-compress"
        ),
    })
}

pub(crate) struct Decoder {
    steps: Vec<Box<dyn Preprocessor>>,
    codec: Box<dyn Codec>,
}

impl Decoder {
    /// The messages that these bytes complete. As with `read`, no bytes mean the end of the stream.
    pub(crate) fn split(&mut self, bytes: &[u8]) -> Messages {
        let first = if bytes.is_empty() { Vec::new() } else { vec![Ok(bytes.to_vec())] };
        self.steps.iter_mut().fold(first, |messages, step| {
            let mut next = Vec::new();
            for message in messages {
                match message {
                    Ok(message) => step.read(&message, &mut next),
                    broken => next.push(broken),
                }
            }
            if bytes.is_empty() {
                step.finish(&mut next);
            }
            next
        })
    }

    /// Some codecs have messages that are no event.
    pub(crate) async fn decode(
        &mut self,
        message: Vec<u8>,
        meta: Value<'static>,
        mut now: u64,
    ) -> Result<Option<EventPayload>> {
        let decoding = AssertUnwindSafe(EventPayload::from_codec(message, meta, &mut now, &mut self.codec));
        let decoded = decoding.catch_unwind().await.map_err(|_| anyhow!("the codec has failed on a message"))?;
        decoded.map_err(|error| anyhow!("{error}"))
    }
}

pub(crate) struct Encoder {
    steps: Vec<Box<dyn Postprocessor>>,
    codec: Box<dyn Codec>,
}

impl Encoder {
    /// Appends the bytes of one value to `out`.
    pub(crate) async fn encode(&mut self, value: &Value<'_>, meta: &Value<'_>, out: &mut Vec<u8>) -> Result<()> {
        let encoded = AssertUnwindSafe(self.codec.encode(value, meta)).catch_unwind().await;
        let encoded = encoded.map_err(|_| anyhow!("the codec has failed on an event"))?;
        postprocess(&mut self.steps, &encoded.map_err(|error| anyhow!("cannot encode an event: {error}"))?, out)
    }

    pub(crate) fn finish(mut self, out: &mut Vec<u8>) -> Result<()> {
        while !self.steps.is_empty() {
            let rest = self.steps.remove(0).finish()?;
            if !rest.is_empty() {
                postprocess(&mut self.steps, &rest, out)?;
            }
        }
        Ok(())
    }
}

fn postprocess(steps: &mut [Box<dyn Postprocessor>], message: &[u8], out: &mut Vec<u8>) -> Result<()> {
    match steps {
        [] => out.extend_from_slice(message),
        [last] => last.write(message, out)?,
        [first, rest @ ..] => {
            let mut next = Vec::new();
            first.write(message, &mut next)?;
            // A compressor may keep all bytes for later.
            if !next.is_empty() || message.is_empty() {
                postprocess(rest, &next, out)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
