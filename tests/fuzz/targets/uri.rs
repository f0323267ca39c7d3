//! Fuzzes cluster URIs, which come from operators, from DNS zones and from peers' redirects.

use longshore_wire::ClusterUri;

/// Fuzzes cluster URI parsing. A URI that parses must be unchanged by printing and parsing it again.
pub(crate) fn run(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let Ok(uri) = text.parse::<ClusterUri>() else { return };
    let again: ClusterUri = uri.to_string().parse().expect("a printed URI should parse");
    assert_eq!(again, uri);
    assert!(!uri.host.contains(['/', ';', '@', '\r', '\n', ' ']), "{:?}", uri.host);
    assert!(
        uri.path.is_none_or(|path| !path.contains(['\r', '\n', ' '])),
        "the path must be safe to use in an HTTP request line"
    );
}
