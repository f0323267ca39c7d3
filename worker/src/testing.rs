//! Shared test helpers.

use crate::background::Background;
use crate::data_dir::DataDir;
use crate::download::Downloader;
use crate::fence::Fence;
use crate::log_index::LogIndex;
use crate::services::directory::Directory;
use crate::services::{Services, ServicesOptions};
use crate::socket::{Outbox, OutboxOptions, SocketDir, Sockets, Uplink};
use crate::status::StatusPublisher;
use crate::tasks::archives::Archives;
use crate::tasks::{Context, DataStore, Runtimes};
use crate::users::AppUsers;
use longshore_archive::{PackOptions, pack};
use longshore_transport::{Identity, SessionOptions};
use longshore_wire::settings::TaskSettings;
use longshore_wire::task::TaskSpec;
use longshore_wire::worker::Accepted;
use longshore_wire::{Digest, Epoch, Generation, NodeId, Role, ShortId, Slot, TaskId};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// A task spec that runs `entry` from an archive that does not exist.
pub(crate) fn spec(task: &str, entry: &[&str]) -> TaskSpec {
    TaskSpec {
        revision: 1,
        instance: "t".into(),
        app: "app".into(),
        version: 1,
        flow: "main".into(),
        runtime: "exec".into(),
        settings: TaskSettings { entry: entry.iter().map(ToString::to_string).collect(), ..TaskSettings::default() },
        ..TaskSpec::empty(TaskId(task.into()), Digest([0; 32]))
    }
}

/// Returns a copy of `spec` with changed settings.
pub(crate) fn with_settings(spec: &TaskSpec, change: impl FnOnce(&mut TaskSettings)) -> TaskSpec {
    let mut spec = spec.clone();
    change(&mut spec.settings);
    spec
}

/// An owner's response that accepts an attach.
pub(crate) fn accepted(epoch: u64) -> Accepted {
    Accepted {
        epoch: Epoch(epoch),
        slot: Slot(1),
        short_id: ShortId(3),
        generation: Generation(1),
        owner: NodeId::from_u128(1),
        owner_name: "c1".into(),
        level: longshore_wire::level::CURRENT,
        time_ms: None,
        name: None,
        index: 5,
        controls: Vec::new(),
    }
}

/// Packs an archive with one shell script, `run.sh`.
pub(crate) fn pack_script(script: &str) -> (Digest, Vec<u8>) {
    let dir = tempfile::tempdir().unwrap();
    let toml = "name = \"app\"\nruntime = \"exec\"\n[flows.main]\nentry = [\"./run.sh\"]\n";
    fs::write(dir.path().join("app.toml"), toml).unwrap();
    let path = dir.path().join("run.sh");
    fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    let mut bytes = Vec::new();
    let report = pack(dir.path(), &PackOptions::default(), &mut bytes).unwrap();
    (report.digest, bytes)
}

/// An uplink that never has a session.
pub(crate) fn disconnected_uplink() -> Uplink {
    Uplink::new(watch::channel(Err("not connected yet".to_owned())).1, LogIndex::default())
}

/// The services of a worker `w1` that never has a session.
pub(crate) fn services(background: &Background) -> Arc<Services> {
    let node = NodeId::from_u128(5);
    let options = ServicesOptions {
        node,
        name: "w1".into(),
        max_connections: 16,
        metered: false,
        identity: Identity::new(node, Role::Worker, "prod".to_owned(), "0.0.0".to_owned()),
        session_options: SessionOptions::default(),
        site_listener: None,
        directory: Directory::in_memory(),
        owner_session: watch::channel(Err("not connected yet".to_owned())).1,
    };
    Services::start(options, background)
}

/// Creates a supervisor context in `dir`, with an archive that contains `script` already cached.
pub(crate) async fn context(dir: &Path, script: &str, background: &Background) -> (DataDir, Context, TaskSpec) {
    let data_dir = DataDir::open(dir).unwrap();
    let downloader =
        Downloader::new(data_dir.downloads_dir(), data_dir.budget(), watch::channel(Err(String::new())).1, None);
    let archives = Archives::start(data_dir.archives_dir(), downloader, &Default::default()).await.unwrap();
    let (digest, bytes) = pack_script(script);
    archives.insert(digest, &bytes[..]).await.unwrap();
    let socket_dir = SocketDir::choose(data_dir.root()).unwrap();
    let node = (NodeId::from_u128(5), "w1".into());
    let status = StatusPublisher::new();
    let users = AppUsers::open(data_dir.clone()).unwrap();
    let context = Context {
        fence: Arc::new(Fence::open(&data_dir.cluster_file(), "prod")),
        sockets: Sockets::new(
            socket_dir,
            disconnected_uplink(),
            status.subscribe(),
            node,
            data_dir.root(),
            outbox(data_dir.root()),
            background.tracker.clone(),
        ),
        services: services(background),
        status,
        data: DataStore::new(data_dir.clone(), users.clone()),
        users,
        archives,
        data_dir: data_dir.clone(),
        name: "w1".into(),
        allowed_users: Vec::new(),
        metered: false,
        journal: false,
        is_temporary: false,
        runtimes: Runtimes::detect(&["exec".into()], longshore_upgrade::Upgrader::disabled("this is a test")),
        cluster_clock: Default::default(),
        uplink_addresses: Default::default(),
    };
    context.cluster_clock.set(context.cluster_clock.unix_ms());
    (data_dir, context, TaskSpec { digest, ..spec("t-1", &["./run.sh"]) })
}

/// Polls `check` until it returns a value. Panics after 20 s.
pub(crate) async fn eventually<T>(description: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        if let Some(value) = check() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for: {description}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// The worker starts a guard by executing its own binary. In tests that is the test binary, which then runs only this
/// test, as the guard's entry point.
#[test]
fn the_tests_can_be_a_guard() {
    let arguments = std::env::args_os().skip_while(|argument| argument != "testing::the_tests_can_be_a_guard");
    crate::run_guard(arguments.skip(1));
}

/// Starts an outbox of 64 KiB for each app, which never has a session.
pub(crate) fn outbox(dir: &Path) -> Arc<Outbox> {
    let options = OutboxOptions {
        clock: Default::default(),
        dir: dir.join("outbox"),
        archives_dir: dir.join("cache"),
        budget: crate::budget::Budget::new(dir),
        max_bytes: 64 * 1024,
        metered: false,
    };
    Outbox::start(options, disconnected_uplink(), &Background::default())
}
