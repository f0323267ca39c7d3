//! What a processor is.

use anyhow::Result;

/// A message, or the error in the place of a broken one.
pub(crate) type Message = Result<Vec<u8>>;

/// Gives one message at a time, since a few compressed bytes can hold millions.
pub(super) trait Preprocessor {
    /// Takes more bytes, and gives the first message that they complete.
    fn read(&mut self, bytes: Vec<u8>) -> Option<Message>;

    /// A further message. It is called until there is none, before the next `read`.
    fn more(&mut self) -> Option<Message> {
        None
    }

    /// Takes out what is left at the end of the stream.
    fn finish(&mut self) -> Option<Message> {
        None
    }
}

pub(super) trait Postprocessor {
    fn write(&mut self, message: &[u8], out: &mut Vec<u8>) -> Result<()>;

    /// The bytes that a reader needs to decode all messages so far.
    fn flush(&mut self) -> Result<Vec<u8>> {
        Ok(Vec::new())
    }

    /// The bytes that end the stream.
    fn finish(&mut self) -> Result<Vec<u8>> {
        Ok(Vec::new())
    }
}
