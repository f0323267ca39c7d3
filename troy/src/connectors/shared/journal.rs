//! The copy on disk of a client's resend buffer, from which the next run resends after a kill or a power cut.

use super::disk::{Blocking, run_blocking, state_file};
use crate::hub::Context;
use anyhow::anyhow;
use longshore_wal::{Options, Store};
use std::io;
use std::path::PathBuf;

const STORE_OPTIONS: Options = Options { chunk_size: 1 << 20, keep_delivered: false, preallocate: false };

/// A failure is logged, and stops nothing: a full disk must not stop delivery.
pub(super) struct Journal<'a> {
    context: Context<'a>,
    /// `None` outside a task.
    dir: Option<PathBuf>,
    /// Opened when it is first needed, and again after a failure.
    store: Blocking<Option<Store>>,
    is_used: bool,
    is_failing: bool,
}

/// The messages of one write.
pub(super) struct Entry {
    pub(super) number: u64,
    pub(super) messages: Vec<Vec<u8>>,
}

impl<'a> Journal<'a> {
    /// Also returns the entries that earlier runs have left.
    pub(super) async fn open(context: Context<'a>) -> (Self, Vec<Entry>) {
        let dir = state_file(context, "resend");
        let stored_dir = dir.clone();
        let is_used = run_blocking(move || stored_dir.is_some_and(|dir| dir.exists())).await;
        let mut journal = Self { context, dir, store: Blocking::new(None), is_used, is_failing: false };
        let entries = if is_used { journal.with_store(read_entries).await } else { None };
        (journal, entries.unwrap_or_default())
    }

    /// Stores messages durably, and returns their entry's number. Deletes the entries before `oldest`, or else all earlier ones.
    pub(super) async fn append<'m>(
        &mut self,
        messages: impl Iterator<Item = &'m [u8]>,
        oldest: Option<u64>,
    ) -> Option<u64> {
        let mut payload = Vec::new();
        for message in messages {
            payload.extend((message.len() as u32).to_le_bytes());
            payload.extend(message);
        }
        self.is_used = true;
        self.with_store(move |store| {
            let number = store.end;
            store.acknowledge(oldest.unwrap_or(number))?;
            store.append(&[payload]).map(|()| number)
        })
        .await
    }

    pub(super) async fn clear(&mut self) {
        if self.is_used {
            self.with_store(|store| store.acknowledge(store.end).and_then(|()| store.close())).await;
        }
    }

    async fn with_store<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Store) -> io::Result<T> + Send + 'static,
    ) -> Option<T> {
        let dir = self.dir.clone()?;
        let call = self.store.call(move |slot| {
            let mut store = slot.take().map_or_else(|| Store::open(&dir, STORE_OPTIONS), Ok)?;
            let value = work(&mut store)?;
            *slot = Some(store);
            io::Result::Ok(value)
        });
        let result = call.await;
        if let Err(error) = &result
            && !self.is_failing
        {
            self.context.log_error(&anyhow!("cannot keep the last events on disk, so a kill may lose them: {error}"));
        }
        self.is_failing = result.is_err();
        result.ok()
    }
}

fn read_entries(store: &mut Store) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    loop {
        let records = store.read()?;
        if records.is_empty() {
            return Ok(entries);
        }
        for record in records.iter().filter(|record| record.number >= store.acknowledged) {
            let mut messages = Vec::new();
            let mut rest = &record.payload[..];
            while let Some((length, tail)) = rest.split_first_chunk()
                && let Some((message, tail)) = tail.split_at_checked(u32::from_le_bytes(*length) as usize)
            {
                messages.push(message.to_vec());
                rest = tail;
            }
            entries.push(Entry { number: record.number, messages });
        }
    }
}
