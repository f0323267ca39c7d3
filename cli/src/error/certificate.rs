//! Explains why the API's certificate was rejected, and what to do about it.

use super::ACTIVE_CONTEXT;
use longshore_api::{ConnectError, ConnectErrorKind as Kind};

/// Builds the message for a connection failure that a certificate caused. Groups addresses that failed for the same
/// reason.
pub(super) fn explain(errors: &[ConnectError]) -> Option<String> {
    let advice = advice(errors)?;
    let mut groups: Vec<(Vec<&str>, String)> = Vec::new();
    for error in errors {
        let reason = reason(error);
        match groups.iter_mut().find(|(_, existing)| *existing == reason) {
            Some((addresses, _)) => addresses.push(&error.address),
            None => groups.push((vec![&error.address], reason)),
        }
    }
    let groups: Vec<String> =
        groups.iter().map(|(addresses, reason)| format!("{}: {reason}", addresses.join(" or "))).collect();
    Some(format!("cannot connect to {}; {advice}", groups.join(", nor to ")))
}

/// Describes why the connection to one address failed.
fn reason(error: &ConnectError) -> String {
    match error.kind {
        Kind::UntrustedCertificate => "the certificate is not trusted".to_owned(),
        Kind::CertificateNameMismatch => unwrap_names(&error.message),
        Kind::CaCertificate => "the control node presents a CA certificate".to_owned(),
        Kind::CertificateExpired => "the certificate has expired".to_owned(),
        Kind::CertificateNotYetValid => "the certificate is not valid yet".to_owned(),
        Kind::InvalidCertificate => format!("the certificate is invalid ({})", error.message),
        Kind::NotHttp | Kind::EmptyTrustStore | Kind::Other => error.message.clone(),
    }
}

/// Turns `DnsName("a")` into `a`. rustls provides a certificate's names only in this debug format.
fn unwrap_names(message: &str) -> String {
    message.replace("DnsName(", "").replace("IpAddress(", "").replace(['"', ')'], "")
}

/// Returns advice on fixing a certificate error, or `None` if no attempt failed because of a certificate.
fn advice(errors: &[ConnectError]) -> Option<String> {
    let has = |kind| errors.iter().any(|error| error.kind == kind);
    if has(Kind::UntrustedCertificate) || has(Kind::EmptyTrustStore) {
        let instructions = match ACTIVE_CONTEXT.get() {
            Some(name) => format!("save it with `longshore context add {name} --replace … --ca-file FILE`"),
            None => "set SSL_CERT_FILE=FILE, or save it with `longshore context add … --ca-file FILE`".to_owned(),
        };
        return Some(format!(
            "get the certificate of the control node's CA, or a copy of the node's own certificate (tls.cert_file, or else tls.crt in its data directory), and {instructions}"
        ));
    }
    let advice = if has(Kind::CertificateNameMismatch) {
        "use a name that the certificate contains; a node's own certificate has the hosts of its listen.advertise and listen.uri"
    } else if has(Kind::CaCertificate) {
        "give the control node a server certificate in tls.cert_file: add `-addext basicConstraints=critical,CA:FALSE` to `openssl req -x509`"
    } else if errors.iter().any(|error| error.kind.is_certificate_error()) {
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
    fn addresses_are_grouped_by_reason() {
        let error = |host, kind, message: &str| ConnectError {
            address: format!("https://{host}"),
            kind,
            message: message.to_owned(),
        };
        let name =
            r#"certificate not valid for name "d"; certificate is only valid for DnsName("x") or IpAddress(::1)"#;
        let errors = [
            error("a", Kind::UntrustedCertificate, "UnknownIssuer"),
            error("b", Kind::Other, "refused"),
            error("c", Kind::UntrustedCertificate, "BadSignature"),
            error("d", Kind::CertificateNameMismatch, name),
        ];
        let text = explain(&errors).unwrap();
        let expected = "cannot connect to https://a or https://c: the certificate is not trusted, nor to https://b: refused, \
            nor to https://d: certificate not valid for name d; certificate is only valid for x or ::1; get the certificate";
        assert!(text.starts_with(expected), "{text}");
        assert_eq!(explain(&[error("b", Kind::Other, "refused")]), None);
    }
}
