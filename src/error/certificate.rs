//! Says in words why the API's certificate was refused, and what to do. The client reports only rustls's text.

use super::CONTEXT;

/// What the client puts between the failures of several addresses.
const NEXT: &str = ", nor to ";
const REFUSED: &str = ": invalid peer certificate: ";

/// The text for a failure to connect, if a certificate caused it. Each reason appears once, behind its addresses.
pub(super) fn explain(message: &str) -> Option<String> {
    let advice = advice(message)?;
    let mut groups: Vec<(String, String)> = Vec::new();
    for failure in message.strip_prefix("cannot connect to ").unwrap_or(message).split(NEXT) {
        let (address, why) = match failure.split_once(REFUSED) {
            Some((address, why)) => (address, reason(why)),
            None => failure.split_once(": ").map_or((failure, String::new()), |(address, why)| (address, why.into())),
        };
        match groups.iter_mut().find(|(_, known)| *known == why) {
            Some((addresses, _)) => *addresses = format!("{addresses} or {address}"),
            None => groups.push((address.to_owned(), why)),
        }
    }
    let groups: Vec<String> = groups.iter().map(|(addresses, why)| format!("{addresses}: {why}")).collect();
    Some(format!("cannot connect to {}; {advice}", groups.join(NEXT)))
}

fn reason(why: &str) -> String {
    let says = |part| why.contains(part);
    let known = if says("not valid for name") {
        return why.replace("DnsName(", "").replace("IpAddress(", "").replace(['"', ')'], "");
    } else if says("UnknownIssuer") || says("BadSignature") {
        "the certificate is not trusted"
    } else if says("CaUsedAsEndEntity") {
        "the control node shows a CA certificate"
    } else if says("NotValidForName") {
        "the certificate is for another name"
    } else if says("expired") || says("Expired") {
        "the certificate has expired"
    } else if says("not valid yet") || says("NotValidYet") {
        "the certificate is not valid yet"
    } else {
        return format!("the certificate is not acceptable ({why})");
    };
    known.to_owned()
}

fn advice(message: &str) -> Option<String> {
    let says = |parts: &[&str]| parts.iter().any(|part| message.contains(part));
    // A CA with the same name and another key, such as another node's own certificate, leads to a bad signature.
    if says(&["UnknownIssuer", "BadSignature", "no valid CA certificate"]) {
        let how = match CONTEXT.get() {
            Some(name) => format!("save it with `longshore context add {name} --replace … --ca-file FILE`"),
            None => "set SSL_CERT_FILE=FILE, or save it with `longshore context add … --ca-file FILE`".to_owned(),
        };
        return Some(format!(
            "get the certificate of its CA, or a copy of that control node's own (tls.cert_file, or else tls.crt in its data directory), and {how}"
        ));
    }
    let advice = if says(&["not valid for name", "NotValidForName"]) {
        "use a name that the certificate contains; a node's own certificate has the hosts of its listen.advertise and listen.uri"
    } else if says(&["CaUsedAsEndEntity"]) {
        "give it a server certificate in tls.cert_file: add `-addext basicConstraints=critical,CA:FALSE` to `openssl req -x509`"
    } else if says(&[REFUSED]) {
        "check this machine's clock, or renew the control node's certificate (tls.cert_file)"
    } else {
        return None;
    };
    Some(advice.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_is_said_once_and_in_words() {
        let name =
            r#"certificate not valid for name "d"; certificate is only valid for DnsName("x") or IpAddress(::1)"#;
        let failures = [
            format!("https://a{REFUSED}UnknownIssuer"),
            "https://b: refused".to_owned(),
            format!("https://c{REFUSED}BadSignature"),
            format!("https://d{REFUSED}{name}"),
        ];
        let text = explain(&format!("cannot connect to {}", failures.join(NEXT))).unwrap();
        let expected = "cannot connect to https://a or https://c: the certificate is not trusted, nor to https://b: refused, \
            nor to https://d: certificate not valid for name d; certificate is only valid for x or ::1; get the certificate";
        assert!(text.starts_with(expected), "{text}");
        assert_eq!(explain("cannot connect to https://b: refused"), None);
    }
}
