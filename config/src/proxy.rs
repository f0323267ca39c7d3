//! The outbound proxy settings. This is the only place where the configuration may contain a secret.

use crate::values::list;
use http::Uri;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use std::fmt;
use std::str::FromStr;

/// `[proxy]`: the HTTP or SOCKS proxy through which a node dials.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Proxy {
    /// The proxy URL. If unset, all connections are direct.
    pub url: Option<ProxyUrl>,
    /// The destinations that bypass the proxy, in the syntax of `NO_PROXY`.
    #[serde(deserialize_with = "list")]
    pub no_proxy: Vec<String>,
}

/// A proxy URL: `scheme://[user:password@]host[:port]`. `Debug`, `Display` and serialization hide the password.
#[derive(Clone, PartialEq, Eq)]
pub struct ProxyUrl(Uri);

impl ProxyUrl {
    /// The full URL, including the password.
    pub fn with_password(&self) -> String {
        self.0.to_string()
    }
}

impl FromStr for ProxyUrl {
    type Err = &'static str;

    /// The error never quotes the input, which may contain the password.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORMAT_HINT: &str = "invalid proxy URL: expected SCHEME://user:password@host:port, where SCHEME is http, https, socks5 or socks5h";
        let uri: Uri = text.parse().map_err(|_| FORMAT_HINT)?;
        let is_supported = matches!(uri.scheme_str(), Some("http" | "https" | "socks5" | "socks5h"));
        if is_supported && uri.path() == "/" && uri.query().is_none() { Ok(Self(uri)) } else { Err(FORMAT_HINT) }
    }
}

impl fmt::Display for ProxyUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let authority = self.0.authority().map_or("", |authority| authority.as_str());
        write!(f, "{}://", self.0.scheme_str().unwrap_or_default())?;
        match authority.rsplit_once('@') {
            Some((userinfo, host)) => write!(f, "{}:REDACTED@{host}", userinfo.split(':').next().unwrap_or_default()),
            None => f.write_str(authority),
        }
    }
}

impl fmt::Debug for ProxyUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for ProxyUrl {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ProxyUrl {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}
