//! Reads the messages of a container's log. This file imports nothing from its crate, because a fuzz target includes it.

use std::io;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};

/// A longer line becomes several. With its prefix it must fit into one record of the task's log.
pub(super) const MAX_LINE_BYTES: usize = 15 * 1024;
/// Docker splits a line into messages of this size, and gives each a time.
const PART_BYTES: u64 = 16 * 1024;
const MAX_MESSAGE_BYTES: u64 = 1 << 20;
pub(super) const STDERR: u8 = 2;

/// Reads one message and its stream's number. Those of a terminal are plain lines; others have the engine's header.
pub(super) async fn read_message(
    log: &mut (impl AsyncBufRead + Unpin),
    is_terminal: bool,
) -> io::Result<Option<(u8, Vec<u8>)>> {
    let mut message = Vec::new();
    let Some(&first) = log.fill_buf().await?.first() else { return Ok(None) };
    if is_terminal && first > STDERR {
        (&mut *log).take(MAX_MESSAGE_BYTES).read_until(b' ', &mut message).await?;
        log.take(PART_BYTES).read_until(b'\n', &mut message).await?;
    } else {
        let length = log.read_u64().await? & u64::from(u32::MAX);
        log.take(length.min(MAX_MESSAGE_BYTES)).read_to_end(&mut message).await?;
    }
    Ok(Some((first, message)))
}

/// Returns `text` after what the previous message has left in `partial`, and leaves there a character that is cut off.
pub(super) fn join_character(partial: &mut Vec<u8>, text: &[u8]) -> Vec<u8> {
    let mut joined = [partial, text].concat();
    let cut_off = joined.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len());
    *partial = joined.split_off(joined.len() - cut_off);
    joined
}

/// Converts a message to whole lines, so that those of different services do not mix.
pub(super) fn to_lines(prefix: &str, text: &[u8]) -> Vec<u8> {
    let mut lines = Vec::new();
    for mut rest in text.strip_suffix(b"\n").unwrap_or(text).split(|byte| *byte == b'\n') {
        loop {
            // A UTF-8 character has up to three continuation bytes, and is not split.
            let continuation = rest.iter().skip(MAX_LINE_BYTES).take(3).take_while(|byte| *byte & 0xc0 == 0x80);
            let (line, tail) = rest.split_at(rest.len().min(MAX_LINE_BYTES + continuation.count()));
            lines.extend([prefix.as_bytes(), line, b"\n"].concat());
            rest = tail;
            if rest.is_empty() {
                break;
            }
        }
    }
    lines
}
