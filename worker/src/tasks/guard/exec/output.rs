//! Buffers a command's output, and splits it into numbered response parts.
//!
//! A slow caller applies backpressure to the command. A worker that is down does not, because the command may be the
//! one that restarts the worker.

use longshore_wire::ask::{ExecOutput, MIN_PART, Part};
use longshore_wire::{Failure, encode};
use std::collections::VecDeque;

/// The maximum output in one chunk. An encoded chunk always fits into the smallest part.
const MAX_PIECE: usize = MIN_PART - 64;
/// How much is buffered while a worker is connected, before the command has to wait.
const ATTACHED: usize = 64 * 1024;
/// How much is buffered while no worker is connected. Further output is dropped and counted.
const DETACHED: usize = 4 * 1024 * 1024;

/// One of the command's two output streams.
#[derive(Debug, Clone, Copy)]
pub(super) enum Stream {
    Stdout,
    Stderr,
}

/// The output that the caller has not read yet.
#[derive(Debug, Default)]
pub(super) struct Buffer {
    /// The number of open connections from the worker.
    pub(super) connections: usize,
    /// The incomplete last line of each stream.
    partial: [Vec<u8>; 2],
    pieces: VecDeque<Vec<u8>>,
    bytes: usize,
    dropped: usize,
    end: Option<Result<(), Failure>>,
    /// The last part and its number, cached in case the reply was lost.
    last: Option<(u32, Part)>,
}

impl Buffer {
    /// Whether more output should be read.
    pub(super) const fn has_room(&self) -> bool {
        self.bytes < ATTACHED || self.connections == 0 || self.end.is_some()
    }

    /// Whether a part should be sent now, because waiting would add no more output to it.
    pub(super) const fn is_full_or_finished(&self) -> bool {
        self.bytes >= ATTACHED || self.end.is_some()
    }

    /// Appends output. Does nothing after [`Self::finish`].
    pub(super) fn write(&mut self, stream: Stream, bytes: &[u8]) {
        if self.end.is_some() {
            return;
        }
        if self.bytes >= DETACHED {
            self.dropped += bytes.len();
            return;
        }
        self.report_dropped();
        self.partial[stream as usize].extend_from_slice(bytes);
        while let length @ 1.. = next_piece(&self.partial[stream as usize]) {
            self.queue(stream, length);
        }
    }

    /// Completes the response with an exit code or a failure. Only the first call has an effect.
    pub(super) fn finish(&mut self, result: Result<i32, Failure>) {
        if self.end.is_none() {
            self.flush();
            self.report_dropped();
            self.end = Some(result.map(|code| self.push(&ExecOutput::Exit(code))));
        }
    }

    /// Whether [`Self::part`] can respond to a request for this part without waiting for more output.
    pub(super) fn has_part(&self, number: u32) -> bool {
        number != self.next_number() || !self.pieces.is_empty() || self.end.is_some()
    }

    /// Returns the next part, or the previous part again if `number` repeats.
    pub(super) fn part(&mut self, number: u32, most: usize) -> Part {
        match &self.last {
            Some((last, part)) if *last == number => return part.clone(),
            _ if number != self.next_number() => return Part::Forgotten,
            _ => {}
        }
        let mut bytes = Vec::new();
        while self.pieces.front().is_some_and(|piece| bytes.len() + piece.len() <= most) {
            bytes.extend(self.pieces.pop_front().unwrap_or_default());
        }
        self.bytes -= bytes.len();
        let part = match &self.end {
            Some(Ok(())) if self.pieces.is_empty() => Part::Last(bytes),
            Some(Err(failure)) if bytes.is_empty() => Part::Failed(failure.clone()),
            _ => Part::More(bytes),
        };
        self.last = Some((number, part.clone()));
        part
    }

    fn next_number(&self) -> u32 {
        self.last.as_ref().map_or(0, |(last, _)| last + 1)
    }

    fn report_dropped(&mut self) {
        if let bytes @ 1.. = std::mem::take(&mut self.dropped) {
            self.flush();
            let notice = format!("longshore: {bytes} bytes of output were dropped while the worker was down\n");
            self.push(&ExecOutput::Stderr(notice.into_bytes()));
        }
    }

    fn flush(&mut self) {
        for stream in [Stream::Stdout, Stream::Stderr] {
            if let length @ 1.. = self.partial[stream as usize].len() {
                self.queue(stream, length);
            }
        }
    }

    fn queue(&mut self, stream: Stream, length: usize) {
        let bytes = self.partial[stream as usize].drain(..length).as_slice().to_vec();
        self.push(&match stream {
            Stream::Stdout => ExecOutput::Stdout(bytes),
            Stream::Stderr => ExecOutput::Stderr(bytes),
        });
    }

    fn push(&mut self, output: &ExecOutput) {
        let piece = encode(output);
        self.bytes += piece.len();
        self.pieces.push_back(piece);
    }
}

/// Returns the length of the next chunk: all complete lines, or the complete UTF-8 characters of an overlong line.
fn next_piece(bytes: &[u8]) -> usize {
    let bytes = &bytes[..bytes.len().min(MAX_PIECE)];
    match bytes.iter().rposition(|byte| *byte == b'\n') {
        Some(end) => end + 1,
        None if bytes.len() < MAX_PIECE => 0,
        None => match str::from_utf8(bytes) {
            Err(error) if error.error_len().is_none() => error.valid_up_to(),
            _ => bytes.len(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::{Code, decode_all};

    #[test]
    fn parts_can_be_repeated_and_a_failure_comes_after_all_output() {
        let mut buffer = Buffer::default();
        let late = Failure::unknown(Code::Timeout, "late");
        buffer.write(Stream::Stdout, b"Continue? ");
        assert!(!buffer.has_part(0));
        buffer.finish(Err(late.clone()));
        buffer.finish(Ok(143));
        let prompt = Part::More(encode(&ExecOutput::Stdout(b"Continue? ".to_vec())));
        let parts = [0, 0, 5, 1].map(|number| buffer.part(number, MIN_PART));
        assert_eq!(parts, [prompt.clone(), prompt, Part::Forgotten, Part::Failed(late)]);
    }

    #[test]
    fn disconnected_buffer_never_blocks_and_counts_dropped_bytes() {
        let mut buffer = Buffer::default();
        for _ in 0..1000 {
            buffer.write(Stream::Stdout, &[b'x'; 5000]);
        }
        assert!(buffer.has_room() && buffer.bytes < DETACHED + 3 * MIN_PART);
        buffer.connections = 1;
        assert!(!buffer.has_room());
        buffer.finish(Ok(0));
        let Part::Last(all) = buffer.part(0, usize::MAX) else { panic!("not the last part") };
        let count = |output| match output {
            ExecOutput::Stdout(bytes) => bytes.len(),
            ExecOutput::Stderr(text) => String::from_utf8(text).unwrap().split(' ').nth(1).unwrap().parse().unwrap(),
            ExecOutput::Exit(_) => 0,
        };
        assert_eq!(decode_all(&all).unwrap().into_iter().map(count).sum::<usize>(), 5_000_000);
    }
}
