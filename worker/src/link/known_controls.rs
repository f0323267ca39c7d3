//! The advertised addresses of the control nodes, which the worker dials after its configured ones have failed.

use super::error::Redirect;
use crate::data_dir::replace_file;
use longshore_transport::Carrier;
use longshore_wire::ClusterUri;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use tokio::sync::Mutex;

/// The addresses that the cluster has sent. They survive a restart, but not a change of `cluster.discovery`.
pub(crate) struct KnownControls {
    path: PathBuf,
    /// Held while the file is written.
    record: Mutex<Record>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Record {
    /// The configured URIs through which the addresses were learned.
    configured: Vec<ClusterUri>,
    is_encrypted: bool,
    is_quic: bool,
    addresses: Vec<ClusterUri>,
    /// Whether the configured URIs have ever led to an encrypted session.
    #[serde(default)]
    requires_encryption: bool,
}

impl KnownControls {
    /// Loads the addresses from `path`. A missing or corrupt file counts as empty.
    pub(crate) async fn open(path: PathBuf, configured: &[ClusterUri]) -> Self {
        let stored = tokio::fs::read(&path).await.ok().and_then(|bytes| serde_json::from_slice::<Record>(&bytes).ok());
        let empty = || Record { configured: configured.to_vec(), ..Record::default() };
        Self { path, record: Mutex::new(stored.filter(|it| it.configured == configured).unwrap_or_else(empty)) }
    }

    /// Returns the addresses, with a transport that is as secure as that over which they came.
    pub(super) async fn get(&self) -> Redirect {
        let record = self.record.lock().await;
        let carrier = match (record.is_quic, record.is_encrypted) {
            (true, _) => Carrier::Quic,
            (false, true) => Carrier::Tls,
            (false, false) => Carrier::Tcp,
        };
        Redirect::new(&record.addresses, carrier)
    }

    /// Replaces the addresses. Of duplicates, the first counts.
    pub(super) async fn set(&self, addresses: impl Iterator<Item = &ClusterUri>, carrier: Carrier) {
        let mut record = self.record.lock().await;
        let mut next = Record {
            configured: record.configured.clone(),
            is_encrypted: matches!(carrier, Carrier::Tls | Carrier::Wss | Carrier::Quic),
            is_quic: carrier == Carrier::Quic,
            addresses: Vec::new(),
            requires_encryption: record.requires_encryption,
        };
        for address in addresses {
            if !next.addresses.contains(address) {
                next.addresses.push(address.clone());
            }
        }
        if next == *record || (next.addresses.is_empty() && record.addresses.is_empty()) {
            return;
        }
        *record = next;
        self.store(&record).await;
    }

    /// Whether the configured URIs have ever led to an encrypted session.
    pub(super) async fn requires_encryption(&self) -> bool {
        self.record.lock().await.requires_encryption
    }

    pub(super) async fn require_encryption(&self) {
        let mut record = self.record.lock().await;
        if !std::mem::replace(&mut record.requires_encryption, true) {
            self.store(&record).await;
        }
    }

    async fn store(&self, record: &Record) {
        let bytes = serde_json::to_vec(record).expect("addresses always serialize to JSON");
        let path = self.path.clone();
        if let Ok(Err(error)) = longshore_spawn::spawn_blocking(move || replace_file(&path, &bytes)).await {
            tracing::warn!(%error, "cannot store the addresses of the control nodes");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn addresses_survive_a_restart_but_not_other_configured_uris() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("controls");
        let uris: [ClusterUri; 2] = ["longshore://c1", "longshore://c2"].map(|uri| uri.parse().unwrap());
        KnownControls::open(path.clone(), &uris[..1]).await.set(uris.iter().chain(&uris), Carrier::Wss).await;
        let known = KnownControls::open(path.clone(), &uris[..1]).await.get().await;
        assert_eq!((known.addresses, known.carrier), (uris.to_vec(), Carrier::Tls));
        assert!(KnownControls::open(path, &uris[1..]).await.get().await.addresses.is_empty());
    }
}
