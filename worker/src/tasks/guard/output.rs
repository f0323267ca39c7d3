//! Copies a task's output into its log. This blocks on a dedicated thread, so that a slow disk cannot delay a deadline.

use crate::tasks::logs::LogWriter;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::{ErrorKind, PipeReader, Read as _};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Longer lines are split into several log records.
const MAX_LINE_BYTES: usize = 16 * 1024;
/// An unterminated line, such as a prompt, is written after this long without further output.
const PARTIAL_LINE_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 500_000_000 };
/// The delay per logged byte, which throttles a task to about 32 MiB/s. The task blocks, and no output is dropped.
const THROTTLE_NANOS_PER_BYTE: u64 = 30;

/// Copies one output stream to the log until all processes have closed it.
pub(super) fn copy(mut pipe: PipeReader, stream: &'static str, log: &Mutex<LogWriter>) {
    let write = |text: &[u8]| {
        let mut log = log.lock().unwrap_or_else(PoisonError::into_inner);
        std::thread::sleep(Duration::from_nanos(log.write(stream, text) * THROTTLE_NANOS_PER_BYTE));
    };
    let mut buffer = vec![0; MAX_LINE_BYTES];
    let mut filled = 0;
    loop {
        if filled > 0 && poll(&mut [PollFd::new(&pipe, PollFlags::IN)], Some(&PARTIAL_LINE_TIMEOUT)) == Ok(0) {
            write(&buffer[..std::mem::take(&mut filled)]);
        }
        match pipe.read(&mut buffer[filled..]) {
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Ok(0) | Err(_) => return write(&buffer[..filled]),
            Ok(count) => filled += count,
        }
        let length = writable_len(&buffer[..filled]);
        write(&buffer[..length]);
        buffer.copy_within(length..filled, 0);
        filled -= length;
    }
}

/// Returns how many bytes to write now: all complete lines, or the complete UTF-8 characters of a line that fills the
/// buffer.
fn writable_len(text: &[u8]) -> usize {
    match text.iter().rposition(|byte| *byte == b'\n') {
        Some(end) => end + 1,
        None if text.len() < MAX_LINE_BYTES => 0,
        None => match std::str::from_utf8(text) {
            Err(error) if error.error_len().is_none() => error.valid_up_to(),
            _ => text.len(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_split_at_line_ends_and_never_inside_a_character() {
        assert_eq!((writable_len(b"a\nb\nc"), writable_len(b"abc")), (4, 0));
        assert_eq!(writable_len(&"€".repeat(MAX_LINE_BYTES).as_bytes()[..MAX_LINE_BYTES]), MAX_LINE_BYTES / 3 * 3);
        assert_eq!(writable_len(&[0xff; MAX_LINE_BYTES]), MAX_LINE_BYTES);
    }
}
