//! Fuzzes a handshake between two honest nodes with a man in the middle who modifies bytes.

use super::common::{Cluster, with_cluster};
use longshore_transport::{AuthenticatedLink, Link, memory_pair};
use longshore_wire::handshake::Message;
use longshore_wire::{decode, encode};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The modifications to one direction of the stream, as pairs of offset and XOR mask.
type Edits = Vec<(usize, u8)>;

/// Fuzzes a handshake whose bytes a man in the middle modifies. It must succeed if and only if no message has changed
/// its meaning.
pub(crate) fn run(data: &[u8]) {
    let mut edits: [Edits; 2] = Default::default();
    for edit in data.as_chunks::<3>().0.iter().take(16) {
        let direction = usize::from(edit[0] >> 7);
        edits[direction].push((usize::from(edit[0] & 0x7f) << 4 | usize::from(edit[1] & 0xf), edit[2]));
    }
    with_cluster(|cluster| {
        let mut changed = [false; 2];
        let (client, server) = run_handshake(cluster, &edits, &mut changed);
        let client = client.is_some();
        let server = server.is_some();
        assert!(!changed[0] || !server, "the server accepted a changed message");
        assert!(!(changed[0] || changed[1]) || !client, "the client accepted a changed message");
        assert!(changed[0] || changed[1] || (client && server), "an honest handshake failed");
    });
}

/// Runs the handshake with `edits` applied, and returns the link of each side that succeeded. Records in `changed`
/// which directions were modified in a way that matters.
fn run_handshake(
    cluster: &Cluster,
    edits: &[Edits; 2],
    changed: &mut [bool; 2],
) -> (Option<AuthenticatedLink>, Option<AuthenticatedLink>) {
    let (client_link, mut left) = memory_pair();
    let (mut right, server_link) = memory_pair();
    let mut connecting = pin!(cluster.connect(client_link));
    let mut serving = pin!(cluster.serve(server_link));
    let mut client = None;
    let mut server = None;
    let mut offsets = [0; 2];
    let mut context = Context::from_waker(Waker::noop());
    for _ in 0..16 {
        poll(&mut client, connecting.as_mut(), &mut context);
        changed[0] |= forward(&mut left, &mut right, &edits[0], &mut offsets[0]);
        poll(&mut server, serving.as_mut(), &mut context);
        changed[1] |= forward(&mut right, &mut left, &edits[1], &mut offsets[1]);
    }
    (client.and_then(Result::ok), server.and_then(Result::ok))
}

/// Polls the future once unless it has already finished, and stores its output in `done`.
fn poll<T>(done: &mut Option<T>, future: Pin<&mut impl Future<Output = T>>, context: &mut Context<'_>) {
    if done.is_none()
        && let Poll::Ready(value) = future.poll(context)
    {
        *done = Some(value);
    }
}

/// Forwards the pending message with `edits` applied, and returns whether the modification matters. The first message
/// in each direction is signed byte for byte. The second carries only a proof, which has several valid encodings.
fn forward(from: &mut Link, to: &mut Link, edits: &Edits, offset: &mut usize) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    let mut space = [0; 8192];
    let mut buffer = ReadBuf::new(&mut space);
    let Poll::Ready(Ok(())) = Pin::new(&mut from.io).poll_read(&mut context, &mut buffer) else { return false };
    let bytes = buffer.filled_mut();
    let before = bytes.to_vec();
    for (at, mask) in edits {
        if let Some(byte) = at.checked_sub(*offset).and_then(|at| bytes.get_mut(at)) {
            *byte ^= mask;
        }
    }
    let changed = bytes != before && (*offset == 0 || !are_equivalent(&before, bytes));
    *offset += bytes.len();
    let _ = Pin::new(&mut to.io).poll_write(&mut context, bytes);
    changed
}

/// Returns whether two length-prefixed messages are encodings of the same message.
fn are_equivalent(one: &[u8], other: &[u8]) -> bool {
    let read = |bytes: &[u8]| {
        let (length, body) = bytes.split_at_checked(4)?;
        Some((length.to_vec(), encode(&decode::<Message>(body).ok()?)))
    };
    read(one).is_some_and(|one| read(other) == Some(one))
}
