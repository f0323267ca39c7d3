//! One connection to an MQTT broker, on the client library's packet codec.
//!
//! The library's event loop is not used. It limits the duration of a whole write, does not read while it writes, and
//! disconnects when a ping or its response waits behind a large message.

use crate::connectors::shared::broker::Broker;
use crate::connectors::shared::net::{CONNECT_TIMEOUT, Stream, WRITE_TIMEOUT};
use crate::hub::Traffic;
use anyhow::{Context as _, Result, bail};
use futures_util::{SinkExt, StreamExt};
use rumqttc::mqttbytes::Error;
use rumqttc::{Codec, Connect, ConnectReturnCode, Packet};
use rustix::net::sockopt::set_tcp_user_timeout;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_util::codec::{FramedRead, FramedWrite};

/// The packet size limit of MQTT. With a lower limit, a large message would break each connection that redelivers it.
const MAX_PACKET_BYTES: usize = 256 << 20;
/// The interval between pings. A broker waits 1.5 times as long for a packet.
pub(super) const KEEP_ALIVE_SECONDS: u16 = 30;
/// How long the broker gets to read the last packets and close the connection.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection that the broker has accepted. Reading and writing are independent of each other.
pub(super) struct Connection {
    reader: Mutex<FramedRead<ReadHalf<Stream>, Codec>>,
    writer: Mutex<FramedWrite<WriteHalf<Stream>, Codec>>,
    local_port: u16,
    peer_port: u16,
    /// Whether the broker has resumed a persistent session.
    pub(super) has_session: bool,
    /// Whether a ping was sent, and no packet has arrived since.
    is_ping_unanswered: Cell<bool>,
}

impl Connection {
    /// Connects to the broker, and waits for its response to `request`.
    pub(super) async fn open(broker: &Broker, request: Connect) -> Result<Self> {
        let mut connection = timeout(CONNECT_TIMEOUT, Self::dial(broker)).await.context("timed out connecting")??;
        connection.send([Packet::Connect(request)]).await;
        match timeout(WRITE_TIMEOUT, connection.receive()).await.context("the broker does not respond")?? {
            Packet::ConnAck(ack) if ack.code == ConnectReturnCode::Success => {
                connection.has_session = ack.session_present;
                Ok(connection)
            }
            Packet::ConnAck(ack) => bail!("the broker refused the connection: {:?}", ack.code),
            _ => bail!("the broker's first packet is not a CONNACK"),
        }
    }

    async fn dial(broker: &Broker) -> Result<Self> {
        let socket = TcpStream::connect(broker.address()).await?;
        socket.set_nodelay(true)?;
        // Without this, a dead connection accepts writes for about 15 minutes.
        set_tcp_user_timeout(&socket, WRITE_TIMEOUT.as_millis().try_into()?)?;
        let local_port = socket.local_addr()?.port();
        let stream: Stream = match &broker.tls {
            Some(tls) => {
                let name = broker.host.trim_matches(['[', ']']).to_owned().try_into()?;
                Box::new(TlsConnector::from(Arc::new(tls.config()?)).connect(name, socket).await.context("TLS")?)
            }
            None => Box::new(socket),
        };
        let codec = Codec { max_incoming_size: MAX_PACKET_BYTES, max_outgoing_size: MAX_PACKET_BYTES };
        let (reader, writer) = tokio::io::split(stream);
        Ok(Self {
            reader: Mutex::new(FramedRead::new(reader, codec.clone())),
            writer: Mutex::new(FramedWrite::new(writer, codec)),
            local_port,
            peer_port: broker.port,
            has_session: false,
            is_ping_unanswered: Cell::new(false),
        })
    }

    pub(super) fn traffic(&self) -> Traffic {
        Traffic::between(self.local_port, self.peer_port)
    }

    /// Writes packets to the socket, and returns whether that succeeded. A broken connection is reported by
    /// [`Self::receive`], after the acknowledgements that the broker sent before it.
    pub(super) async fn send(&self, packets: impl IntoIterator<Item = Packet>) -> bool {
        let mut writer = self.writer.lock().await;
        for packet in packets {
            if writer.feed(packet).await.is_err() {
                return false;
            }
        }
        writer.flush().await.is_ok()
    }

    /// Waits for the next packet.
    pub(super) async fn receive(&self) -> Result<Packet> {
        let packet = self.reader.lock().await.next().await.context("the broker closed the connection")?;
        self.is_ping_unanswered.set(false);
        match packet {
            Ok(packet) => Ok(packet),
            Err(Error::Io(error)) => Err(error.into()),
            Err(error) => bail!("invalid packet from the broker: {error}"),
        }
    }

    /// Sends pings, even while earlier ones are unanswered: their responses may wait behind a large message.
    pub(super) async fn keep_alive(&self) -> ! {
        loop {
            sleep(Duration::from_secs(KEEP_ALIVE_SECONDS.into())).await;
            self.is_ping_unanswered.set(true);
            self.send([Packet::PingReq]).await;
        }
    }

    pub(super) fn is_ping_unanswered(&self) -> bool {
        self.is_ping_unanswered.get()
    }

    /// Ends the connection. Closing the socket before the broker does could discard the last packets.
    pub(super) async fn disconnect(&self) {
        let handshake = async {
            self.send([Packet::Disconnect]).await;
            while self.receive().await.is_ok() {}
        };
        let _ = timeout(DISCONNECT_TIMEOUT, handshake).await;
    }
}
