//! `tcp_server`: events from all connections. An event at its input goes to the peer in `$tcp_server.peer`, or else
//! to the connections from which it has come. Each connection has its own queue, so a slow peer holds up only itself.

use super::shared::net::{Address, Listen, SocketOptions, Stream, WRITE, peer_meta};
use super::shared::read_size;
use super::shared::tls::ServerTls;
use super::{Connector, Settings};
use crate::event::{Event, StreamId};
use crate::format::Format;
use crate::hub::{Context, Delivery, Outlet, Phase, Queue};
use crate::prelude::*;
use anyhow::{Context as _, Result};
use futures_util::future::{FusedFuture as _, FutureExt as _};
use serde::Deserialize;
use std::cell::RefCell;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

/// How long a peer that has closed its side can wait for answers that are under way.
const LAST_ANSWERS: Duration = Duration::from_secs(30);

pub(super) struct TcpServer {
    config: Config,
    format: Format,
    queues: RefCell<HashMap<StreamId, Rc<Queue>>>,
    peers: RefCell<HashMap<SocketAddr, StreamId>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    url: Address,
    tls: Option<ServerTls>,
    buf_size: Option<NonZeroUsize>,
    backlog: Option<u32>,
    #[serde(default)]
    socket_options: SocketOptions,
}

impl Connector for TcpServer {
    const RECONNECTS: bool = true;

    fn new(settings: &Settings) -> Result<Self> {
        let (queues, peers) = Default::default();
        Ok(Self { config: settings.config()?, format: settings.format()?, queues, peers })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let Config { url, tls, backlog, socket_options, .. } = &self.config;
        let listen = Listen { address: url, tls: tls.as_ref(), options: *socket_options, backlog: *backlog };
        let serve = listen.serve(context, async |stream, peer| self.serve(context, stream, peer).await);
        let answer = async {
            while let Some(delivery) = context.input().next().await {
                for one in delivery.unbatch() {
                    self.pass_on(one).unwrap_or_else(|error| context.report(&error));
                }
            }
            Ok(())
        };
        tokio::try_join!(serve, answer).map(drop)
    }
}

impl TcpServer {
    async fn serve(&self, context: Context<'_>, stream: Stream, peer: SocketAddr) -> Result<()> {
        let queue = Rc::new(Queue::default());
        let (scheme, path) = ("tremor-tcp-server".to_owned(), vec![self.config.url.port.to_string()]);
        let origin = EventOriginUri { scheme, host: peer.ip().to_string(), port: Some(peer.port()), path };
        let mut outlet = Outlet::new(context, origin);
        outlet.meta = literal!({"tcp_server": {"tls": self.config.tls.is_some(), "peer": peer_meta(peer)}});
        outlet.answers = Some(&queue);
        let (id, receipt) = (outlet.stream(), context.has_input().then(|| outlet.receipt()));
        self.queues.borrow_mut().insert(id, queue.clone());
        self.peers.borrow_mut().insert(peer, id);
        let (reader, mut writer) = tokio::io::split(stream);
        let read = async {
            outlet.read(reader, &self.format, read_size(self.config.buf_size)).await?;
            if let Some(receipt) = receipt {
                context.before(Phase::Closing, timeout(LAST_ANSWERS, receipt)).await;
            }
            queue.close();
            Ok(())
        };
        let mut read = pin!(read.fuse());
        let result = tokio::try_join!(&mut read, queue.write(context, &mut writer, &self.format, WRITE));
        if !read.is_terminated() {
            // The peer takes no answers. What it has sent still counts.
            queue.abandon();
            let _ = timeout(WRITE, read).await;
        }
        self.queues.borrow_mut().remove(&id);
        self.peers.borrow_mut().remove(&peer);
        result?;
        let _ = timeout(WRITE, writer.shutdown()).await;
        Ok(())
    }

    fn pass_on(&self, delivery: Delivery) -> Result<()> {
        let streams: Vec<StreamId> = match named_peer(&delivery.event) {
            Some(peer) => self.peers.borrow().get(&peer).copied().into_iter().collect(),
            None => delivery.event.watchers.streams().collect(),
        };
        let queues = self.queues.borrow();
        let mut found = streams.iter().filter_map(|stream| queues.get(stream));
        let first = found.next().context("an event is dropped: it belongs to no open connection")?;
        let others = found.map(|queue| queue.push(delivery.clone())).fold(Ok(()), Result::and);
        first.push(delivery).and(others)
    }
}

fn named_peer(event: &Event) -> Option<SocketAddr> {
    let peer = event.data.parts().1.get("tcp_server")?.get("peer")?;
    Some(SocketAddr::new(peer.get_str("host")?.parse().ok()?, peer.get_u16("port")?))
}
