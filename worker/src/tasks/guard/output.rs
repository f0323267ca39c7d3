//! Copies a task's output into its log. This blocks on a dedicated thread, so that a slow disk cannot delay a deadline.

use crate::tasks::log::LogWriter;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::{ErrorKind, PipeReader, Read as _};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Longer lines are split into several log records.
const MAX_LINE: usize = 16 * 1024;
/// An unterminated line, such as a prompt, is written after this long without further output.
const SILENCE: Timespec = Timespec { tv_sec: 0, tv_nsec: 500_000_000 };
/// The delay per logged byte, which throttles a task to about 32 MiB/s. The task blocks, and no output is dropped.
const NANOS_PER_BYTE: u64 = 30;

/// Copies one output stream to the log until all processes have closed it.
pub(super) fn copy(mut pipe: PipeReader, stream: &str, log: &Mutex<LogWriter>) {
    let write = |text: &[u8]| {
        let mut log = log.lock().unwrap_or_else(PoisonError::into_inner);
        std::thread::sleep(Duration::from_nanos(log.write(stream, text) * NANOS_PER_BYTE));
    };
    let mut buffer = vec![0; MAX_LINE];
    let mut filled = 0;
    loop {
        if filled > 0 && poll(&mut [PollFd::new(&pipe, PollFlags::IN)], Some(&SILENCE)) == Ok(0) {
            write(&buffer[..std::mem::take(&mut filled)]);
        }
        match pipe.read(&mut buffer[filled..]) {
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Ok(0) | Err(_) => return write(&buffer[..filled]),
            Ok(count) => filled += count,
        }
        let cut = writable(&buffer[..filled]);
        write(&buffer[..cut]);
        buffer.copy_within(cut..filled, 0);
        filled -= cut;
    }
}

/// Returns how many bytes to write now: all complete lines, or the complete UTF-8 characters of a line that fills the
/// buffer.
fn writable(text: &[u8]) -> usize {
    match text.iter().rposition(|byte| *byte == b'\n') {
        Some(end) => end + 1,
        None if text.len() < MAX_LINE => 0,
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
        assert_eq!((writable(b"a\nb\nc"), writable(b"abc")), (4, 0));
        assert_eq!(writable(&"€".repeat(MAX_LINE).as_bytes()[..MAX_LINE]), MAX_LINE / 3 * 3);
        assert_eq!(writable(&[0xff; MAX_LINE]), MAX_LINE);
    }
}
