//! The connections of a server. An input event is routed to the peer named in its metadata, or else to the
//! connections that it originated from. Each connection has its own queue, so a slow peer blocks only itself.

use super::net::{GaugedStream, WRITE_TIMEOUT};
use crate::event::{Event, StreamId};
use crate::format::Format;
use crate::hub::{Context, Delivery, Outlet, Phase, Queue, UnackedEvents};
use anyhow::{Context as _, Result};
use futures_util::future::{FusedFuture as _, FutureExt as _};
use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::Hash;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long a half-closed connection stays open for responses that are in flight.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The open connections of a server, each with its output queue. `K` identifies a peer in event metadata.
pub(crate) struct Peers<K> {
    queues: RefCell<HashMap<StreamId, Rc<Queue>>>,
    /// The stream id of each peer's connection.
    streams: RefCell<HashMap<K, StreamId>>,
}

/// One open connection of a server connector, registered in `Peers` so that events can be routed to it.
pub(crate) struct Connection<'a, K> {
    pub(crate) queue: Rc<Queue>,
    peers: &'a Peers<K>,
    context: Context<'a>,
    peer: K,
    id: StreamId,
    /// Resolves when all events from this connection are processed. `None` if the server sends no responses.
    receipt: Option<oneshot::Receiver<bool>>,
}

impl<K: Copy + Eq + Hash> Peers<K> {
    pub(crate) fn new() -> Self {
        Self { queues: RefCell::default(), streams: RefCell::default() }
    }

    /// Registers a new connection, so that input events can be routed to it.
    pub(crate) fn add<'a>(&'a self, context: Context<'a>, peer: K, outlet: &mut Outlet) -> Connection<'a, K> {
        let id = outlet.stream_id();
        let queue = Rc::new(Queue::default());
        self.queues.borrow_mut().insert(id, queue.clone());
        self.streams.borrow_mut().insert(peer, id);
        let receipt = if context.has_input() { Some(outlet.receipt()) } else { None };
        Connection { queue, peers: self, context, peer, id, receipt }
    }

    /// Routes the connector's input events to the connections.
    pub(crate) async fn route(&self, context: Context<'_>, peer_of: fn(&Event) -> Option<K>) -> Result<()> {
        while let Some(delivery) = context.input().next().await {
            for element in delivery.unbatch() {
                self.dispatch(peer_of(&element.event), element).unwrap_or_else(|error| context.log_error(&error));
            }
        }
        Ok(())
    }

    /// Queues an event for `peer`, or else for each connection that the event originated from.
    fn dispatch(&self, peer: Option<K>, delivery: Delivery) -> Result<()> {
        let streams: Vec<StreamId> = match peer {
            Some(peer) => self.streams.borrow().get(&peer).copied().into_iter().collect(),
            None => delivery.event.watchers.streams().collect(),
        };
        let queues = self.queues.borrow();
        let mut targets = streams.iter().filter_map(|stream| queues.get(stream));
        let first = targets.next().context("dropped an event: no open connection matches its destination")?;
        let others = targets.map(|queue| queue.push(delivery.clone())).fold(Ok(()), Result::and);
        first.push(delivery).and(others)
    }
}

impl<K: Eq + Hash> Connection<'_, K> {
    /// Serves a byte stream.
    pub(crate) async fn serve_stream(
        self,
        (stream, gauge): GaugedStream,
        outlet: Outlet<'_>,
        format: &Format,
        size: usize,
    ) -> Result<()> {
        let context = self.context;
        let queue = self.queue.clone();
        let (reader, mut writer) = tokio::io::split(stream);
        let mut outlet = outlet;
        outlet.responses = Some(&queue);
        let unacked = UnackedEvents::new(context, Some(gauge), WRITE_TIMEOUT);
        self.run(outlet.read(reader, format, size), queue.write(context, &mut writer, format, unacked)).await?;
        let _ = timeout(WRITE_TIMEOUT, writer.shutdown()).await;
        Ok(())
    }

    /// Runs both directions of the connection.
    /// `read` must own the outlet, and `write` must return when the queue closes.
    pub(crate) async fn run(
        self,
        read: impl Future<Output = Result<()>>,
        write: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let read = async {
            read.await?;
            if let Some(receipt) = self.receipt {
                self.context.run_until(Phase::Closing, timeout(HALF_CLOSE_TIMEOUT, receipt)).await;
            }
            self.queue.close();
            Ok(())
        };
        let mut read = pin!(read.fuse());
        let result = tokio::try_join!(&mut read, write);
        if !read.is_terminated() {
            // The peer no longer accepts responses, but the data that it has sent is still read.
            self.queue.abort();
            let _ = timeout(WRITE_TIMEOUT, read).await;
        }
        self.peers.queues.borrow_mut().remove(&self.id);
        self.peers.streams.borrow_mut().remove(&self.peer);
        result.map(drop)
    }
}
