//! Reads the two fields of an X.509 certificate (RFC 5280 §4.1) that diagnostics show. Verification does not use them.

use pkcs8::der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use pkcs8::der::{DateTime, Decode as _, Reader as _, SliceReader, Tag, Tagged as _};

/// The object identifier 2.5.29.19.
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 0x13];

/// Returns the expiry time of a DER certificate, or `None` if it cannot be parsed.
pub(super) fn not_after(certificate: &[u8]) -> Option<DateTime> {
    // The signature algorithm and the issuer come first.
    let validity = signed_fields(certificate)?.into_iter().filter(|field| field.tag() == Tag::Sequence).nth(2)?;
    let time = *children(validity)?.get(1)?;
    match time.tag() {
        // 1950 to 1969, which `DateTime` cannot hold. Such a certificate must still count as expired.
        Tag::UtcTime if matches!(time.value(), [b'5' | b'6', ..]) => DateTime::new(1970, 1, 1, 0, 0, 0).ok(),
        Tag::UtcTime => Some(time.decode_as::<UtcTime>().ok()?.to_date_time()),
        _ => Some(time.decode_as::<GeneralizedTime>().ok()?.to_date_time()),
    }
}

/// Whether a DER certificate has `CA:TRUE`.
pub(super) fn is_ca(certificate: &[u8]) -> bool {
    let flag = basic_constraints(certificate).and_then(|constraints| constraints.first().copied());
    flag.is_some_and(|flag| flag.tag() == Tag::Boolean && flag.value() != [0])
}

fn basic_constraints(certificate: &[u8]) -> Option<Vec<AnyRef<'_>>> {
    let tagged = signed_fields(certificate)?.pop().filter(|field| field.tag().is_context_specific())?;
    let mut extensions = children(*children(tagged)?.first()?)?.into_iter().filter_map(children);
    let extension = extensions.find(|fields| fields.first().is_some_and(|id| id.value() == BASIC_CONSTRAINTS))?;
    children(AnyRef::from_der(extension.last()?.value()).ok()?)
}

/// Returns the fields of `tbsCertificate`.
fn signed_fields(certificate: &[u8]) -> Option<Vec<AnyRef<'_>>> {
    children(*children(AnyRef::from_der(certificate).ok()?)?.first()?)
}

fn children(parent: AnyRef<'_>) -> Option<Vec<AnyRef<'_>>> {
    let mut reader = SliceReader::new(parent.value()).ok()?;
    let mut children = Vec::new();
    while !reader.is_finished() {
        children.push(reader.decode().ok()?);
    }
    Some(children)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    fn certificate(year: i32, is_ca: IsCa) -> Vec<u8> {
        let mut params = CertificateParams::new(["c1".to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(year, 3, 4);
        params.is_ca = is_ca;
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec()
    }

    #[test]
    fn expiry_is_read_in_both_time_formats() {
        for year in [2001, 2049, 2050, 4096] {
            let expiry = not_after(&certificate(year, IsCa::NoCa)).unwrap();
            assert_eq!(expiry.to_string(), format!("{year}-03-04T00:00:00Z"));
        }
        assert_eq!(not_after(&certificate(1967, IsCa::NoCa)).unwrap().year(), 1970);
    }

    #[test]
    fn only_ca_true_marks_a_ca() {
        assert!(is_ca(&certificate(2030, IsCa::Ca(BasicConstraints::Constrained(0)))));
        assert!(!is_ca(&certificate(2030, IsCa::ExplicitNoCa)));
        assert!(!is_ca(&certificate(2030, IsCa::NoCa)));
        assert!(!is_ca(b"not a certificate"));
    }
}
