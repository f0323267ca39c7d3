//! Reads pages of records, merged across partitions in append order. Every skipped offset is reported as a gap.

use super::cursor::{Cursor, Unreadable};
use super::partition::Partition;
use super::segment::SegmentFiles;
use super::{RecordRef, Topic, Topics, invalid};
use longshore_wire::topic::{Gap, Item, MAX_PAGE_BYTES, MIN_PAGE_BYTES, Page, Read, Record, Start, check_group_name};
use longshore_wire::{Code, Failure};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;

/// Bounds what the names of the records' fields add to a message.
const MAX_PAGE_RECORDS: usize = 4096;
/// Each takes 8 MiB of the page cache.
const MAX_PREFETCHED_PARTITIONS: usize = 16;

impl Topics {
    /// Reads one page from this replica. `value` returns what the reader gets as a record's value.
    pub(crate) fn read(
        &self,
        read: &Read,
        files: &dyn SegmentFiles,
        value: impl Fn(RecordRef<'_>) -> Vec<u8>,
    ) -> Result<Result<Page, Failure>, Unreadable> {
        let start = || {
            if read.id.is_some() && read.id != self.get(&read.topic).map(|topic| topic.id) {
                return Err(Failure::new(Code::NotFound, format!("topic '{}' was deleted", read.topic)));
            }
            let topic = self.find(&read.topic)?;
            Ok((topic, topic.start_position(read)?))
        };
        match start() {
            Ok((topic, position)) => topic.page(read, position, files, value).map(Ok),
            Err(failure) => Ok(Err(failure)),
        }
    }
}

impl Topic {
    /// Reads one page of records and gaps from the position `next`, merged across partitions in append order.
    fn page(
        &self,
        read: &Read,
        mut next: Vec<(u32, u64)>,
        files: &dyn SegmentFiles,
        value: impl Fn(RecordRef<'_>) -> Vec<u8>,
    ) -> Result<Page, Unreadable> {
        let mut sources = Vec::new();
        for (number, offset) in &mut next {
            let partition = &self.partitions[number];
            if *offset < partition.end {
                sources.push((*number, partition, Cursor::new(partition, files, *offset)?, offset));
            }
        }
        if sources.len() <= MAX_PREFETCHED_PARTITIONS {
            sources.iter_mut().for_each(|(_, _, cursor, _)| cursor.prefetches = true);
        }
        // Keyed by the next record's `seq`. A partition without one comes first, since it may end with a gap.
        let heads = sources.iter().map(|(_, _, cursor, _)| cursor.peek().map(|record| record.seq));
        let mut heap: BinaryHeap<_> = heads.zip(0..).map(Reverse).collect();
        let mut items = Vec::new();
        let mut remaining = MAX_PAGE_RECORDS.min(read.limit as usize);
        let (mut bytes, page_bytes) = (0, read.page_bytes.clamp(MIN_PAGE_BYTES, MAX_PAGE_BYTES));
        let mut caught_up = true;
        while let Some(Reverse((seq, source))) = heap.pop() {
            let (number, partition, cursor, offset) = &mut sources[source];
            let is_in_range = seq.is_some_and(|seq| read.until.is_none_or(|until| seq < until));
            if is_in_range && (remaining == 0 || bytes >= page_bytes) {
                caught_up = false;
                break;
            }
            let record = cursor.peek();
            let resume = record.map_or(partition.end, |record| record.offset);
            items.extend(gaps(*number, partition, **offset..resume, cursor.lost.0 > 0).map(Item::Gap));
            **offset = resume;
            let Some(record) = record.filter(|_| is_in_range) else { continue };
            **offset = record.offset + 1;
            remaining -= 1;
            let value = value(record);
            bytes += RecordRef { value: &value, ..record }.size();
            items.push(Item::Record(Record {
                partition: *number,
                offset: record.offset,
                time_ms: record.time_ms,
                written_ms: record.written_ms,
                node: record.node.map(str::to_owned),
                key: record.key.map(str::to_owned),
                value,
            }));
            cursor.advance()?;
            heap.push(Reverse((cursor.peek().map(|record| record.seq), source)));
        }
        drop(sources);
        Ok(Page {
            id: self.id,
            appended: self.appended,
            items,
            next,
            caught_up,
            seeks: self.seeks,
            time_ms: self.last_ms,
            advances: self.advances,
            packed: Vec::new(),
            packed_nodes: Vec::new(),
        })
    }

    /// The starting offset in each partition that is read.
    fn start_position(&self, read: &Read) -> Result<Vec<(u32, u64)>, Failure> {
        let per_partition = |offset: &dyn Fn(u32, &Partition) -> u64| -> Result<Vec<_>, Failure> {
            let numbers: Vec<u32> =
                if read.partitions.is_empty() { (0..self.partitions()).collect() } else { read.partitions.clone() };
            numbers.into_iter().map(|number| Ok((number, offset(number, self.partition(number)?)))).collect()
        };
        let mut position = match &read.from {
            Start::Oldest => per_partition(&|_, partition| partition.start())?,
            Start::End => per_partition(&|_, partition| partition.end)?,
            Start::Offset(offset) => per_partition(&|_, _| *offset)?,
            Start::Group(group) => {
                check_group_name(group).map_err(invalid)?;
                per_partition(&|number, partition| self.committed(group, number).unwrap_or_else(|| partition.start()))?
            }
            Start::Position(position) => position.clone(),
        };
        position.sort_unstable();
        match position.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            Some(pair) => Err(invalid(format!("partition {} is listed twice in the read request", pair[0].0))),
            None => {
                position.iter().try_for_each(|(n, offset)| self.partition_at(*n, *offset).map(drop)).map(|()| position)
            }
        }
    }
}

/// Splits a range of offsets without records into gaps by cause: retention, a restore, or damage if `has_lost`.
fn gaps(number: u32, partition: &Partition, range: Range<u64>, has_lost: bool) -> impl Iterator<Item = Gap> {
    let Range { start: mut offset, end } = range;
    std::iter::from_fn(move || {
        if offset >= end {
            return None;
        }
        let from = offset;
        let skipped = partition.gaps.iter().find(|gap| gap.end > from);
        let restored = skipped.is_some_and(|gap| gap.start <= from);
        offset = skipped.map_or(end, |gap| end.min(if restored { gap.end } else { gap.start }));
        let is_stored = from >= partition.start();
        if has_lost && !is_stored {
            offset = offset.min(partition.start());
        }
        Some(Gap { partition: number, from, to: offset, restored, damaged: has_lost && is_stored && !restored })
    })
}
