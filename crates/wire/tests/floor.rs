//! The messages with which a worker below the floor keeps its tasks and is upgraded. No release may change them.

#![allow(clippy::unwrap_used, reason = "test helpers")]

use longshore_wire::file::{FileContent, FileGet};
use longshore_wire::heartbeat::{Heartbeat, HeartbeatReply, Leases};
use longshore_wire::job::{JobRequest, PartRequest, ResponsePart, handler};
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::DesiredNodeState;
use longshore_wire::upgrade::{UpgradeState, UpgradeStep};
use longshore_wire::worker::{Accepted, Attach, AttachReply, Lease, OwnerCommand, ReportReply, WorkerCommand};
use longshore_wire::{Digest, Epoch, Generation, NodeId, RequestId, ShortId, Slot, TaskId, decode, encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

/// Each line has a message's name, and its bytes with Rust's escapes.
const GOLDEN: &str = include_str!("floor.txt");

fn line(name: &str, message: &impl Serialize) -> String {
    format!("{name} {}\n", encode(message).escape_ascii())
}

#[test]
fn messages_to_an_old_worker_keep_their_bytes() {
    let (task, node, epoch) = (TaskId("till-1".into()), NodeId::from_u128(1), Epoch(2));
    let order = |command| OwnerCommand { epoch, command, secrets: Vec::new() };
    let content = FileContent { digest: Digest([7; 32]), holder: node, rate: None };
    let ask = |step: UpgradeStep| JobRequest {
        id: None,
        service: handler::UPGRADE.into(),
        body: encode(&step),
        caller: "admin".into(),
        timeout_ms: 1,
        disconnect_grace_ms: 2,
        max_part_bytes: 4096,
    };
    let accepted = Accepted {
        epoch,
        slot: Slot(3),
        short_id: ShortId(4),
        generation: Generation(5),
        owner: node,
        owner_name: "c1".into(),
        level: 14,
        index: 6,
        time_ms: None,
        name: None,
        controls: Vec::new(),
    };
    let leases = Leases { number: 1, tasks: vec![(task.clone(), 8, LeaseLength::DEFAULT)] };
    let lines = [
        line("attach", &AttachReply::Accepted(accepted)),
        line("report", &ReportReply { index: 6, same_name: Vec::new(), number: Some(1) }),
        line("heartbeat", &HeartbeatReply { index: 6, leases: Some(leases), ..HeartbeatReply::default() }),
        line("lease", &Lease { tasks: vec![(task.clone(), 8)], index: 6 }),
        line("stop", &order(WorkerCommand::Stop { task, grace_ms: Some(9), recorded_losses: None })),
        line("set_state", &order(WorkerCommand::SetState { desired: DesiredNodeState::Drained })),
        line("send", &ask(UpgradeStep::Send { content, size: 10 })),
        line("start", &ask(UpgradeStep::Start(content.digest))),
        line("more", &PartRequest { job: RequestId::from_u128(1), number: 1, max_part_bytes: 4096, boot: None }),
    ];
    assert!(lines.concat() == GOLDEN, "the messages are now:\n{}", lines.concat());
}

fn read<T: DeserializeOwned>(message: serde_json::Value) -> T {
    decode(&encode(&message)).unwrap()
}

#[test]
fn messages_of_the_first_release_are_understood() {
    let (id, digest) = (NodeId::from_u128(1), Digest([7; 32]));
    let task = json!({"task": "till-1", "revision": 8, "state": "running", "restarts": 0, "exit_code": null, "since_ms": 1, "message": null});
    let report = json!({"state": "ready", "tasks": [task], "archives": [digest]});
    let attach: Attach = read(
        json!({"name": "w1", "boot": id, "labels": "", "release": "0.1.0", "runtimes": ["exec"], "epoch": 0, "published": [], "report": report}),
    );
    assert_eq!((attach.level, attach.report.tasks[0].revision), (2, 8));
    assert_eq!(read::<Heartbeat>(json!({"leases": 1})).leases, Some(1));
    assert_eq!(
        read::<FileGet>(json!({"content": {"digest": digest, "holder": id, "rate": null}, "offset": 3})).offset,
        3
    );
    assert_eq!(decode::<ResponsePart>(b"\x81\xa4last\xc4\x01\x07").unwrap(), ResponsePart::Last(vec![7]));
    for (name, state) in [
        ("ready", UpgradeState::Ready as fn(String) -> UpgradeState),
        ("trying", UpgradeState::Trying),
        ("running", UpgradeState::Running),
        ("returned", UpgradeState::RolledBack),
    ] {
        assert_eq!(read::<UpgradeState>(json!({name: "text"})), state("text".into()));
    }
}
