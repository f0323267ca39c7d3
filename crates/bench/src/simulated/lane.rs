//! The lane of a simulated worker, which replies to each job with its body.

use longshore_transport::Stream;
use longshore_transport::map_frames::{Backlog, FrameQueue, FrameReader};
use longshore_wire::map::Kind;

/// The jobs that a real worker with a few slots takes ahead, if they are short.
const PREFETCH: u32 = 16;

pub(super) async fn serve(stream: Stream) {
    let (reader, writer) = tokio::io::split(stream);
    let (mut frames, output) = (FrameReader::new(reader), FrameQueue::new(Backlog::default()));
    let echo = async {
        for limit in PREFETCH.. {
            output.push(Kind::Limit, limit, &[]);
            let Ok(job) = frames.recv().await else { break };
            output.push(Kind::Data, job.number, &job.payload);
            output.push(Kind::Done, job.number, &[]);
        }
    };
    tokio::select! {
        biased;
        () = echo => {}
        _ = output.write_to(writer) => {}
    }
}
