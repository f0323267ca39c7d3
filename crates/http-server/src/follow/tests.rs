//! Tests of streaming responses, using a feed of numbers.

use super::*;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// A feed that sends the odd numbers up to 3 and then fails. Each read first waits for a permit.
struct OddNumbers(Arc<Semaphore>);

impl Feed for OddNumbers {
    type Position = u8;

    async fn read(&mut self, after: &u8) -> Result<ReadResult<u8>, Failure> {
        self.0.acquire().await.unwrap().forget();
        let number = after + 1;
        let mut out = Vec::new();
        match number {
            1 | 3 => write_event(&mut out, "odd", number, &"a\nb"),
            2 => {}
            _ => return Err(Failure::new(Code::Unavailable, "gone")),
        }
        Ok(ReadResult::Next(out.into(), number))
    }
}

/// Reads the whole body. Returns `None` if the stream is aborted.
async fn body(response: Response) -> Option<Bytes> {
    axum::body::to_bytes(response.into_body(), usize::MAX).await.ok()
}

#[tokio::test]
async fn reader_resumes_after_its_position_and_gets_keep_alives_while_waiting() {
    let permits = Arc::new(Semaphore::new(0));
    let follower =
        StreamBuilder { interval: Duration::from_millis(1), ..StreamBuilder::events(&CancellationToken::new()) };
    let mut body = follower.first("head").follow(OddNumbers(Arc::clone(&permits)), 1).into_body().into_data_stream();
    assert_eq!(body.next().await.unwrap().unwrap(), "head");
    assert_eq!(body.next().await.unwrap().unwrap(), ": keep-alive\n\n");
    permits.add_permits(9);
    let mut rest: Vec<Bytes> = body.map(Result::unwrap).collect().await;
    rest.retain(|chunk| !chunk.starts_with(b":"));
    assert_eq!(rest, ["event: odd\nid: 3\ndata: \"a\\nb\"\n\n"]);
}

#[tokio::test]
async fn error_or_stop_aborts_json_lines_but_ends_events_normally() {
    let stop = CancellationToken::new();
    assert_eq!(body(StreamBuilder::lines(&stop).follow(OddNumbers(Semaphore::new(9).into()), 0)).await, None);
    assert_eq!(body(StreamBuilder::lines(&stop).stream(stream::iter(["1\n".into()]))).await.unwrap(), "1\n");
    stop.cancel();
    assert_eq!(body(StreamBuilder::lines(&stop).stream(stream::pending())).await, None);
    assert_eq!(body(StreamBuilder::events(&stop).stream(stream::pending())).await.unwrap(), "");
}

#[tokio::test]
async fn slow_reader_skips_to_the_latest_value() {
    let (sender, value) = watch::channel(1);
    let mut body =
        StreamBuilder::events(&CancellationToken::new()).latest("n", value, |n| *n).into_body().into_data_stream();
    assert_eq!(body.next().await.unwrap().unwrap(), "event: n\ndata: 1\n\n");
    sender.send_replace(2);
    sender.send_replace(3);
    assert_eq!(body.next().await.unwrap().unwrap(), "event: n\ndata: 3\n\n");
}
