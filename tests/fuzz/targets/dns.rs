//! Fuzzes discovery with DNS responses. For any zone, the endpoint list is bounded, and plaintext is used only if a
//! record asks for it.

use super::common::with_cluster;
use longshore_discovery::rr::rdata::{NAPTR, SRV};
use longshore_discovery::rr::{Name, RData, RecordType};
use longshore_discovery::{Answer, Discovery, Lookup, Resolve};
use longshore_wire::ClusterUri;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex};

/// A resolver that builds its responses from the fuzzer's bytes.
struct Zone {
    /// The remaining fuzzer input. Once it is exhausted, reads yield 0.
    bytes: Mutex<std::vec::IntoIter<u8>>,
    /// Whether any NAPTR record has offered a plaintext transport.
    offered_plaintext: Mutex<bool>,
}

/// Plausible and edge-case target names for NAPTR and SRV records.
const HOSTS: &[&str] = &["c1.test", "c2.test.", ".", "", "10.0.0.1", "_longshore._wss.c.test", "::1"];
/// Supported and unsupported values for the service field of NAPTR records.
const SERVICES: &[&str] = &["LSS+D2W", "lss+d2t", "LS+D2W", "NK+D2T", "NKS+D2W", "LSS+D2Q", "SIP+D2U"];

impl Zone {
    fn next_byte(&self) -> u8 {
        self.bytes.lock().expect("the lock is not poisoned").next().unwrap_or(0)
    }

    fn next_u16(&self) -> u16 {
        u16::from_be_bytes([self.next_byte(), self.next_byte()])
    }

    /// Returns one of the `common` strings or arbitrary text, as the next byte selects.
    fn text(&self, common: &[&str]) -> String {
        match usize::from(self.next_byte()) {
            choice if choice < 2 * common.len() => common[choice / 2].to_owned(),
            choice => (0..choice % 24).map(|_| char::from(self.next_byte())).collect(),
        }
    }

    fn name(&self) -> Name {
        Name::from_ascii(self.text(HOSTS)).unwrap_or_default()
    }

    fn record(&self, kind: RecordType) -> RData {
        let bytes = |text: String| text.into_bytes().into_boxed_slice();
        match kind {
            RecordType::NAPTR => {
                let (order, preference) = (self.next_u16(), self.next_u16());
                let (flags, services) = (self.text(&["s", "S", "a", "u", ""]), self.text(SERVICES));
                let named = services.to_ascii_uppercase();
                *self.offered_plaintext.lock().expect("the lock is not poisoned") |=
                    named.starts_with("LS+") || named.starts_with("NK+");
                let rule = NAPTR::new(order, preference, bytes(flags), bytes(services), Box::default(), self.name());
                RData::NAPTR(rule)
            }
            RecordType::SRV => RData::SRV(SRV::new(self.next_u16(), self.next_u16(), self.next_u16(), self.name())),
            RecordType::A => RData::A(Ipv4Addr::new(10, 0, self.next_byte(), self.next_byte()).into()),
            _ => RData::AAAA(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, self.next_u16(), self.next_u16()).into()),
        }
    }
}

impl Resolve for Zone {
    fn lookup<'a>(&'a self, _: &'a str, kind: RecordType) -> Lookup<'a> {
        let answer = match self.next_byte() {
            255 => Err("no answer".to_owned()),
            count => {
                let records = (0..count % 48).map(|_| self.record(kind)).collect();
                Ok(Answer { records, ..Answer::default() })
            }
        };
        Box::pin(std::future::ready(answer))
    }
}

/// Fuzzes discovery with DNS responses generated from `data`. The first byte chooses the URI.
pub(crate) fn run(data: &[u8]) {
    let Some((choice, bytes)) = data.split_first() else { return };
    let uris =
        ["longshore://c.test", "longshore://c.test;transport=wss", "longshore://c.test:9", "longshore://c.test."];
    let uri: ClusterUri = uris[usize::from(*choice) % uris.len()].parse().expect("the URI is valid");
    let zone = Arc::new(Zone { bytes: Mutex::new(Vec::from(bytes).into_iter()), offered_plaintext: Mutex::new(false) });
    let discovery = Discovery::with_resolver(Arc::clone(&zone) as Arc<dyn Resolve>);
    let found = with_cluster(|cluster| cluster.runtime.block_on(discovery.resolve(&uri)));
    let Ok(found) = found else { return };
    assert!(found.endpoints.len() <= 256, "the number of endpoints must be bounded");
    assert_eq!(found.endpoints.len(), found.trails.len());
    let plain = found.endpoints.iter().any(|endpoint| !endpoint.transport.is_encrypted());
    assert!(!plain || *zone.offered_plaintext.lock().expect("the lock is not poisoned"), "no record offered plaintext");
    assert!(uri.transport.is_none() || !plain, "the URI's transport must take precedence");
}
