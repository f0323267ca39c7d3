//! The destinations that bypass a proxy, in the syntax of `NO_PROXY`.
//!
//! hyper-util matches domains, addresses and networks. This module adds the spellings that Go and wget also accept:
//! `*.domain`, `host:port`, brackets, and spaces between entries.

use super::Authority;
use ::http::Uri;
use hyper_util::client::proxy::matcher::Matcher;

/// A parsed `NO_PROXY` list.
pub(super) struct NoProxy(Vec<Rule>);

/// One entry of the list.
struct Rule {
    /// Intercepts every host except those of the entry.
    other_hosts: Matcher,
    /// The only port that the entry applies to, if any.
    port: Option<u16>,
}

impl NoProxy {
    /// Parses a list. An entry that is not understood matches nothing.
    pub(super) fn parse(list: &str) -> Self {
        let entries = list.split(',').flat_map(str::split_whitespace);
        Self(entries.map(Rule::parse).collect())
    }

    /// Whether an entry covers this port of a host name or an IP address.
    pub(super) fn matches(&self, host: &str, port: u16) -> bool {
        // A name that is no valid authority cannot be requested from a proxy.
        let Ok(uri) = format!("https://{}", Authority(host, port)).parse::<Uri>() else {
            return true;
        };
        self.0
            .iter()
            .any(|rule| rule.other_hosts.intercept(&uri).is_none() && rule.port.is_none_or(|only| only == port))
    }
}

impl Rule {
    fn parse(entry: &str) -> Self {
        let (host, port) = split_port(entry);
        let host = if host == "*" { host } else { host.trim_matches(['[', ']']).trim_start_matches('*') };
        // The matcher needs a proxy URL, which is never dialed.
        Self { other_hosts: Matcher::builder().all("http://unused.invalid").no(host).build_lossy(), port }
    }
}

/// Splits off a port. The last group of an IPv6 address without brackets is not one.
fn split_port(entry: &str) -> (&str, Option<u16>) {
    if let Some((host, port)) = entry.rsplit_once(':')
        && (host.ends_with(']') || !host.contains(':'))
        && let Ok(port) = port.parse()
    {
        return (host, Some(port));
    }
    (entry, None)
}
