//! Parses a URL into the parts that an HTTP request needs.

use axum::http::Uri;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use percent_encoding::percent_decode_str;
use std::net::IpAddr;

/// Maximum length of a URL. Signed URLs of cloud services have several hundred bytes.
const MAX_URL_BYTES: usize = 4096;

/// A valid `http` or `https` URL.
#[derive(Clone)]
pub struct Url {
    pub is_tls: bool,
    /// The host name or IP address. An IPv6 address has no brackets.
    pub host: String,
    pub(super) port: u16,
    /// The `Host` header.
    pub(super) authority: String,
    /// Path and query.
    pub target: String,
    /// The `Authorization` header, from `user:password@`.
    pub(super) authorization: Option<String>,
}

impl Url {
    /// Parses an absolute URL.
    ///
    /// # Errors
    /// Says what is expected, without quoting the URL.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        const INVALID_URL: &str =
            "expected http://HOST/PATH or https://HOST/PATH, with special characters written as %XX";
        if text.len() > MAX_URL_BYTES {
            return Err("must not be longer than 4096 bytes");
        }
        if !text.is_ascii() {
            return Err(INVALID_URL);
        }
        let uri: Uri = text.parse().map_err(|_| INVALID_URL)?;
        let (is_tls, default_port) = match uri.scheme_str() {
            Some("http") => (false, 80),
            Some("https") => (true, 443),
            _ => return Err(INVALID_URL),
        };
        let (full_authority, host) =
            uri.authority().zip(uri.host().filter(|host| !host.is_empty())).ok_or(INVALID_URL)?;
        let (user_info, authority) = full_authority.as_str().rsplit_once('@').unwrap_or(("", full_authority.as_str()));
        let port = if authority == host {
            default_port
        } else {
            uri.port_u16().filter(|port| *port != 0).ok_or("the port must be 1 to 65535")?
        };
        let mut login: Vec<u8> = percent_decode_str(user_info).collect();
        if !user_info.contains(':') {
            login.push(b':');
        }
        Ok(Self {
            is_tls,
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            authority: authority.to_owned(),
            target: uri.query().map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path())),
            authorization: (!user_info.is_empty()).then(|| format!("Basic {}", BASE64_STANDARD.encode(login))),
        })
    }

    /// Whether the host is this machine.
    pub fn is_loopback(&self) -> bool {
        self.host.eq_ignore_ascii_case("localhost") || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_split_into_its_parts() {
        let url = Url::parse("HTTPS://me:p%40ss@[::1]:8443?a=b#c").unwrap();
        assert_eq!((url.is_tls, url.port), (true, 8443));
        assert_eq!([url.host, url.authority, url.target], ["::1", "[::1]:8443", "/?a=b"]);
        assert_eq!(url.authorization.unwrap(), format!("Basic {}", BASE64_STANDARD.encode("me:p@ss")));
        let url = Url::parse("http://localhost/a@b").unwrap();
        assert_eq!((url.port, url.target.as_str(), url.authorization), (80, "/a@b", None));
    }

    #[test]
    fn malformed_urls_are_rejected() {
        for invalid in
            ["", "a/b", "ftp://a", "http://", "http://:80", "http://a:0", "http://a:99999", "http://a/b c\r\n"]
        {
            assert!(Url::parse(invalid).is_err(), "{invalid}");
        }
    }
}
