//! Reads pages of records, merged across partitions in append order. Every skipped offset is reported as a gap.

use super::partition::Partition;
use super::{RecordRef, Topic, Topics, invalid};
use longshore_wire::topic::{Gap, Item, MAX_BATCH_RECORDS, Page, Read, Record, Start, check_group_name};
use longshore_wire::{Code, Failure};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// A page ends with the record that reaches this size. Each reader holds one page, which must fit into a message.
const PAGE_BYTES: usize = 64 * 1024;

impl Topics {
    /// Reads one page from this replica. `value` returns what the reader gets as a record's value.
    pub(crate) fn read(&self, read: &Read, value: impl Fn(RecordRef<'_>) -> Vec<u8>) -> Result<Page, Failure> {
        if read.id.is_some() && read.id != self.get(&read.topic).map(|topic| topic.id) {
            return Err(Failure::new(Code::NotFound, format!("topic '{}' was deleted", read.topic)));
        }
        self.find(&read.topic)?.page(read, value)
    }
}

impl Topic {
    /// Reads one page of records and gaps, merged across partitions in append order.
    fn page(&self, read: &Read, value: impl Fn(RecordRef<'_>) -> Vec<u8>) -> Result<Page, Failure> {
        let mut next = self.start_position(read)?;
        let mut sources = Vec::new();
        for (number, offset) in &mut next {
            let partition = self.partition_at(*number, *offset)?;
            if *offset < partition.end {
                sources.push((*number, partition, partition.scan(*offset).peekable(), offset));
            }
        }
        // Keyed by the next record's `seq`. A partition without one comes first, since it may end with a gap.
        let heads = sources.iter_mut().map(|(_, _, records, _)| records.peek().map(|record| record.seq));
        let mut heap: BinaryHeap<_> = heads.zip(0..).map(Reverse).collect();
        let mut items = Vec::new();
        let mut remaining = MAX_BATCH_RECORDS.min(read.limit as usize);
        let mut bytes = 0;
        let mut caught_up = true;
        while let Some(Reverse((seq, source))) = heap.pop() {
            let (number, partition, records, offset) = &mut sources[source];
            let is_in_range = seq.is_some_and(|seq| read.until.is_none_or(|until| seq < until));
            if is_in_range && (remaining == 0 || bytes >= PAGE_BYTES) {
                caught_up = false;
                break;
            }
            let resume = records.peek().map_or(partition.end, |record| record.offset);
            items.extend(gaps(*number, partition, **offset, resume).map(Item::Gap));
            **offset = resume;
            let Some(record) = records.next() else { continue };
            if !is_in_range {
                continue;
            }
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
            heap.push(Reverse((records.peek().map(|record| record.seq), source)));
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
            None => Ok(position),
        }
    }
}

/// Splits a range of offsets without records into gaps by cause: a restore, or retention.
fn gaps(number: u32, partition: &Partition, mut offset: u64, end: u64) -> impl Iterator<Item = Gap> {
    std::iter::from_fn(move || {
        if offset >= end {
            return None;
        }
        let from = offset;
        let skipped = partition.gaps.iter().find(|gap| gap.end > from);
        let restored = skipped.is_some_and(|gap| gap.start <= from);
        offset = skipped.map_or(end, |gap| end.min(if restored { gap.end } else { gap.start }));
        Some(Gap { partition: number, from, to: offset, restored })
    })
}
