//! Buffers a command's output, and splits it into numbered response parts.
//!
//! A slow caller applies backpressure to the command, unless it needs only the tail. A worker that is down does not,
//! because the command may be the one that restarts the worker.

use longshore_wire::job::{ExecOutput, MIN_PART_BYTES, ResponsePart};
use longshore_wire::{Failure, encode};
use std::collections::VecDeque;

/// The maximum output in one chunk. An encoded chunk always fits into the smallest part.
const MAX_CHUNK_BYTES: usize = MIN_PART_BYTES - 64;
/// How much is buffered while a worker is connected, before the command has to wait.
const CONNECTED_BUFFER_BYTES: usize = 64 * 1024;
/// How much is buffered while no worker is connected. Further output is dropped and counted.
const DISCONNECTED_BUFFER_BYTES: usize = 4 * 1024 * 1024;
/// How much of each stream is buffered for a caller that needs only the tail.
const TAIL_BYTES: usize = 64 * 1024;

/// One of the command's two output streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stream {
    Stdout,
    Stderr,
}

/// The output that the caller has not read yet.
#[derive(Debug, Default)]
pub(super) struct OutputBuffer {
    /// The number of open connections from the worker.
    pub(super) connections: usize,
    pub(super) tail_only: bool,
    /// The incomplete last line of each stream.
    partial: [Vec<u8>; 2],
    /// The encoded output chunks that have not been returned in a response part yet.
    chunks: VecDeque<(Stream, Vec<u8>)>,
    /// The size of each stream's queued chunks.
    bytes: [usize; 2],
    /// The number of output bytes that were dropped and have not been reported yet.
    dropped: usize,
    /// The final result of the response. `None` while the command is running.
    result: Option<Result<(), Failure>>,
    /// The last part and its number, cached in case the reply was lost.
    last_part: Option<(u32, ResponsePart)>,
}

impl OutputBuffer {
    /// Whether more output should be read.
    pub(super) const fn has_capacity(&self) -> bool {
        self.tail_only || self.total_bytes() < CONNECTED_BUFFER_BYTES || self.connections == 0 || self.result.is_some()
    }

    /// Whether a part should be sent now, because waiting would add no more output to it.
    pub(super) const fn is_full_or_finished(&self) -> bool {
        self.total_bytes() >= CONNECTED_BUFFER_BYTES || self.result.is_some()
    }

    /// Appends output. Does nothing after [`Self::finish`].
    pub(super) fn write(&mut self, stream: Stream, bytes: &[u8]) {
        if self.result.is_some() {
            return;
        }
        if self.total_bytes() >= DISCONNECTED_BUFFER_BYTES {
            self.dropped += bytes.len();
            return;
        }
        self.report_dropped();
        self.partial[stream as usize].extend_from_slice(bytes);
        while let length @ 1.. = next_chunk_len(&self.partial[stream as usize]) {
            self.queue(stream, length);
        }
        while self.tail_only
            && self.bytes[stream as usize] > TAIL_BYTES
            && let Some(oldest) = self.chunks.iter().position(|(other, _)| *other == stream)
        {
            self.remove(oldest);
        }
    }

    /// Completes the response with an exit code or a failure. Only the first call has an effect.
    pub(super) fn finish(&mut self, result: Result<i32, Failure>) {
        if self.result.is_none() {
            self.flush();
            self.report_dropped();
            self.result = Some(result.map(|code| self.push(&ExecOutput::Exit(code))));
        }
    }

    /// Whether [`Self::take_part`] can respond to a request for this part without waiting for more output.
    pub(super) fn has_part(&self, number: u32) -> bool {
        number != self.next_number() || !self.chunks.is_empty() || self.result.is_some()
    }

    /// Returns the next part, or the previous part again if `number` repeats.
    pub(super) fn take_part(&mut self, number: u32, max_bytes: usize) -> ResponsePart {
        match &self.last_part {
            Some((last, part)) if *last == number => return part.clone(),
            _ if number != self.next_number() => return ResponsePart::Forgotten,
            _ => {}
        }
        let mut bytes = Vec::new();
        while self.chunks.front().is_some_and(|(_, chunk)| bytes.len() + chunk.len() <= max_bytes) {
            bytes.extend(self.remove(0));
        }
        let part = match &self.result {
            Some(Ok(())) if self.chunks.is_empty() => ResponsePart::Last(bytes),
            Some(Err(failure)) if bytes.is_empty() => ResponsePart::Failed(failure.clone()),
            _ => ResponsePart::More(bytes),
        };
        self.last_part = Some((number, part.clone()));
        part
    }

    /// Returns the number of the next response part.
    fn next_number(&self) -> u32 {
        self.last_part.as_ref().map_or(0, |(last, _)| last + 1)
    }

    /// Queues a warning on stderr if output has been dropped since the last warning.
    fn report_dropped(&mut self) {
        if let bytes @ 1.. = std::mem::take(&mut self.dropped) {
            self.flush();
            let warning = format!("longshore: {bytes} bytes of output were dropped while the worker was down\n");
            self.push(&ExecOutput::Stderr(warning.into_bytes()));
        }
    }

    /// Queues the incomplete last line of both streams as chunks.
    fn flush(&mut self) {
        for stream in [Stream::Stdout, Stream::Stderr] {
            if let length @ 1.. = self.partial[stream as usize].len() {
                self.queue(stream, length);
            }
        }
    }

    /// Moves the first `length` pending bytes of a stream into a chunk.
    fn queue(&mut self, stream: Stream, length: usize) {
        let bytes = self.partial[stream as usize].drain(..length).as_slice().to_vec();
        self.push(&match stream {
            Stream::Stdout => ExecOutput::Stdout(bytes),
            Stream::Stderr => ExecOutput::Stderr(bytes),
        });
    }

    fn push(&mut self, output: &ExecOutput) {
        let chunk = encode(output);
        let stream = if matches!(output, ExecOutput::Stderr(_)) { Stream::Stderr } else { Stream::Stdout };
        self.bytes[stream as usize] += chunk.len();
        self.chunks.push_back((stream, chunk));
    }

    fn remove(&mut self, index: usize) -> Vec<u8> {
        let Some((stream, chunk)) = self.chunks.remove(index) else { return Vec::new() };
        self.bytes[stream as usize] -= chunk.len();
        chunk
    }

    const fn total_bytes(&self) -> usize {
        self.bytes[0] + self.bytes[1]
    }
}

/// Returns the length of the next chunk: all complete lines, or the complete UTF-8 characters of an overlong line.
fn next_chunk_len(bytes: &[u8]) -> usize {
    let bytes = &bytes[..bytes.len().min(MAX_CHUNK_BYTES)];
    match bytes.iter().rposition(|byte| *byte == b'\n') {
        Some(end) => end + 1,
        None if bytes.len() < MAX_CHUNK_BYTES => 0,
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
        let mut buffer = OutputBuffer::default();
        let timed_out = Failure::unknown(Code::Timeout, "late");
        buffer.write(Stream::Stdout, b"Continue? ");
        assert!(!buffer.has_part(0));
        buffer.finish(Err(timed_out.clone()));
        buffer.finish(Ok(143));
        let prompt = ResponsePart::More(encode(&ExecOutput::Stdout(b"Continue? ".to_vec())));
        let parts = [0, 0, 5, 1].map(|number| buffer.take_part(number, MIN_PART_BYTES));
        assert_eq!(parts, [prompt.clone(), prompt, ResponsePart::Forgotten, ResponsePart::Failed(timed_out)]);
    }

    #[test]
    fn tail_never_blocks_and_keeps_the_end_of_each_stream() {
        let mut buffer = OutputBuffer { connections: 1, tail_only: true, ..OutputBuffer::default() };
        buffer.write(Stream::Stderr, b"warning\n");
        for line in 1..=20_000 {
            buffer.write(Stream::Stdout, format!("{line}\n").as_bytes());
            assert!(buffer.has_capacity() && buffer.total_bytes() <= 2 * TAIL_BYTES);
        }
        buffer.finish(Ok(0));
        let ResponsePart::Last(all) = buffer.take_part(0, usize::MAX) else { panic!("not the last part") };
        let all: Vec<ExecOutput> = decode_all(&all).unwrap();
        assert_eq!(all[0], ExecOutput::Stderr(b"warning\n".to_vec()));
        assert!(all.ends_with(&[ExecOutput::Stdout(b"20000\n".to_vec()), ExecOutput::Exit(0)]));
    }

    #[test]
    fn disconnected_buffer_never_blocks_and_counts_dropped_bytes() {
        let mut buffer = OutputBuffer::default();
        for _ in 0..1000 {
            buffer.write(Stream::Stdout, &[b'x'; 5000]);
        }
        assert!(buffer.has_capacity() && buffer.total_bytes() < DISCONNECTED_BUFFER_BYTES + 3 * MIN_PART_BYTES);
        buffer.connections = 1;
        assert!(!buffer.has_capacity());
        buffer.finish(Ok(0));
        let ResponsePart::Last(all) = buffer.take_part(0, usize::MAX) else { panic!("not the last part") };
        let count = |output| match output {
            ExecOutput::Stdout(bytes) => bytes.len(),
            ExecOutput::Stderr(text) => String::from_utf8(text).unwrap().split(' ').nth(1).unwrap().parse().unwrap(),
            ExecOutput::Exit(_) => 0,
        };
        assert_eq!(decode_all(&all).unwrap().into_iter().map(count).sum::<usize>(), 5_000_000);
    }
}
