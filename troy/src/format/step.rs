//! The traits of pre- and postprocessors.

use anyhow::Result;

/// A message, or the error that replaces a malformed one.
pub(crate) type Message = Result<Vec<u8>>;

/// Splits or transforms input before the codec. It yields one message at a time, as compressed input can hold millions.
pub(super) trait Preprocessor {
    /// Adds input, and returns the first message that it completes.
    fn read(&mut self, bytes: Vec<u8>) -> Option<Message>;

    /// Returns the next buffered message. Callers repeat this until it returns `None`, before the next `read`.
    fn next_buffered(&mut self) -> Option<Message> {
        None
    }

    /// Returns the remaining data at the end of the stream.
    fn finish(&mut self) -> Option<Message> {
        None
    }
}

/// Frames or transforms the messages that the codec has encoded.
pub(super) trait Postprocessor {
    fn write(&mut self, message: &[u8], out: &mut Vec<u8>) -> Result<()>;

    /// The size at which the output of `write` is split into separate messages for the next postprocessor.
    fn part_size(&self) -> Option<usize> {
        None
    }

    /// Returns the buffered bytes that a reader needs to decode all messages written so far.
    fn flush(&mut self) -> Result<Vec<u8>> {
        Ok(Vec::new())
    }

    /// Returns the stream's trailer.
    fn finish(&mut self) -> Result<Vec<u8>> {
        Ok(Vec::new())
    }
}
