//! ZooKeeper: three nodes of the installed program, and its own protocol.
//!
//! A linearizable read is a `sync` and a `getData` after it, sent together: a server answers one session in order.

use super::client::Request;
use super::{NODES, VALUE};
use crate::node::{Node, free_address};
use anyhow::Context as _;
use bytes::{Buf as _, BufMut as _};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Where Debian has it.
const JAR: &str = "/usr/share/java/zookeeper.jar";
const CREATE: i32 = 1;
const GET_DATA: i32 = 4;
const SET_DATA: i32 = 5;
const SYNC: i32 = 9;
/// The error of a path that does not exist.
const NO_NODE: i32 = -101;
/// The error of a path that exists already.
const NODE_EXISTS: i32 = -110;
/// Every right.
const ALL: i32 = 31;
/// An idle session ends after this; it must outlive every measurement.
const SESSION_MS: i32 = 3_600_000;
/// Time for the answer to a new session.
const ANSWER: Duration = Duration::from_secs(5);
/// How often a new session is tried.
const ATTEMPTS: u32 = 3;

/// Three nodes that know each other; none runs yet.
pub(super) fn nodes(folder: &Path) -> anyhow::Result<Vec<Node>> {
    let mut servers = String::new();
    for number in 1..=NODES {
        let (peers, election) = (free_address()?.port(), free_address()?.port());
        servers.push_str(&format!("server.{number}=127.0.0.1:{peers}:{election}\n"));
    }
    let mut nodes = Vec::new();
    for number in 1..=NODES {
        let address = free_address()?;
        let data = folder.join(format!("zookeeper-{number}"));
        let file = data.join("zoo.cfg");
        std::fs::create_dir(&data)?;
        std::fs::write(data.join("myid"), number.to_string())?;
        // The limits of connections and sessions are for this benchmark; all else is the default.
        let config = format!(
            "tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={}\nclientPortAddress=127.0.0.1\nclientPort={}\n\
             maxClientCnxns=0\nmaxSessionTimeout={SESSION_MS}\nadmin.enableServer=false\n4lw.commands.whitelist=srvr\n{servers}",
            data.display(),
            address.port(),
        );
        std::fs::write(&file, config)?;
        let arguments =
            vec!["-cp".into(), JAR.into(), "org.apache.zookeeper.server.quorum.QuorumPeerMain".into(), file.into()];
        nodes.push(Node { program: "java".into(), arguments, log: data.with_extension("log"), address, child: None });
    }
    Ok(nodes)
}

/// Whether the node at this address leads.
pub(super) async fn leads(address: SocketAddr) -> anyhow::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"srvr").await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer.contains("Mode: leader"))
}

/// A client with its session.
pub(super) struct Client {
    stream: BufReader<TcpStream>,
    out: Vec<u8>,
    last: i32,
}

impl Client {
    /// Connects. ZooKeeper 3.8 leaves a new session without an answer now and then; the next attempt gets one.
    pub(super) async fn open(address: SocketAddr) -> anyhow::Result<Self> {
        for _ in 0..ATTEMPTS {
            if let Ok(client) = timeout(ANSWER, Self::connect(address)).await {
                return client;
            }
        }
        anyhow::bail!("ZooKeeper at {address} did not answer {ATTEMPTS} new sessions")
    }

    async fn connect(address: SocketAddr) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let mut client = Self { stream: BufReader::new(stream), out: Vec::new(), last: 0 };
        // Protocol, last transaction, timeout, session, password, read-only.
        let mut hello = [0; 45];
        hello[12..16].copy_from_slice(&SESSION_MS.to_be_bytes());
        hello[27] = 16;
        client.out.put_i32(hello.len() as i32);
        client.out.extend_from_slice(&hello);
        client.send().await?;
        let answer = client.message().await?;
        anyhow::ensure!(answer.get(4..8).is_some_and(|timeout| timeout != [0; 4]), "ZooKeeper gave no session");
        Ok(client)
    }

    /// The length of the answer.
    pub(super) async fn run(&mut self, request: Request, key: &str) -> anyhow::Result<usize> {
        let path = bytes(format!("/{}", key.replace('/', "-")).as_bytes());
        let value = bytes(&[b'x'; VALUE]);
        match request {
            Request::Put => {
                self.add(SET_DATA, &[&path, &value, &(-1_i32).to_be_bytes()]);
                self.send().await?;
                if self.answer(NO_NODE).await?.is_none() {
                    let rights = [&1_i32.to_be_bytes()[..], &ALL.to_be_bytes(), &bytes(b"world"), &bytes(b"anyone")];
                    self.add(CREATE, &[&path, &value, &rights.concat(), &0_i32.to_be_bytes()]);
                    self.send().await?;
                    self.answer(NODE_EXISTS).await?;
                }
                return Ok(0);
            }
            Request::Get => self.add(SYNC, &[&path]),
            Request::GetLocal => (),
            Request::Livez => anyhow::bail!("ZooKeeper is not asked for /livez"),
        }
        self.add(GET_DATA, &[&path, &[0]]);
        self.send().await?;
        if request == Request::Get {
            self.answer(0).await?;
        }
        self.answer(0).await?.context("the answer has no value")
    }

    /// Adds a request to what is sent next.
    fn add(&mut self, kind: i32, fields: &[&[u8]]) {
        let fields = fields.concat();
        self.last = self.last.wrapping_add(1) & i32::MAX;
        self.out.put_i32(8 + fields.len() as i32);
        self.out.put_i32(self.last);
        self.out.put_i32(kind);
        self.out.extend_from_slice(&fields);
    }

    async fn send(&mut self) -> anyhow::Result<()> {
        self.stream.write_all(&self.out).await?;
        self.out.clear();
        Ok(())
    }

    /// The length of the next answer; `None` if it has the `expected` error.
    async fn answer(&mut self, expected: i32) -> anyhow::Result<Option<usize>> {
        loop {
            let message = self.message().await?;
            let mut head = message.as_slice();
            anyhow::ensure!(head.len() >= 16, "ZooKeeper's answer is too short");
            let (number, _transaction, error) = (head.get_i32(), head.get_i64(), head.get_i32());
            match error {
                // A ping's or a watch's: no answer to a request.
                _ if number < 0 => (),
                0 => return Ok(Some(head.len())),
                error if error == expected => return Ok(None),
                error => anyhow::bail!("ZooKeeper answered with error {error}"),
            }
        }
    }

    async fn message(&mut self) -> anyhow::Result<Vec<u8>> {
        let mut message = vec![0; self.stream.read_u32().await? as usize];
        self.stream.read_exact(&mut message).await?;
        Ok(message)
    }
}

/// Bytes with their length in front.
fn bytes(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as i32).to_be_bytes()[..], bytes].concat()
}
