//! Deserializers for configuration values: durations with units, comma-separated lists, ports and rates.

use serde::Deserialize as _;
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer, StrDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error, IntoDeserializer as _, MapAccess, SeqAccess, Visitor};
use std::fmt;
use std::marker::PhantomData;
use std::net::{IpAddr, SocketAddr};

/// Serializes and deserializes durations with units.
pub(crate) mod duration {
    use super::{Deserializer, Error, Visitor, fmt};
    use serde::Serializer;
    use std::time::Duration;

    /// Serializes a duration as text with a unit, such as `5s`.
    pub(crate) fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&longshore_input::format_duration(*duration))
    }

    /// Deserializes a duration such as `5s`, which must be greater than 0 and at most 24 hours.
    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        deserializer.deserialize_any(DurationVisitor)
    }

    struct DurationVisitor;

    impl Visitor<'_> for DurationVisitor {
        type Value = Duration;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a duration with a unit, such as \"5s\" or \"250ms\"")
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<Duration, E> {
            let duration =
                longshore_input::parse_duration(text).map_err(|reason| E::custom(format!("'{text}': {reason}")))?;
            // No key has a use for a duration above 24 hours.
            if duration.is_zero() || duration > Duration::from_secs(24 * 3600) {
                return Err(E::custom(format!("'{text}' must be greater than 0 and at most 24h")));
            }
            Ok(duration)
        }
    }
}

/// Deserializes a list from an array, a comma-separated string (as in an environment variable) or a single table.
pub(crate) fn list<'de, T: DeserializeOwned, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    deserializer.deserialize_any(ListVisitor(PhantomData))
}

struct ListVisitor<T>(PhantomData<T>);

impl<'de, T: DeserializeOwned> Visitor<'de> for ListVisitor<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Vec<T>, E> {
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        items.map(|item| T::deserialize::<StrDeserializer<'_, E>>(item.into_deserializer())).collect()
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Vec<T>, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, table: A) -> Result<Vec<T>, A::Error> {
        T::deserialize(MapAccessDeserializer::new(table)).map(|item| vec![item])
    }
}

/// Deserializes DNS servers, each `address:port` or just an address for port 53.
pub(crate) fn name_servers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<SocketAddr>, D::Error> {
    let parse_server = |text: String| {
        let address = text.parse().or_else(|_| text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, 53)));
        address.map_err(|_| {
            D::Error::custom(format!(
                "'{text}' is not a DNS server address; expected IP or IP:PORT, such as 127.0.0.1:53"
            ))
        })
    };
    list::<String, D>(deserializer)?.into_iter().map(parse_server).collect()
}

/// Deserializes TCP ports from numbers, or from strings as in an environment variable.
pub(crate) fn ports<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u16>, D::Error> {
    /// A TCP port as written in the configuration, before its range is checked.
    #[derive(serde::Deserialize)]
    #[serde(untagged)]
    enum Port {
        Number(i64),
        Text(String),
    }
    let parse_port = |port: Port| {
        let text = match port {
            Port::Number(number) => number.to_string(),
            Port::Text(text) => text,
        };
        match text.parse::<u16>() {
            Ok(port) if port > 0 => Ok(port),
            _ => Err(D::Error::custom(format!("'{text}' is not a port number, such as 22"))),
        }
    };
    list::<Port, D>(deserializer)?.into_iter().map(parse_port).collect()
}

/// Deserializes a number of bytes, from a number or a size with a unit.
pub(crate) fn size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    #[derive(serde::Deserialize)]
    #[serde(untagged, expecting = "expected a size such as \"512KiB\"")]
    enum Size {
        Number(u64),
        Text(String),
    }
    match Size::deserialize(deserializer)? {
        Size::Number(bytes) => Ok(bytes),
        Size::Text(text) => {
            longshore_input::parse_size(&text).map_err(|reason| D::Error::custom(format!("'{text}': {reason}")))
        }
    }
}

/// Deserializes a rate in bytes per second, written like a size.
pub(crate) fn rate<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let bytes = size(deserializer)?;
    // A lower rate probably lacks its unit, and would prevent the worker from ever being upgraded.
    if bytes < 1000 {
        Err(D::Error::custom("the download rate must be at least \"1kB\" per second"))
    } else {
        Ok(Some(bytes))
    }
}
