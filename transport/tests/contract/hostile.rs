//! Sessions with a peer that violates the protocol, stalls or sends garbage. The tests write raw frames.

use crate::harness::with_timeout;
use crate::inbox::{Inbox, Incoming, REQUEST_TIMEOUT, fake_authenticated};
use longshore_transport::{Budget, Head, Io, RejectAll, Request, Session, SessionHandler, SessionOptions, memory_pair};
use longshore_wire::frame::{Goodbye, HEADER_BYTES, Header, INITIAL_WINDOW_BYTES, Kind, MAX_DATA_BYTES};
use longshore_wire::{Code, Failure, Outcome, class, decode, encode};
use proptest::prelude::*;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The raw server end of a link whose client end runs a session. The ids that it allocates must be even.
struct RawPeer(Box<dyn Io>);

/// Starts the session under test on an in-memory link. Returns the link's other end, on which the test reads and writes
/// raw frames, and the session.
fn raw_session_with(options: SessionOptions, handler: Arc<dyn SessionHandler>) -> (RawPeer, Session) {
    let (a, b) = memory_pair();
    (RawPeer(b.io), Session::start(fake_authenticated(a, true), options, handler))
}

/// Returns a raw peer, the session under test, and that session's inbox.
fn raw_session() -> (RawPeer, Session, Inbox) {
    let (inbox, handler) = Inbox::new();
    let (raw, session) = raw_session_with(SessionOptions::default(), handler);
    (raw, session, inbox)
}

/// Encodes a session frame with its header.
fn frame(kind: Kind, id: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Header { kind, id, length: payload.len() as u32 }.encode().to_vec();
    bytes.extend_from_slice(payload);
    bytes
}

/// Encodes a message head with the class `any`.
fn head() -> Vec<u8> {
    let mut bytes = Vec::new();
    Head::from("any").encode(&mut bytes);
    bytes
}

/// Encodes a frame that opens stream `id`.
fn open(id: u32) -> Vec<u8> {
    frame(Kind::Open, id, &head())
}

/// Encodes a request frame with the frame id `id`, the given timeout and `body`.
fn request_with(id: u32, timeout_ms: u32, body: &[u8]) -> Vec<u8> {
    frame(Kind::Request, id, &[&timeout_ms.to_be_bytes(), &head()[..], body].concat())
}

/// Encodes a request frame with an empty body and a timeout of 1 s.
fn request(id: u32) -> Vec<u8> {
    request_with(id, 1000, &[])
}

impl RawPeer {
    async fn send(&mut self, bytes: &[u8]) {
        with_timeout(self.0.write_all(bytes)).await.unwrap();
    }

    /// Returns the kind, id and payload of the next frame other than a ping or the stream limits. Pings are answered.
    async fn next(&mut self) -> (Kind, u32, Vec<u8>) {
        loop {
            let mut header = [0; HEADER_BYTES];
            with_timeout(self.0.read_exact(&mut header)).await.unwrap();
            let header = Header::decode(header).unwrap();
            let mut payload = vec![0; header.length as usize];
            with_timeout(self.0.read_exact(&mut payload)).await.unwrap();
            match header.kind {
                Kind::Ping => self.send(&frame(Kind::Pong, 0, &payload)).await,
                Kind::Notify if Head::decode(&payload).unwrap().class == class::STREAM_LIMITS => {}
                kind => return (kind, header.id, payload),
            }
        }
    }

    /// Skips to the goodbye frame. Returns the id of the last accepted request, and the reason.
    async fn read_goodbye(&mut self) -> (u32, Failure) {
        loop {
            if let (Kind::Goodbye, _, payload) = self.next().await {
                let (last, goodbye) = payload.split_first_chunk().unwrap();
                return (u32::from_be_bytes(*last), decode::<Goodbye>(goodbye).unwrap().reason);
            }
        }
    }

    /// Encodes a goodbye that names `last` as the last accepted request.
    fn goodbye_frame(last: u32) -> Vec<u8> {
        let reason = Failure::new(Code::Unavailable, "leaving");
        let goodbye = encode(&Goodbye { reason, retry_after_ms: None, redirect_to: Vec::new() });
        frame(Kind::Goodbye, 0, &[&last.to_be_bytes(), &goodbye[..]].concat())
    }
}

#[tokio::test]
async fn a_protocol_violation_closes_the_session_with_a_reason_on_both_sides() {
    let overrun = [
        open(2),
        frame(Kind::Data, 2, &[0; MAX_DATA_BYTES]).repeat(INITIAL_WINDOW_BYTES as usize / MAX_DATA_BYTES + 1),
    ]
    .concat();
    let tiny = [open(2), frame(Kind::Data, 2, &[0]).repeat(INITIAL_WINDOW_BYTES as usize / 256 + 1)].concat();
    let cases: Vec<(&str, Vec<u8>)> = vec![
        ("unknown kind 99", vec![99, 0, 0, 0, 0, 0, 0, 0, 0]),
        ("the limit is 65536", vec![Kind::Data as u8, 0, 0, 0, 2, 0, 2, 0, 0]),
        ("the limit is 2097152", vec![Kind::Request as u8, 0, 0, 0, 2, 0xff, 0xff, 0xff, 0xff]),
        ("id 2 was reused", [request(2), request(2)].concat()),
        ("id 2 was reused", [request(4), request(2)].concat()),
        ("id 2 was reused", [open(2), request(2)].concat()),
        ("id 3 is not valid for the peer", request(3)),
        ("id 0 is not valid for the peer", open(0)),
        ("ever had the id 4", [request(2), frame(Kind::Data, 4, &[1])].concat()),
        ("ever had the id 7", frame(Kind::Reply, 7, &[1])),
        ("ever had the id 0", frame(Kind::Cancel, 0, &[])),
        ("more data than stream 2 had credit for", overrun),
        ("more data than stream 2 had credit for", tiny),
        ("credit overflows", [open(2), frame(Kind::Credit, 2, &[0xff; 4]).repeat(2)].concat()),
        ("credit frame without a byte count", [open(2), frame(Kind::Credit, 2, &[1])].concat()),
        ("finished twice", [open(2), frame(Kind::Finish, 2, &[]).repeat(2)].concat()),
        ("after the end of stream 2", [open(2), frame(Kind::Finish, 2, &[]), frame(Kind::Data, 2, &[1])].concat()),
        ("not a valid Failure", [open(2), frame(Kind::Reset, 2, &[0xc1])].concat()),
        ("not a valid Goodbye", frame(Kind::Goodbye, 0, &[0; 4])),
        ("without the last request", frame(Kind::Goodbye, 0, &[])),
        ("without a timeout", frame(Kind::Request, 2, &[0; 3])),
        ("incomplete message head", frame(Kind::Request, 2, &[0; 30])),
        ("incomplete message head", frame(Kind::Notify, 0, &[0; 30])),
    ];
    for (expected, bytes) in cases {
        let (mut raw, session, inbox) = raw_session();
        raw.send(&bytes).await;
        let (_, reason) = raw.read_goodbye().await;
        drop(raw);
        assert!(
            reason.message.contains("protocol violation by control") && reason.message.contains(expected),
            "{reason}"
        );
        assert_eq!(with_timeout(session.closed()).await.reason, reason);
        drop(inbox);
    }
}

#[tokio::test]
async fn late_frames_for_a_closed_stream_are_not_a_violation() {
    let (mut raw, session, mut inbox) = raw_session();
    let stream = session.open("any", "").await.unwrap();
    assert_eq!(raw.next().await, (Kind::Open, 1, head()));
    drop(stream);
    assert_eq!(raw.next().await.0, Kind::Reset);
    for kind in [Kind::Finish, Kind::Reply, Kind::Cancel] {
        raw.send(&frame(kind, 1, &[])).await;
    }
    raw.send(&frame(Kind::Data, 1, &[1])).await;
    raw.send(&request(8)).await;
    inbox.request().await.reply(Ok("fine".into()));
    assert_eq!(raw.next().await, (Kind::Reply, 8, b"fine".to_vec()));
}

#[tokio::test]
async fn a_silent_peer_or_a_stalled_link_closes_the_session() {
    let ping_every = Duration::from_millis(20);
    let lost_after = Duration::from_millis(200);
    let options =
        || SessionOptions { ping_interval: ping_every, liveness_timeout: lost_after, ..SessionOptions::default() };
    let (_silent, session) = raw_session_with(options(), Arc::new(RejectAll));
    assert!(with_timeout(session.closed()).await.reason.message.contains("no data received"));

    // This peer sends frames but never reads.
    let (RawPeer(io), session) = raw_session_with(options(), Arc::new(RejectAll));
    let (_read_half, mut write_half) = tokio::io::split(io);
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        while write_half.write_all(&frame(Kind::Pong, 0, &[0; 8])).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    session.notify("any", vec![0; 500_000]).await.unwrap();
    assert!(with_timeout(session.closed()).await.reason.message.contains("nothing could be written"));
}

#[tokio::test]
async fn a_request_that_was_never_sent_is_not_done() {
    let (_raw, session, _inbox) = raw_session();
    // The writer dequeues this notification and then blocks on the full link.
    session.notify("any", vec![0; 500_000]).await.unwrap();
    tokio::task::yield_now().await;
    let mut calls = JoinSet::new();
    for _ in 0..3 {
        let session = session.clone();
        calls.spawn(async move { session.request("any", vec![0; 500_000], REQUEST_TIMEOUT).await.unwrap_err() });
    }
    while session.pending_calls() < 3 {
        tokio::task::yield_now().await;
    }
    let error = session.request("any", vec![0; 5000], Duration::from_millis(20)).await.unwrap_err();
    assert_eq!(
        (error.code, error.outcome),
        (Code::Timeout, Outcome::NotDone),
        "the request timed out waiting for queue capacity"
    );
    session.abort();
    for failure in with_timeout(calls.join_all()).await {
        assert_eq!((failure.code, failure.outcome), (Code::Unavailable, Outcome::NotDone), "{failure}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_waited_for_capacity_is_sent_with_its_remaining_timeout() {
    let (mut raw, session, _inbox) = raw_session();
    // The first notification blocks the writer, and the second fills the queue.
    for _ in 0..2 {
        session.notify("any", vec![0; 1_500_000]).await.unwrap();
    }
    let serve = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!((raw.next().await.0, raw.next().await.0), (Kind::Notify, Kind::Notify));
        let (kind, id, payload) = raw.next().await;
        assert_eq!((kind, &payload[..4]), (Kind::Request, &2000_u32.to_be_bytes()[..]));
        raw.send(&frame(Kind::Reply, id, b"done")).await;
    };
    let (reply, ()) = tokio::join!(session.request("any", vec![0; 5000], Duration::from_secs(3)), serve);
    assert_eq!(reply.unwrap(), "done");
}

#[tokio::test]
async fn a_request_after_the_last_one_accepted_is_not_done() {
    let (mut raw, session, _inbox) = raw_session();
    let mut calls = JoinSet::new();
    for _ in 0..3 {
        let session = session.clone();
        calls.spawn(async move { session.request("any", "", REQUEST_TIMEOUT).await.unwrap_err().outcome });
    }
    for id in [1, 3, 5] {
        assert_eq!(raw.next().await.1, id);
    }
    raw.send(&RawPeer::goodbye_frame(3)).await;
    let mut outcomes = with_timeout(calls.join_all()).await;
    outcomes.sort_by_key(|outcome| *outcome == Outcome::NotDone);
    assert_eq!(outcomes, [Outcome::Unknown, Outcome::Unknown, Outcome::NotDone]);
}

#[tokio::test]
async fn the_goodbye_names_the_last_request_accepted() {
    let (mut raw, session, mut inbox) = raw_session();
    raw.send(&[request(2), request(6)].concat()).await;
    let _held = (inbox.request().await, inbox.request().await);
    session.close(Failure::new(Code::Unavailable, "leaving"));
    assert_eq!(raw.read_goodbye().await.0, 6);
}

#[tokio::test]
async fn a_cancelled_request_counts_until_the_handler_drops_it() {
    let (mut inbox, handler) = Inbox::new();
    let (mut raw, _session) =
        raw_session_with(SessionOptions { max_requests: 1, ..SessionOptions::default() }, handler);
    raw.send(&[request(2), frame(Kind::Cancel, 2, &[]), request(4)].concat()).await;
    let (kind, id, _) = raw.next().await;
    assert_eq!((kind, id), (Kind::Failed, 4));
    drop(inbox.request().await);
    raw.send(&request(6)).await;
    inbox.request().await.reply(Ok("done".into()));
    assert_eq!(raw.next().await, (Kind::Reply, 6, b"done".to_vec()));
}

#[tokio::test]
async fn requests_for_a_peer_that_does_not_read_are_busy() {
    /// A session handler that forwards every request to the wrapped session.
    struct Forwarder(Session);
    impl SessionHandler for Forwarder {
        fn request(&self, _: &Session, request: Request) {
            request.forward(&self.0, |request, failure| request.reply(Err(failure)));
        }
    }
    let (_read_half, target, _inbox) = raw_session();
    let (mut caller, _relay) = raw_session_with(SessionOptions::default(), Arc::new(Forwarder(target)));
    let body = vec![0; 1_500_000];
    for number in 1..=25 {
        caller.send(&request_with(2 * number, 60_000, &body)).await;
    }
    let (kind, _, payload) = caller.next().await;
    let failure: Failure = decode(&payload).unwrap();
    assert_eq!((kind, failure.code, failure.outcome), (Kind::Failed, Code::Busy, Outcome::NotDone));
}

#[tokio::test]
async fn large_requests_are_busy_when_the_memory_budget_is_exhausted() {
    /// Replies to small requests, and holds large ones forever.
    #[derive(Default)]
    struct SlowHandler(Mutex<Vec<Request>>);
    impl SessionHandler for SlowHandler {
        fn request(&self, _: &Session, request: Request) {
            match request.body.len() {
                0..1000 => request.reply(Ok("done".into())),
                _ => self.0.lock().unwrap().push(request),
            }
        }
    }
    // One peer may use half of the budget.
    let memory = Budget::new("test", 4_000_000);
    let (mut raw, session) =
        raw_session_with(SessionOptions { memory, ..SessionOptions::default() }, Arc::<SlowHandler>::default());
    let body = vec![0; 1_500_000];
    raw.send(&request_with(2, 60_000, &body)).await;
    raw.send(&request_with(4, 60_000, &body)).await;
    let (kind, id, payload) = raw.next().await;
    assert_eq!((kind, id, decode::<Failure>(&payload).unwrap().code), (Kind::Failed, 4, Code::Busy));
    raw.send(&request_with(6, 60_000, b"small")).await;
    assert_eq!(raw.next().await, (Kind::Reply, 6, b"done".to_vec()));
    assert_eq!(session.inbound_request_count(), 1);
}

#[tokio::test]
async fn a_stalled_large_request_is_evicted_from_the_budget() {
    let memory = Budget::new("test", 4_000_000);
    let options = SessionOptions { memory: memory.clone(), ..SessionOptions::default() };
    let (mut raw, _session) = raw_session_with(options, Arc::new(RejectAll));
    let large = request_with(2, 60_000, &vec![0; 1_500_000]);
    let (part, rest) = large.split_at(200_000);
    raw.send(part).await;
    while memory.used() == 0 {
        tokio::task::yield_now().await;
    }
    let _first = memory.open("a", 2_000_000).unwrap();
    let mut second = memory.open("b", 1_500_000);
    assert!(second.is_none(), "the request has not been idle long enough");
    while second.is_none() {
        with_timeout(tokio::time::sleep(Duration::from_millis(20))).await;
        second = memory.open("b", 1_500_000);
    }
    raw.send(rest).await;
    let (kind, id, payload) = raw.next().await;
    assert_eq!((kind, id, decode::<Failure>(&payload).unwrap().code), (Kind::Failed, 2, Code::Busy));
    raw.send(&request(4)).await;
    assert_eq!(raw.next().await.1, 4, "the session stays open");
}

#[tokio::test]
async fn a_peer_that_sends_requests_and_never_reads_is_disconnected() {
    /// A session handler that responds to every request with a large reply.
    struct LargeReplies;
    impl SessionHandler for LargeReplies {
        fn request(&self, _: &Session, request: Request) {
            request.reply(Ok(vec![0; 100_000].into()));
        }
    }
    let (RawPeer(io), session) = raw_session_with(SessionOptions::default(), Arc::new(LargeReplies));
    let (_read_half, mut flood) = tokio::io::split(io);
    let flooding = async {
        for id in (2..).step_by(2) {
            if flood.write_all(&request(id)).await.is_err() {
                return;
            }
        }
    };
    with_timeout(flooding).await;
    // On a busy machine, the write timeout may close the session before the queue overflows.
    let reason = with_timeout(session.closed()).await.reason.message;
    assert!(reason.contains("does not read") || reason.contains("nothing could be written"), "{reason}");
}

/// Generates a mix of valid frames, invalid frames and random bytes.
fn random_frames() -> impl Strategy<Value = Vec<u8>> {
    let header = (0_u8..16, 0_u32..12, 0_usize..40).prop_map(|(kind, id, length)| {
        let mut bytes = vec![kind];
        bytes.extend(id.to_be_bytes());
        bytes.extend((length as u32).to_be_bytes());
        bytes.extend(std::iter::repeat_n(kind ^ 0x80, length));
        bytes
    });
    let small = prop::collection::vec(any::<u8>(), 1..30);
    let stream_frame = (prop::sample::select(vec![Kind::Data, Kind::Credit, Kind::Finish, Kind::Cancel]), 1_u32..5);
    let valid = (stream_frame, small.clone()).prop_map(|((kind, id), payload)| match kind {
        Kind::Cancel | Kind::Finish => frame(kind, id * 2, &[]),
        Kind::Credit => frame(kind, id * 2, &[0, 0, 1, 0]),
        _ => frame(kind, id * 2, &payload),
    });
    let reply = (0_u32..4, small.clone()).prop_map(|(id, body)| frame(Kind::Reply, id * 2 + 1, &body));
    let start =
        (1_u32..8, any::<bool>()).prop_map(|(id, is_request)| if is_request { request(id * 2) } else { open(id * 2) });
    let notification = Just([frame(Kind::Notify, 0, &head()), frame(Kind::Ping, 0, &[9; 8])].concat());
    let chunk = prop_oneof![1 => small, 2 => header, 5 => valid, 2 => reply, 5 => start, 1 => notification];
    prop::collection::vec(chunk, 0..30).prop_map(|chunks| chunks.concat())
}

/// Handles everything that arrives: replies to requests, and writes to and reads from streams.
async fn consume(mut inbox: Inbox) {
    let mut streams = JoinSet::new();
    while let Some(arrival) = inbox.next().await {
        match arrival {
            Incoming::Request(request) => request.reply(Ok("fine".into())),
            Incoming::Notification(..) => {}
            Incoming::Stream(_, mut stream) => {
                streams.spawn(async move {
                    let _ = stream.write_all(&[1; 100]).await;
                    let _ = stream.read_to_end(&mut Vec::new()).await;
                });
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]
    #[test]
    fn random_input_causes_no_panic_or_hang(bytes in random_frames()) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (RawPeer(io), session, inbox) = raw_session();
            let (mut read_half, mut garbage) = tokio::io::split(io);
            let mut tasks = JoinSet::new();
            tasks.spawn(consume(inbox));
            tasks.spawn(async move {
                while read_half.read_buf(&mut Vec::with_capacity(4096)).await.is_ok_and(|n| n > 0) {}
            });
            let caller = session.clone();
            tasks.spawn(async move { drop(caller.request("any", "", REQUEST_TIMEOUT).await) });
            let opened = session.open("any", "").await.unwrap();
            // The session may close before all bytes are written.
            let _ = timeout(REQUEST_TIMEOUT, garbage.write_all(&bytes)).await.expect("the session keeps reading");
            garbage.shutdown().await.unwrap();
            let reason = with_timeout(session.closed()).await.reason;
            prop_assert_ne!(reason.code, Code::Internal, "{}", reason);
            drop((opened, session));
            while let Some(joined) = with_timeout(tasks.join_next()).await {
                prop_assert!(joined.is_ok());
            }
            Ok(())
        })?;
    }
}

#[tokio::test]
async fn a_reply_after_the_deadline_is_not_a_violation() {
    let (mut raw, session, _inbox) = raw_session();
    let error = session.request("any", "", Duration::from_millis(50)).await.unwrap_err();
    assert_eq!((error.code, error.outcome), (Code::Timeout, Outcome::Unknown));
    assert_eq!(raw.next().await.0, Kind::Request);
    assert_eq!(raw.next().await, (Kind::Cancel, 1, vec![]));
    raw.send(&frame(Kind::Reply, 1, b"late")).await;
    let reply = async {
        let (_, id, _) = raw.next().await;
        raw.send(&frame(Kind::Reply, id, b"in time")).await;
    };
    assert_eq!(tokio::join!(session.request("any", "", REQUEST_TIMEOUT), reply).0.unwrap(), "in time");
}

/// Raft heartbeats and their responses share a session with requests to workers, and must not be delayed by them.
#[tokio::test]
async fn short_messages_overtake_large_replies() {
    const LARGE_REPLIES: u32 = 100;
    let (mut raw, session, mut inbox) = raw_session();
    for number in 1..=LARGE_REPLIES {
        raw.send(&request(2 * number)).await;
        inbox.request().await.reply(Ok(vec![0; 200_000].into()));
    }
    raw.send(&request(2 * LARGE_REPLIES + 2)).await;
    inbox.request().await.reply(Ok("short".into()));
    let reading = async {
        let (mut large_replies, mut overtaken) = (0, Vec::new());
        while overtaken.len() < 2 {
            match raw.next().await {
                (Kind::Reply, _, body) if body.len() > 5 => large_replies += 1,
                (Kind::Request, id, _) => {
                    overtaken.push(large_replies);
                    raw.send(&frame(Kind::Reply, id, &[])).await;
                }
                _ => overtaken.push(large_replies),
            }
        }
        overtaken
    };
    let (reply, overtaken) = tokio::join!(session.request("any", "", REQUEST_TIMEOUT), reading);
    reply.unwrap();
    assert!(
        overtaken.iter().all(|large_replies| *large_replies < 10),
        "too many large replies came first: {overtaken:?}"
    );
}
