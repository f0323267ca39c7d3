//! Counts the bytes that cross the line for each download. A difference or compression makes them far fewer than the file's.

use longshore_wire::Digest;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::io::AsyncRead;
use tokio_util::io::InspectReader;

const MAX_DOWNLOADS: usize = 64;

/// The counts of the latest downloads. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Meter(Arc<Mutex<VecDeque<Count>>>);

type Count = (Digest, Arc<AtomicU64>);

impl Meter {
    pub(crate) fn bytes(&self, digest: Digest) -> Option<u64> {
        let counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        counts.iter().find(|(other, _)| *other == digest).map(|(_, count)| count.load(Ordering::Relaxed))
    }

    /// Adds what is read from `stream` to the count of `digest`.
    pub(super) fn count<R: AsyncRead + Unpin>(&self, digest: Digest, stream: R) -> impl AsyncRead + Unpin + use<R> {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let earlier = counts.iter().position(|(other, _)| *other == digest).and_then(|index| counts.remove(index));
        let count = earlier.map_or_else(Arc::default, |(_, count)| count);
        counts.push_front((digest, Arc::clone(&count)));
        counts.truncate(MAX_DOWNLOADS);
        InspectReader::new(stream, move |bytes: &[u8]| {
            count.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        })
    }
}
