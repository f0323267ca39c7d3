//! Orders and filters DNS records. The functions are pure: the random number generator is passed in.

use hickory_resolver::proto::rr::rdata::{NAPTR, SRV};
use longshore_wire::Transport;
use rand::seq::SliceRandom as _;
use rand::{Rng, RngExt as _};
use std::net::IpAddr;

/// The next lookup that a NAPTR record calls for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NextLookup {
    /// Flag `s`: SRV records of this transport.
    Srv(Transport),
    /// Flag `a`: addresses, on the transport's default port.
    Addresses(Transport),
    /// No flag: further NAPTR records.
    Naptr,
}

/// Sorts NAPTR records by order, then preference (RFC 3403 §4.1). Ties are broken randomly.
pub(crate) fn sort_naptr(records: &mut [NAPTR], rng: &mut impl Rng) {
    records.shuffle(rng);
    records.sort_by_key(|record| (record.order, record.preference));
}

/// Returns the next lookup for a NAPTR record, or the reason for skipping the record.
pub(crate) fn next_lookup(record: &NAPTR) -> Result<NextLookup, &'static str> {
    // Longshore's service names, and NkCLUSTER's equivalents.
    let transport = match record.services.to_ascii_uppercase().as_slice() {
        b"LSS+D2W" | b"NKS+D2W" => Some(Transport::Wss),
        b"LSS+D2Q" => Some(Transport::Quic),
        b"LSS+D2T" | b"NKS+D2T" => Some(Transport::Tls),
        b"LS+D2W" | b"NK+D2W" => Some(Transport::Ws),
        b"LS+D2T" | b"NK+D2T" => Some(Transport::Tcp),
        b"" => None,
        _ => return Err("skipped: not a Longshore service"),
    };
    if !record.regexp.is_empty() {
        return Err("skipped: rewriting rules are not supported");
    }
    if record.replacement.is_root() {
        return Err("skipped: the NAPTR record's replacement field is empty");
    }
    match (record.flags.to_ascii_lowercase().as_slice(), transport) {
        (b"", _) => Ok(NextLookup::Naptr),
        (b"s", Some(transport)) => Ok(NextLookup::Srv(transport)),
        (b"a", Some(transport)) => Ok(NextLookup::Addresses(transport)),
        (b"s" | b"a", None) => Err("skipped: the NAPTR record's service field is empty"),
        _ => Err("skipped: only the flags s and a, or none, are supported"),
    }
}

/// Sorts SRV records by priority, and randomly within a priority, so that a record's chance of being first is
/// proportional to its weight (RFC 2782).
pub(crate) fn sort_srv(records: &mut [SRV], rng: &mut impl Rng) {
    // Among exponential waiting times with rates w1, w2, …, the one with rate w1 is the shortest with probability
    // w1 / sum. The RFC requires a very small chance for weight 0.
    let mut wait = |weight: u16| -rng.random::<f64>().ln() / f64::from(weight).max(0.01);
    // The bit patterns of positive floats sort in numeric order.
    records.sort_by_cached_key(|record| (record.priority, wait(record.weight).to_bits()));
}

/// Returns the reason for skipping an SRV record, if there is one.
pub(crate) fn srv_skip_reason(record: &SRV) -> Option<&'static str> {
    if record.target.is_root() {
        Some("skipped: the SRV target '.' means that the service is not available")
    } else if record.port == 0 {
        Some("skipped: port 0")
    } else {
        None
    }
}

/// Shuffles the addresses and interleaves the families, IPv6 first (RFC 8305 §4), so that a family without a route
/// delays dialing only once.
pub(crate) fn interleave_addresses(mut ips: Vec<IpAddr>, rng: &mut impl Rng) -> Vec<IpAddr> {
    ips.shuffle(rng);
    let (ipv6, ipv4): (Vec<IpAddr>, Vec<IpAddr>) = ips.into_iter().partition(IpAddr::is_ipv6);
    let ipv6 = ipv6.into_iter().enumerate().map(|(rank, ip)| (rank, 0, ip));
    let ipv4 = ipv4.into_iter().enumerate().map(|(rank, ip)| (rank, 1, ip));
    let mut all: Vec<_> = ipv6.chain(ipv4).collect();
    all.sort();
    all.into_iter().map(|(_, _, ip)| ip).collect()
}

/// Returns the reason for never dialing an address, if there is one. A zone must not be able to point nodes at
/// themselves or at a whole network.
pub(crate) fn address_skip_reason(ip: IpAddr) -> Option<&'static str> {
    let broadcast = ip == IpAddr::from([255, 255, 255, 255]);
    (ip.is_unspecified() || ip.is_multicast() || broadcast).then_some("skipped: not a unicast address")
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_resolver::proto::rr::Name;
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;
    use std::collections::{BTreeMap, BTreeSet};

    /// Parses a DNS name.
    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    /// Builds a NAPTR record for a test.
    fn rule(order: u16, preference: u16, flags: &str, services: &str) -> NAPTR {
        let bytes = |text: &str| text.as_bytes().to_vec().into_boxed_slice();
        NAPTR::new(order, preference, bytes(flags), bytes(services), bytes(""), name("r.test."))
    }

    /// Counts how often each target sorts first in 6,000 draws. `zone` lists SRV records as (priority, weight, target).
    fn count_first_places(zone: &[(u16, u16, &str)]) -> BTreeMap<String, u32> {
        let mut firsts = BTreeMap::new();
        let mut rng = StdRng::seed_from_u64(7);
        for _ in 0..6000 {
            let mut records: Vec<SRV> = zone.iter().map(|(p, w, target)| SRV::new(*p, *w, 1, name(target))).collect();
            sort_srv(&mut records, &mut rng);
            *firsts.entry(records[0].target.to_string()).or_insert(0) += 1;
        }
        firsts
    }

    #[test]
    fn srv_priority_is_strict_and_weight_is_proportional() {
        let first = count_first_places(&[(20, 60000, "backup"), (10, 30, "big"), (10, 10, "small"), (10, 0, "zero")]);
        assert!((4300..4700).contains(&first["big"]), "{first:?}");
        assert!((1300..1700).contains(&first["small"]), "{first:?}");
        assert!(first.get("zero").is_none_or(|times| *times < 20) && !first.contains_key("backup"), "{first:?}");
    }

    #[test]
    fn srv_records_that_all_have_weight_0_share_equally() {
        let first = count_first_places(&[(5, 0, "a"), (5, 0, "b"), (5, 0, "c")]);
        assert!(first.len() == 3 && first.values().all(|times| (1800..2200).contains(times)), "{first:?}");
    }

    #[test]
    fn naptr_flags_and_services_select_the_next_lookup() {
        for (flags, services, expected) in [
            ("s", "LSS+D2W", Some(NextLookup::Srv(Transport::Wss))),
            ("S", "nks+d2w", Some(NextLookup::Srv(Transport::Wss))),
            ("s", "LSS+D2T", Some(NextLookup::Srv(Transport::Tls))),
            ("s", "NKS+D2T", Some(NextLookup::Srv(Transport::Tls))),
            ("s", "LS+D2W", Some(NextLookup::Srv(Transport::Ws))),
            ("s", "NK+D2W", Some(NextLookup::Srv(Transport::Ws))),
            ("s", "LS+D2T", Some(NextLookup::Srv(Transport::Tcp))),
            ("s", "NK+D2T", Some(NextLookup::Srv(Transport::Tcp))),
            ("s", "LSS+D2Q", Some(NextLookup::Srv(Transport::Quic))),
            ("A", "LSS+D2W", Some(NextLookup::Addresses(Transport::Wss))),
            ("", "LSS+D2W", Some(NextLookup::Naptr)),
            ("", "", Some(NextLookup::Naptr)),
            ("s", "", None),
            ("u", "LSS+D2W", None),
            ("p", "LSS+D2W", None),
            ("s", "SIP+D2U", None),
            ("s", "LSS+D2U", None),
        ] {
            assert_eq!(next_lookup(&rule(1, 1, flags, services)).ok(), expected, "{flags} {services}");
        }
        let mut rewriting = rule(1, 1, "s", "LSS+D2W");
        rewriting.regexp = Box::from(*b"!.*!x!");
        assert!(next_lookup(&rewriting).unwrap_err().contains("rewriting"));
    }

    #[test]
    fn naptr_sorts_by_order_then_preference_and_shuffles_equals() {
        let zone = [rule(20, 1, "s", "a"), rule(10, 30, "s", "b"), rule(10, 20, "s", "c"), rule(10, 20, "s", "d")];
        let mut seen = BTreeSet::new();
        let mut rng = StdRng::seed_from_u64(5);
        for _ in 0..50 {
            let mut records = zone.clone();
            sort_naptr(&mut records, &mut rng);
            let services: Vec<u8> = records.iter().flat_map(|record| record.services.iter().copied()).collect();
            assert!(services.ends_with(b"ba"), "{services:?}");
            seen.insert(services);
        }
        assert_eq!(seen.len(), 2, "{seen:?}");
    }

    #[test]
    fn address_families_are_interleaved() {
        let all =
            ["10.0.0.1", "10.0.0.2", "10.0.0.3", "fd00::1", "fd00::2"].map(|text| text.parse::<IpAddr>().unwrap());
        let mut orders = BTreeSet::new();
        let mut rng = StdRng::seed_from_u64(3);
        for _ in 0..200 {
            let mixed = interleave_addresses(all.to_vec(), &mut rng);
            let is_ipv6: Vec<bool> = mixed.iter().map(IpAddr::is_ipv6).collect();
            assert_eq!(is_ipv6, [true, false, true, false, false]);
            orders.insert(mixed);
        }
        assert_eq!(orders.len(), 12, "2 orders of one family times 6 of the other");
    }
}
