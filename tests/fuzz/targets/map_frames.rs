//! Fuzzes the frames of a map, which a control node reads from callers and workers.

use super::common::poll_bounded;
use longshore_transport::map_frames::{Backlog, FrameQueue, FrameReader};
use std::pin::pin;

pub(crate) fn run(data: &[u8]) {
    let (mut frames, queue, mut written) = (FrameReader::new(data), FrameQueue::new(Backlog::default()), Vec::new());
    let copy = async {
        while let Ok(frame) = frames.recv().await {
            queue.forward(&frame);
        }
        queue.finish();
        queue.write_to(&mut written).await
    };
    assert_eq!(poll_bounded(pin!(copy)), Some(Ok(())));
    assert!(data.starts_with(&written));
}
