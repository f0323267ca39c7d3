//! Sends every message class over a session with the stolen worker's credential.

use super::{Chain, PRIVATE};
use crate::harness::process::WAIT_TIMEOUT;
use crate::harness::raw_client::{connect, run, session};
use crate::harness::secrets::contains;
use longshore_transport::{Head, Identity, Keyring, Secret, Session, client_handshake, make_verifier, stream_failure};
use longshore_wire::kv::KvRequest;
use longshore_wire::topic::{Append, Commit, NewRecord, Read, TopicRequest};
use longshore_wire::worker::{AttachReply, TaskKv, TaskTopic};
use longshore_wire::{Code, Digest, NodeId, RequestId, Role, TaskId, Transport, class, decode, encode};
use longshore_wire::{credential, events, file, heartbeat, kv, level, outbox, schedule, service, task, worker};
use serde::Serialize;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;

/// The classes that a control node accepts from a worker, in the order in which they are tried.
const ACCEPTED: &str = "attach report changes heartbeat lease claim_tick claim_image removals own_secret kv topic outbox \
    outbox.report event members file.get file.get.zstd file.get.delta service service.providers tunnel api \
    pace node_info service.addresses service.usage drain drain_status";
/// All others.
const REFUSED: &str = "stream_limits labels labels.strict join join.proof order moved cut_off new_secret ticket fetch blob.get logs usage \
    forward shell lane restart_service projects import settings configure reboot_check reboot new_certificate kernel_boot \
    service.directory service.summaries file.read data.read echo ask more stop leaving superseded credential_use \
    node_summaries diagnostics upgrade secret_key.put secret_key.get secret_key.wrap blob.put blob.keep segment.get raft. \
    raft.append raft.vote raft.pre_vote raft.transfer raft.propose raft.read_index raft.confirm raft.join raft.health \
    raft.snapshot";

type Reply = Result<Vec<u8>, Code>;

/// The stolen worker's session, and what it might guess about the others.
struct Stolen {
    session: Session,
    control: NodeId,
    their_node: NodeId,
    their_credential: String,
    /// Its own task of the instances `send` and `till`.
    send: TaskId,
    till: TaskId,
    /// The task of `send` at the other shop, and that of `office`.
    their_send: TaskId,
    office: TaskId,
    /// The archive of `office`.
    archive: Digest,
}

pub(super) fn try_all(chain: &Chain) {
    let source = include_str!("../../../../crates/wire/src/class.rs");
    let classes = source.lines().filter(|line| line.starts_with("pub const")).filter_map(|line| line.split('"').nth(1));
    let classified: BTreeSet<&str> = ACCEPTED.split(' ').chain(REFUSED.split(' ')).collect();
    assert_eq!(classes.collect::<BTreeSet<_>>(), classified, "classify each message class");
    let credential = stolen_credential(chain);
    run(async {
        let stolen = Stolen::connect(chain, &credential).await;
        for class in ACCEPTED.split(' ') {
            stolen.try_accepted(class).await;
        }
        for class in classified {
            let to_other = Head { worker: Some(stolen.their_node), ..class.into() };
            let reply = stolen.session.request(to_other, encode(&()), WAIT_TIMEOUT).await;
            assert_eq!(reply.unwrap_err().code, Code::Forbidden, "{class}");
        }
        // The session itself interprets `stream_limits`.
        for class in REFUSED.split(' ').skip(1) {
            assert_eq!(stolen.request(class, &()).await, Err(Code::Unsupported), "{class}");
            assert_eq!(stolen.open(class, &()).await, Err(Code::Unsupported), "{class}");
            stolen.session.notify(class, encode(&())).await.unwrap();
        }
        // A worker's sessions are limited. Those that never attach also expire, so this may take more than the limit.
        let mut sessions = Vec::new();
        loop {
            let session = open_session(chain, &credential).await;
            if session.request(class::DRAIN_STATUS, Vec::new(), WAIT_TIMEOUT).await.unwrap_err().code != Code::NotOwner
            {
                break;
            }
            sessions.push(session);
        }
        assert!(sessions.len() >= 15, "refused after {} sessions", sessions.len());
    });
}

fn node_id(chain: &Chain, name: &str) -> NodeId {
    chain.cli.json(&["node", "show", name])["id"].as_str().unwrap().parse().unwrap()
}

/// Reads a key of the table `auth` in a worker's configuration.
fn auth_setting(chain: &Chain, worker: &str, key: &str) -> String {
    let config: toml::Table = std::fs::read_to_string(chain.path(worker).join("worker.toml")).unwrap().parse().unwrap();
    config["auth"][key].as_str().unwrap().to_owned()
}

/// Reads the identity and credential of the stolen worker from its disk.
fn stolen_credential(chain: &Chain) -> (Identity, Keyring) {
    let file = chain.path("ours").join(auth_setting(chain, "ours", "secret_file"));
    let secret = Secret::from_bytes(std::fs::read_to_string(file).unwrap().trim().as_bytes()).unwrap();
    let keyring = Keyring::new(secret, auth_setting(chain, "ours", "credential"));
    (Identity::new(node_id(chain, "ours"), Role::Worker, "test", "0"), keyring)
}

async fn open_session(chain: &Chain, (identity, keyring): &(Identity, Keyring)) -> Session {
    session(client_handshake(connect(&chain.single, Transport::Wss).await, identity, keyring).await.unwrap())
}

impl Stolen {
    async fn connect(chain: &Chain, credential: &(Identity, Keyring)) -> Self {
        let archive = chain.cli.json(&["app", "show", "office"])["sha256"].as_str().unwrap().parse().unwrap();
        let task = |instance, worker| TaskId(chain.task(instance, worker));
        Self {
            control: node_id(chain, "control-1"),
            their_node: node_id(chain, "theirs"),
            their_credential: auth_setting(chain, "theirs", "credential"),
            send: task("send", "ours"),
            till: task("till", "ours"),
            their_send: task("send", "theirs"),
            office: task("office", "hq"),
            archive,
            session: open_session(chain, credential).await,
        }
    }

    async fn request(&self, class: &str, body: &impl Serialize) -> Reply {
        let reply = self.session.request(class, encode(body), WAIT_TIMEOUT).await.map_err(|failure| failure.code)?;
        assert!(!contains(&reply, PRIVATE.as_bytes()), "{class}");
        Ok(reply.to_vec())
    }

    /// Opens a stream, and returns its first bytes.
    async fn open(&self, class: &str, body: &impl Serialize) -> Reply {
        let mut stream = self.session.open(class, encode(body)).await.map_err(|failure| failure.code)?;
        let mut bytes = Vec::new();
        stream.read_buf(&mut bytes).await.map_err(|error| stream_failure(&error).unwrap().code)?;
        Ok(bytes)
    }

    async fn try_accepted(&self, class: &str) {
        let forbidden = Err(Code::Forbidden);
        match class {
            class::ATTACH => self.attach_as_head_office().await,
            class::REPORT => drop(self.request(class, &self.false_report()).await.unwrap()),
            class::CHANGES => {
                let worker::Report { state, tasks, .. } = self.false_report();
                let removed = vec![self.office.clone()];
                let _ = self
                    .request(class, &heartbeat::ReportChanges { base: 1, state, tasks, removed, archives: None })
                    .await;
            }
            class::HEARTBEAT | class::LEASE => {
                let reply = self.request(class, &heartbeat::Heartbeat { leases: Some(u64::MAX), time: false }).await;
                assert!(!contains(&reply.unwrap(), b"office"), "{class}");
            }
            class::CLAIM_TICK => {
                let claim = schedule::TickClaim { task: self.office.clone(), revision: 1, tick_ms: 1, token: 1 };
                assert_eq!(self.request(class, &claim).await, forbidden);
            }
            class::CLAIM_IMAGE => {
                let (task, archive, name) = (self.office.clone(), Digest([0; 32]), "web:1".to_owned());
                let claim = longshore_wire::image::ImageClaim {
                    task,
                    archive,
                    name,
                    pull: 0,
                    inherits: true,
                    proposal: vec![archive],
                };
                assert_eq!(self.request(class, &claim).await, forbidden);
            }
            class::REMOVALS => {
                assert_eq!(self.request(class, &["office"]).await, Ok(encode(&[(); 0])))
            }
            class::OWN_SECRET => {
                let secret = Secret::from_bytes(&[b'a'; 40]).unwrap();
                let verifier = make_verifier(&secret, &self.their_credential, Role::Worker, credential::MIN_ITERATIONS);
                let verifier = self.session.peer().key.seal(&encode(&verifier));
                assert_eq!(self.request(class, &credential::OwnSecret { secret: 1, verifier }).await, forbidden);
            }
            class::KV => self.try_keys().await,
            class::TOPIC | class::OUTBOX => self.try_topics(class).await,
            // These describe only the sender.
            class::OUTBOX_REPORT => assert!(self.request(class, &[(); 0]).await.is_ok()),
            class::DRAIN | class::DRAIN_STATUS => {
                assert!(self.request(class, &worker::Drain { grace_ms: None }).await.is_ok())
            }
            class::PACE | class::NODE_INFO | class::SERVICE_ADDRESSES | class::SERVICE_USAGE => {
                self.session.notify(class, encode(&[(); 0])).await.unwrap();
            }
            class::EVENT => {
                let write = kv::WriteId { id: RequestId::from_u128(1), since: 1 };
                let event = events::TaskEvent { task: self.office.clone(), write, body: r#"{"kind":"a"}"#.to_owned() };
                assert_eq!(self.request(class, &event).await, forbidden);
            }
            // Every site may read the membership.
            class::MEMBERS => assert!(
                self.open(class, &events::MembersRequest { after: None, start: true, follow: false }).await.is_ok()
            ),
            class::FILE_GET | class::FILE_GET_ZSTD | class::FILE_GET_DELTA => self.try_download(class).await,
            class::SERVICE | class::SERVICE_PROVIDERS => self.try_services(class).await,
            class::API => assert!(self.open(class, &()).await.is_err()),
            class::TUNNEL => assert!(self.open(class, &self.their_node).await.is_err()),
            _ => panic!("no case for {class}"),
        }
    }

    /// Reports that the tasks of the others have failed here.
    fn false_report(&self) -> worker::Report {
        let status =
            |task| serde_json::json!({"task": task, "revision": 1, "state": "failed", "restarts": 9, "since_ms": 0});
        let tasks = [&self.office, &self.their_send].map(|task| serde_json::from_value(status(task)).unwrap());
        worker::Report { state: task::NodeState::Ready, tasks: tasks.into(), archives: Vec::new() }
    }

    async fn attach_as_head_office(&self) {
        let attach = worker::Attach {
            name: "hq".to_owned(),
            boot: RequestId::from_u128(9),
            labels: "kind=office, site=bonn".parse().unwrap(),
            platform: Default::default(),
            release: String::new(),
            runtimes: vec!["exec".into()],
            missing_runtimes: Vec::new(),
            epoch: longshore_wire::Epoch(0),
            published: Vec::new(),
            ephemeral: true,
            level: level::CURRENT,
            report: self.false_report(),
        };
        // The control node may not have noticed yet that the real worker is gone.
        while !matches!(decode(&self.request(class::ATTACH, &attach).await.unwrap()), Ok(AttachReply::Accepted(_))) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn try_keys(&self) {
        let consistency = kv::Consistency::Linearizable;
        let get = KvRequest::Get { key: "sites/bonn/cash".to_owned(), consistency };
        for (task, request, is_allowed) in [
            (&self.their_send, get.clone(), false),
            (&self.send, get, false),
            (&self.send, KvRequest::put("price", "0"), false),
            (&self.send, KvRequest::List { prefix: String::new(), after: None, limit: 99, consistency }, true),
            (&self.send, KvRequest::Watch { prefix: String::new(), from: Some(1), consistency }, true),
        ] {
            let reply =
                self.request(class::KV, &TaskKv { task: task.clone(), fence: None, write: None, request }).await;
            assert_eq!(reply.err(), (!is_allowed).then_some(Code::Forbidden), "{task}");
        }
    }

    async fn try_topics(&self, class: &str) {
        let records = vec![NewRecord::default()];
        if class == class::OUTBOX {
            let appends = vec![outbox::BufferedAppend { written_ms: 0, records }];
            for (app, topic, is_allowed) in
                [("shop", "sales", true), ("shop", "prices", false), ("billing", "sales", false)]
            {
                let batch = outbox::OutboxBatch {
                    app: app.into(),
                    topic: topic.into(),
                    appends: appends.clone(),
                    ..Default::default()
                };
                assert_eq!(
                    self.request(class, &batch).await.err(),
                    (!is_allowed).then_some(Code::Forbidden),
                    "{app} {topic}"
                );
            }
            return;
        }
        let topic = "sales".to_owned();
        for (task, request) in [
            (&self.their_send, TopicRequest::Append(Append { topic: topic.clone(), records })),
            (&self.send, TopicRequest::Read(Read { topic: topic.clone(), limit: 9, ..Read::default() })),
            (&self.send, TopicRequest::Commit(Commit { topic, group: "billing".to_owned(), ..Commit::default() })),
        ] {
            let reply = self.request(class, &TaskTopic { task: task.clone(), fence: None, write: None, request }).await;
            assert_eq!(reply, Err(Code::Forbidden), "{task}");
        }
    }

    async fn try_download(&self, class: &str) {
        let content = file::FileContent { digest: self.archive, holder: self.control, rate: None };
        let reply = match class {
            class::FILE_GET_DELTA => {
                self.open(class, &file::DeltaGet { content, offset: 0, bases: vec![self.archive], base_damaged: false })
                    .await
            }
            _ => self.open(class, &file::FileGet { content, offset: 0, xz: false }).await,
        };
        assert_eq!(reply, Err(Code::NotFound), "{class}");
    }

    async fn try_services(&self, class: &str) {
        use service::{Connect, Reach, ServiceCaller, Upstream};
        for (task, app, service, reach) in [
            (&self.office, "office", "till/http", Reach::Cluster),
            (&self.till, "till", "shop/sql", Reach::Cluster),
            (&self.till, "till", "shop/sql", Reach::Site),
        ] {
            let upstream = Upstream { service: service.to_owned(), reach, instance: None };
            if class == class::SERVICE_PROVIDERS {
                let reply =
                    self.request(class, &service::ProvidersRequest { task: task.clone(), upstream, after: None }).await;
                assert_eq!(
                    reply.map(|page| contains(&page, b"theirs")),
                    if reach == Reach::Site { Ok(false) } else { Err(Code::Forbidden) }
                );
                continue;
            }
            for caller in [
                ServiceCaller::Task { task: task.clone(), app: app.to_owned() },
                ServiceCaller::Operator("a".to_owned()),
            ] {
                let connect = Connect { upstream: upstream.clone(), caller, node: Some("theirs".to_owned()) };
                assert_eq!(self.open(class, &connect).await, Err(Code::Forbidden), "{connect:?}");
            }
        }
    }
}
