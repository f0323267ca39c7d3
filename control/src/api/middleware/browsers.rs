//! Detects cross-origin browser requests, to prevent cross-site request forgery and DNS rebinding.
//!
//! Any web page can make a visitor's browser send requests to the visitor's own machine. The browser hides the response
//! from the page, but by then the request has been executed. Such a request is recognizable by headers that a page
//! cannot set:
//!
//! - `Origin` and `Sec-Fetch-Site` identify the page that sent it.
//! - `Host` is the name that the browser resolved. With DNS rebinding a page points its own name at any address, which
//!   makes the request same-origin, but `Host` still carries that name.

use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, header};
use longshore_wire::{Code, Failure};
use std::net::IpAddr;

/// The `Sec-Fetch-Site` header, in which a browser reports whether a request is cross-origin.
const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
/// Maximum number of characters of a header value that an error message quotes.
const MAX_QUOTED_CHARS: usize = 100;

/// Returns the value of a header, or `?` if the value is not visible ASCII.
fn header_text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name).map(|value| value.to_str().unwrap_or("?"))
}

/// Whether a web page sent the request. Over plain HTTP, a page's reads have neither header.
pub(crate) fn is_from_browser(headers: &HeaderMap) -> bool {
    headers.contains_key(header::ORIGIN) || headers.contains_key(FETCH_SITE)
}

/// Rejects a request that was sent by a web page of another origin.
pub(crate) fn check_origin(headers: &HeaderMap) -> Result<(), Failure> {
    let host = header_text(headers, header::HOST);
    let is_same_origin = |origin: &&str| origin.split_once("://").is_some_and(|(_, authority)| Some(authority) == host);
    let foreign_origin = header_text(headers, header::ORIGIN).filter(|origin| !is_same_origin(origin));
    let foreign_site = header_text(headers, FETCH_SITE).filter(|site| !["same-origin", "none"].contains(site));
    let Some(page) = foreign_origin.or(foreign_site) else { return Ok(()) };
    let reason = format!(
        "cross-origin request from a web page ({page:.MAX_QUOTED_CHARS$}) is not allowed; use the CLI or another API client"
    );
    Err(Failure::new(Code::Forbidden, reason))
}

/// Rejects a `Host` that could belong to a web page on the internet. Only the Unix socket needs this check: other
/// listeners require a token, which a page does not have.
pub(crate) fn check_host(headers: &HeaderMap, is_own_name: impl Fn(&str) -> bool) -> Result<(), Failure> {
    // Browsers always send `Host`. Other clients may omit it.
    let Some(host) = header_text(headers, header::HOST).filter(|host| !host.is_empty()) else { return Ok(()) };
    let authority = host.parse::<Authority>().ok();
    let name = authority.as_ref().map_or("?.", Authority::host);
    let address = name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    // Internet host names contain a dot. `localhost` and names in a local network need not.
    if address.is_ok() || !name.contains('.') || is_own_name(name) {
        return Ok(());
    }
    let reason = format!(
        "host '{host:.MAX_QUOTED_CHARS$}' is not the name of a control node, so a web page may have sent this request; use \
         'localhost' as the host on the Unix socket"
    );
    Err(Failure::new(Code::Forbidden, reason))
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pair = |&(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value));
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn cross_origin_requests_are_rejected() {
        const HOST: (&str, &str) = ("host", "10.0.0.1:8138");
        let allows = |extra_header: (&'static str, &'static str)| check_origin(&headers(&[HOST, extra_header])).is_ok();
        for allowed in
            [("origin", "http://10.0.0.1:8138"), ("sec-fetch-site", "same-origin"), ("sec-fetch-site", "none"), HOST]
        {
            assert!(allows(allowed), "{allowed:?}");
        }
        for foreign in ["null", "", "https://evil.example", "http://10.0.0.1:80", "http://10.0.0.1:8138.evil.example"] {
            assert!(!allows(("origin", foreign)), "{foreign}");
        }
        for foreign in ["cross-site", "same-site", "?"] {
            assert!(!allows(("sec-fetch-site", foreign)), "{foreign}");
        }
        assert!(check_origin(&headers(&[("origin", "null")])).is_err(), "must be rejected even without a Host header");
    }

    #[test]
    fn host_must_be_an_ip_address_a_local_name_or_a_control_node() {
        let allows = |host| check_host(&headers(&[("host", host)]), |name| name == "control-1.example.com").is_ok();
        for allowed in [
            "127.0.0.1",
            "127.0.0.1:8138",
            "[::1]",
            "[::1]:8138",
            "[::ffff:10.0.0.1]:80",
            "localhost:8138",
            "control-1",
            "control-1.example.com:8138",
            "",
        ] {
            assert!(allows(allowed), "{allowed}");
        }
        for foreign in [
            "evil.example",
            "evil.example:8138",
            "127.0.0.1.evil.example",
            "localhost.evil.example:1",
            "evil.example.",
            "control-1.example.com.evil.example",
            "a b",
        ] {
            assert!(!allows(foreign), "{foreign}");
        }
        assert!(check_host(&headers(&[]), |_| false).is_ok());
    }
}
