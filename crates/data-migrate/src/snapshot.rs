//! Reads the snapshot formats that build 650837d supported: 3, 2 (no leases) and 1 (one verifier per credential). That
//! format 1 is unrelated to the current one.
//!
//! The block framing is the same as in the current format. The records differ, and the metadata block starts with a
//! format byte and a checksum.

use crate::records;
use crate::replay::{Replay, put_record};
use longshore_state::snapshot::MAGIC;
use longshore_state::{Credential, Outcome};
use longshore_wire::credential::Verifier;
use longshore_wire::kv::KvEntry;
use longshore_wire::{RequestId, decode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

/// The first byte of an old metadata block. A current one starts with a MessagePack map.
const OLD_META_MARKER: u8 = 1;
const MAX_BLOCK_BYTES: u32 = 64 * 1024 * 1024;

/// A record of an old snapshot.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Record {
    /// The cluster's settings and the state's counters.
    Head(Value),
    /// The hash ring, which assigns workers to control nodes.
    Ring(Value),
    /// A credential in format 1, which had only one secret.
    Verifier(Verifier),
    Credential(Credential),
    Token(Value),
    Node(Value),
    /// A short id that is reserved after its node was removed.
    Resting(Value),
    /// A key-value lease.
    Lease(Value),
    Kv(KvEntry),
    App {
        versions: BTreeMap<u32, Value>,
    },
    Instance(Value),
    Task(Value),
    /// An entry of the request deduplication cache.
    Outcome {
        request: RequestId,
        outcome: Outcome,
    },
    /// The trailer, with the number of records before it.
    End {
        records: u64,
    },
}

/// Whether the file is an old snapshot. False for an unreadable file, so that the current reader reports the error.
pub(crate) fn is_old(path: &Path) -> bool {
    let mut header = [0; 21];
    // Skip pipes, because reading from one would consume its data.
    let has_header = path.is_file() && File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok();
    has_header && matches!(header.strip_prefix(&MAGIC), Some([0, 0, 0, 1..=3, .., OLD_META_MARKER]))
}

/// Returns the state, and the metadata block in the current format.
pub(crate) fn read_file(path: &Path) -> io::Result<(Replay, Vec<u8>)> {
    let (replay, meta) = read(BufReader::new(File::open(path)?))?;
    match meta.as_slice() {
        [OLD_META_MARKER, _, _, _, _, meta @ ..] => Ok((replay, meta.to_vec())),
        _ => Err(corrupt_block(0)),
    }
}

fn corrupt_block(block: u64) -> io::Error {
    io::Error::other(format!("the snapshot is corrupt or truncated in block {block}"))
}

/// Reads a whole snapshot. Returns the state, and the metadata block still in its old format.
pub(crate) fn read(mut input: impl Read) -> io::Result<(Replay, Vec<u8>)> {
    let header = read_up_to(&mut input, 12)?;
    let format = header.strip_prefix(&MAGIC).ok_or_else(|| corrupt_block(0))?;
    let meta = read_block(&mut input, format, 0)?;
    let mut replay = Replay::default();
    let mut record_count = 0;
    let mut number = 0;
    loop {
        number += 1;
        let payload = read_block(&mut input, format, number)?;
        match restore_block(&mut replay, &payload, &mut record_count)? {
            Some(records) if records == record_count && read_up_to(&mut input, 1)?.is_empty() => {
                replay.state.finish_records();
                return Ok((replay, meta));
            }
            Some(_) => return Err(corrupt_block(number)),
            None => {}
        }
    }
}

/// Adds a block's records to `replay` and counts them. For the last block, returns the record count in the trailer.
pub(crate) fn restore_block(replay: &mut Replay, mut rest: &[u8], record_count: &mut u64) -> io::Result<Option<u64>> {
    while let Some((length, tail)) = rest.split_first_chunk() {
        let (bytes, remainder) =
            tail.split_at_checked(u32::from_be_bytes(*length) as usize).ok_or(io::ErrorKind::InvalidData)?;
        rest = remainder;
        match decode(bytes).map_err(io::Error::other)? {
            Record::End { records } => return Ok(Some(records)),
            record => restore_record(replay, record)?,
        }
        *record_count += 1;
    }
    Ok(None)
}

/// Reads up to `length` bytes. Allocates only for the bytes that exist, so a corrupt length is harmless.
fn read_up_to(input: &mut impl Read, length: u32) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(length.into()).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads a block's payload and verifies its checksum, which also covers `format` and the block's `number`.
fn read_block(input: &mut impl Read, format: &[u8], number: u64) -> io::Result<Vec<u8>> {
    let header = read_up_to(input, 8)?;
    let ([length, expected], _) = header.as_chunks::<4>() else { return Err(corrupt_block(number)) };
    let payload = read_up_to(input, u32::from_be_bytes(*length).min(MAX_BLOCK_BYTES))?;
    let mut checksum = crc32fast::Hasher::new();
    for part in [format, &number.to_be_bytes(), length, &payload] {
        checksum.update(part);
    }
    if checksum.finalize().to_be_bytes() == *expected { Ok(payload) } else { Err(corrupt_block(number)) }
}

/// Stores the current-format record `{kind: fields}` in the state.
fn put(replay: &mut Replay, kind: &str, fields: &impl Serialize) -> io::Result<()> {
    replay.state.edit(0, &put_record(kind, fields)).map(drop).map_err(io::Error::other)
}

/// Converts one record of an old snapshot to the current format, and adds it to the state in `replay`.
fn restore_record(replay: &mut Replay, record: Record) -> io::Result<()> {
    match record {
        Record::Head(head) => {
            replay.stamp = head["stamp"].as_u64().unwrap_or(0);
            replay.dedup.evicted_ms = head["forgotten_ms"].as_u64().unwrap_or(0);
            let cluster = records::convert_cluster(head["cluster"].clone());
            let new_fields =
                json!({"cluster": cluster, "remembered": longshore_state::DEFAULT_DEDUP_CAPACITY, "forgotten": 1});
            put(replay, "head", &records::with_fields(head, new_fields))
        }
        Record::Ring(ring) => put(replay, "ring", &ring),
        Record::Verifier(verifier) => {
            let created = replay.state.cluster().map_or(0, |cluster| cluster.created_ms);
            let secrets = json!([{"number": 1, "verifier": verifier, "created_ms": created}]);
            let fields =
                json!({"name": verifier.credential, "role": verifier.role, "secrets": secrets, "created_ms": created});
            put(replay, "credential", &fields)
        }
        Record::Credential(credential) => put(replay, "credential", &credential),
        Record::Token(token) => put(replay, "token", &token),
        Record::Node(node) => put(replay, "node", &records::convert_node(node)),
        Record::Resting(short_id) => put(replay, "reserved", &short_id),
        Record::Lease(lease) => put(replay, "lease", &lease),
        Record::Kv(entry) => put(replay, "kv", &entry),
        Record::App { versions } => versions.values().try_for_each(|version| put(replay, "app_version", version)),
        Record::Instance(instance) => put(replay, "instance", &records::convert_instance(instance)),
        Record::Task(task) => {
            let instance = task["instance"].as_str().and_then(|name| replay.state.flows().instances().get(name));
            let task = records::convert_task(
                task,
                instance.ok_or_else(|| io::Error::other("a task refers to an unknown instance"))?,
            )?;
            put(replay, "task", &task)
        }
        Record::Outcome { request, outcome } => {
            replay.dedup.insert(request, &outcome);
            Ok(())
        }
        Record::End { .. } => Err(io::Error::other("the snapshot trailer is corrupt")),
    }
}
