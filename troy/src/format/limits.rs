//! Rejects messages that would make a codec exhaust its stack, memory or time, which would crash or stall the whole
//! process instead of failing one event.

mod avro;
mod binary;
mod input;
mod registry;
mod yaml;

use crate::troy::{MAX_NESTING, check_nesting};
use anyhow::{Context as _, Result, anyhow};
use serde::Deserialize;
use serde::de::IgnoredAny;

/// The check of nesting depth and decoded size that runs on each message before the codec does.
pub(super) enum Limits {
    /// Checks the nesting depth and decoded size of a message with this function, for a codec that needs no schema,
    /// such as YAML.
    Plain(fn(&[u8]) -> Result<()>),
    /// Checks the nesting depth and decoded size of Avro containers, given the configured schema.
    Avro(Box<apache_avro::Schema>),
    /// Checks the nesting depth and decoded size of Avro messages, with schemas that are fetched from a schema
    /// registry.
    Registry(registry::Registry),
}

impl Limits {
    pub(super) fn new(codec: &str, config: Option<&serde_json::Value>) -> Result<Self> {
        let setting =
            |key| config.and_then(|config| config.get(key)).with_context(|| format!("{codec} requires `{key}`"));
        Ok(match codec {
            "avro" => Self::Avro(Box::new(apache_avro::Schema::parse(setting("schema")?)?)),
            "binflux" => Self::Plain(binary::check_binflux),
            "confluent-schema-registry" => {
                Self::Registry(registry::Registry::new(String::deserialize(setting("url")?)?))
            }
            "json" => Self::Plain(check_nesting),
            "msgpack" => Self::Plain(check_msgpack),
            "tremor" => Self::Plain(binary::check_tremor),
            "yaml" => Self::Plain(yaml::check),
            // The other formats cannot nest, so they need no check.
            _ => Self::Plain(|_| Ok(())),
        })
    }

    pub(super) async fn check(&self, message: &[u8]) -> Result<()> {
        match self {
            Self::Plain(check) => check(message),
            Self::Avro(schema) => avro::check_container(message, schema),
            Self::Registry(registry) => Box::pin(registry.check(message)).await,
        }
    }
}

/// Validates MessagePack without allocating, because the codec preallocates the declared length of each list.
fn check_msgpack(message: &[u8]) -> Result<()> {
    let mut reader = rmp_serde::Deserializer::from_read_ref(message);
    reader.set_max_depth(MAX_NESTING + 1);
    IgnoredAny::deserialize(&mut reader).map(drop).map_err(|error| anyhow!("the message is not valid msgpack: {error}"))
}
