//! Fuzzes the decoders of a container's output and of its log. It includes their source.

#[path = "../../../worker/src/tasks/runtimes/compose/logs/message.rs"]
mod message;
#[path = "../../../worker/src/tasks/runtimes/engine/output.rs"]
mod output;

use bytes::BytesMut;
use longshore_wire::shell::ShellOutput;
use tokio_util::codec::Decoder as _;

/// The output does not depend on how the input arrives, and both framed and raw output arrive whole.
pub(crate) fn run(data: &[u8]) {
    assert_eq!(split(data, 1), split(data, usize::MAX));
    let frame = [&[2, 0, 0, 0], &(data.len() as u32).to_be_bytes(), data].concat();
    assert_eq!(split(&frame.repeat(2), 3), (Vec::new(), data.repeat(2)));
    let raw = [b"$", data].concat();
    assert_eq!(split(&raw, 3), (raw, Vec::new()));
    [false, true].into_iter().for_each(|is_terminal| read_log(data, is_terminal));
}

/// Every line of a log is named and bounded.
fn read_log(mut log: &[u8], is_terminal: bool) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let mut partial = Vec::new();
    while let Ok(Some((_, text))) = runtime.block_on(message::read_message(&mut log, is_terminal)) {
        let text = message::join_character(&mut partial, &text);
        for line in message::to_lines("db | ", &text).split_inclusive(|byte| *byte == b'\n') {
            assert!(line.starts_with(b"db | ") && line.ends_with(b"\n") && line.len() < message::MAX_LINE_BYTES + 10);
        }
    }
}

/// Returns stdout and stderr.
fn split(data: &[u8], chunk_bytes: usize) -> (Vec<u8>, Vec<u8>) {
    let (mut decoder, mut buffer, mut outputs) = (output::OutputDecoder::default(), BytesMut::new(), Vec::new());
    for chunk in data.chunks(chunk_bytes) {
        buffer.extend_from_slice(chunk);
        outputs.extend(std::iter::from_fn(|| decoder.decode(&mut buffer).unwrap()));
    }
    outputs.extend(decoder.decode_eof(&mut buffer).unwrap());
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    for output in outputs {
        match output {
            ShellOutput::Stdout(bytes) => stdout.extend(bytes),
            ShellOutput::Stderr(bytes) => stderr.extend(bytes),
            other => panic!("{other:?} is not output"),
        }
    }
    (stdout, stderr)
}
