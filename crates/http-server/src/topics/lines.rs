//! Encodes the records and gaps of one page as JSON lines.

use crate::follow::write_line;
use longshore_api::kv::Encoding;
use longshore_api::topics::{self as api, GapReason, RecordGap, RecordLine};
use longshore_wire::time::format_time;
use longshore_wire::topic::{Gap, Item, Record};

/// About what a line has besides its value.
const FIELDS_BYTES: usize = 192;

pub(super) struct LineWriter {
    out: Vec<u8>,
    /// The last record's time and its text. The records of a batch share one.
    time: Option<(u64, String)>,
}

impl LineWriter {
    pub(super) fn for_items(items: &[Item]) -> Self {
        let size = |item: &Item| FIELDS_BYTES + if let Item::Record(record) = item { record.value.len() } else { 0 };
        Self { out: Vec::with_capacity(items.iter().map(size).sum()), time: None }
    }

    pub(super) fn write(&mut self, item: Item) {
        match item {
            Item::Record(record) => self.write_record(record),
            Item::Gap(Gap { partition, from, to, restored, damaged }) => {
                let reason = match (restored, damaged) {
                    (true, _) => GapReason::Restore,
                    (_, true) => GapReason::Damage,
                    _ => GapReason::Retention,
                };
                write_line(&mut self.out, &RecordLine::Gap { gap: RecordGap { partition, from, to, reason } });
            }
        }
    }

    pub(super) fn finish(self) -> Vec<u8> {
        self.out
    }

    fn write_record(&mut self, Record { partition, offset, time_ms, written_ms, node, key, value }: Record) {
        let (text, encoding) = Encoding::encode(value);
        let time = self
            .time
            .take()
            .filter(|(last_ms, _)| *last_ms == time_ms)
            .map_or_else(|| format_time(time_ms), |(_, time)| time);
        let (written, value) = (written_ms.map(format_time), String::new());
        let record = api::Record { partition, offset, time, time_ms, written, written_ms, node, key, value, encoding };
        write_line(&mut self.out, &record);
        self.time = Some((time_ms, record.time));
        // serde_json would take most of a read's time for the value, so that replaces the line's last empty string.
        let empty = self.out.windows(2).rposition(|pair| pair == b"\"\"").expect("the value is an empty string");
        let rest = self.out.split_off(empty);
        json_escape_simd::escape_into(&text, &mut self.out);
        self.out.extend_from_slice(&rest[2..]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_any_value_and_key_unchanged() {
        let all_ascii = Vec::from_iter(0..128).repeat(3);
        for value in [Vec::new(), b"\"\"".to_vec(), "ü€😀".repeat(40).into(), all_ascii, vec![0xff; 100]] {
            let key = Some("\"\"".to_owned());
            let record = Record { partition: 1, offset: 2, time_ms: 3, written_ms: None, node: None, key, value };
            let mut lines = LineWriter::for_items(&[]);
            lines.write(Item::Record(record.clone()));
            let parsed: api::Record = serde_json::from_slice(&lines.finish()).unwrap();
            assert_eq!((&*parsed.bytes().unwrap(), &parsed.key), (&record.value[..], &record.key));
        }
    }
}
