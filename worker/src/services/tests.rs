//! Tests of the caller's side, with providers on the same worker and no cluster.

use super::*;
use crate::testing::{eventually, services, spec, with_settings};
use longshore_wire::Code;
use longshore_wire::service::{ServedPort, ServiceDirectory, ServicePath, Upstream, UpstreamUsage};
use std::io::ErrorKind;
use std::path::Path;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

fn own_uid() -> u32 {
    rustix::process::geteuid().as_raw()
}

fn calling_spec(reach: Reach) -> TaskSpec {
    let upstream = Upstream { service: "app/sql".into(), reach, instance: None };
    with_settings(&spec("till-1", &["x"]), |settings| settings.uses = [("db".into(), upstream)].into())
}

fn serving_spec(task: &str) -> TaskSpec {
    let served = ServedPort { port: String::new(), allow: ["app".into()].into() };
    with_settings(&spec(task, &["x"]), |settings| settings.serves = [("sql".into(), served)].into())
}

fn serving(port: u16) -> RunEndpoints {
    RunEndpoints { serves: [("sql".into(), port)].into(), ..RunEndpoints::default() }
}

fn allow(services: &Services, app: &str) {
    let rights = [("app/sql".into(), [app.into()].into())].into();
    services.directory.set(ServiceDirectory { rights, ..ServiceDirectory::default() });
}

async fn listen(services: &Arc<Services>, spec: &TaskSpec, dir: &Path) -> (TaskServices, SocketAddr) {
    let mut task = TaskServices::new(services, spec.task.clone(), dir.to_owned());
    task.update_listeners(&[spec]).await;
    (task, services.addresses(spec).unwrap()["db"])
}

/// A calling task and a serving task, for which the test acts.
struct Pair {
    services: Arc<Services>,
    address: SocketAddr,
    log: mpsc::Receiver<String>,
    provider: TaskServices,
    port: TcpListener,
    caller: TaskServices,
    _dir: TempDir,
}

impl Pair {
    async fn start(reach: Reach, caller_uid: u32) -> Self {
        let (services, dir) = (services(&Background::default()), tempfile::tempdir().unwrap());
        allow(&services, "app");
        let (mut caller, address) = listen(&services, &calling_spec(reach), dir.path()).await;
        let (lines, log) = mpsc::channel(16);
        caller.begin_run(
            &calling_spec(reach),
            (caller_uid, RunCgroup::default()),
            RunEndpoints::default(),
            lines.clone(),
        );

        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let spec = serving_spec("db-1");
        let mut provider = TaskServices::new(&services, spec.task.clone(), dir.path().to_owned());
        provider.begin_run(&spec, (own_uid(), RunCgroup::default()), serving(port.local_addr().unwrap().port()), lines);
        provider.update_providers(&spec, &|_| None);
        Self { services, address, log, provider, port, caller, _dir: dir }
    }

    /// Returns the caller's and the provider's end of a new connection.
    async fn connect(&self) -> (TcpStream, TcpStream) {
        let mut caller = TcpStream::connect(self.address).await.unwrap();
        let mut provider = self.port.accept().await.unwrap().0;
        provider.write_u8(7).await.unwrap();
        assert_eq!(caller.read_u8().await.unwrap(), 7);
        (caller, provider)
    }

    /// Checks that a new connection is reset, and returns the line in the caller's log.
    async fn refusal(&mut self) -> String {
        let attempt = async { TcpStream::connect(self.address).await?.read_u8().await };
        assert_eq!(attempt.await.unwrap_err().kind(), ErrorKind::ConnectionReset);
        self.log.recv().await.unwrap()
    }

    fn usage(&self) -> UpstreamUsage {
        self.services.usage.snapshot().remove(0)
    }
}

async fn assert_reset(mut connection: TcpStream) {
    assert_eq!(connection.read_u8().await.unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_local_connection_needs_no_session_supports_half_close_and_is_counted() {
    let pair = Pair::start(Reach::Cluster, own_uid()).await;
    let (mut caller, mut provider) = pair.connect().await;
    caller.write_all(b"question").await.unwrap();
    caller.shutdown().await.unwrap();
    let (mut question, mut answer) = (String::new(), String::new());
    provider.read_to_string(&mut question).await.unwrap();
    provider.write_all(b"yes").await.unwrap();
    provider.shutdown().await.unwrap();
    caller.read_to_string(&mut answer).await.unwrap();
    assert_eq!((question.as_str(), answer.as_str()), ("question", "yes"));
    let usage = eventually("the connection closes", || Some(pair.usage()).filter(|usage| usage.open == 0)).await;
    assert_eq!((usage.path, usage.connections), (Some(ServicePath::Local), 1));
    assert_eq!((usage.bytes_sent, usage.bytes_received), (8, 4));
}

#[tokio::test]
async fn a_reset_or_a_revoked_right_is_an_error_at_both_ends() {
    let mut pair = Pair::start(Reach::Machine, own_uid()).await;
    let (caller, provider) = pair.connect().await;
    provider.set_zero_linger().unwrap();
    drop(provider);
    assert_reset(caller).await;

    let (caller, provider) = pair.connect().await;
    allow(&pair.services, "other");
    assert_reset(caller).await;
    assert_reset(provider).await;
    assert!(pair.log.recv().await.unwrap().starts_with("uses.db: closed a connection (permission denied)"));
    assert!(pair.refusal().await.starts_with("uses.db: cannot connect to 'app/sql' (permission denied)"));
    assert_eq!(pair.usage().failure.unwrap().code, Code::Forbidden);
}

#[tokio::test]
async fn a_reply_before_a_reset_reaches_a_caller_that_is_still_writing() {
    let pair = Pair::start(Reach::Machine, own_uid()).await;
    // The worker alternates between the directions, so either may notice the reset first.
    for earlier_bytes in 0..4 {
        let (mut caller, mut provider) = pair.connect().await;
        for _ in 0..earlier_bytes {
            caller.write_u8(1).await.unwrap();
            provider.read_u8().await.unwrap();
        }
        provider.set_nodelay(true).unwrap();
        provider.write_u8(9).await.unwrap();
        provider.set_zero_linger().unwrap();
        drop(provider);
        caller.write_u8(1).await.unwrap();
        assert_eq!(caller.read_u8().await.unwrap(), 9);
        assert_reset(caller).await;
    }
}

#[tokio::test]
async fn another_user_is_refused() {
    let mut pair = Pair::start(Reach::Machine, own_uid() + 1).await;
    assert!(pair.refusal().await.contains(&format!("it is from uid {}", own_uid())));
    assert_eq!((pair.usage().connections, pair.usage().failures), (0, 0));
}

#[tokio::test]
async fn a_provider_that_is_not_ready_keeps_its_connections_and_gets_no_new_ones() {
    let mut pair = Pair::start(Reach::Machine, own_uid()).await;
    let (mut caller, mut provider) = pair.connect().await;
    pair.provider.update_providers(&serving_spec("db-1"), &|_| Some("it is stopping"));
    assert!(pair.refusal().await.contains("it is stopping"));
    caller.write_u8(1).await.unwrap();
    assert_eq!(provider.read_u8().await.unwrap(), 1);
}

#[tokio::test]
async fn a_failure_says_whether_the_provider_the_site_or_the_cluster_is_missing() {
    let cases = [
        (Reach::Machine, Code::NotFound, "no provider"),
        (Reach::Site, Code::Invalid, "no site"),
        (Reach::Cluster, Code::NotConnected, "not connected to the cluster"),
    ];
    for (reach, code, words) in cases {
        let mut pair = Pair::start(reach, own_uid()).await;
        pair.provider.update_providers(&spec("db-1", &["x"]), &|_| None);
        assert!(pair.refusal().await.contains(words), "{reach}");
        assert_eq!(pair.usage().failure.unwrap().code, code);
    }
}

#[tokio::test]
async fn an_address_is_stored_and_a_run_is_stale_if_its_port_was_taken() {
    let (services, dir, spec) =
        (services(&Background::default()), tempfile::tempdir().unwrap(), calling_spec(Reach::Cluster));
    let free_port = ports::listen(None).await.unwrap().local_addr().unwrap().port();
    ports::store(dir.path(), ports::USED_FILE, &[("db".into(), free_port)].into()).await.unwrap();
    // A child process of another test may hold a copy of the closed listener for a moment.
    eventually("the port is free", || socket_owner::of_listeners(free_port).next().is_none().then_some(())).await;
    let (task, address) = listen(&services, &spec, dir.path()).await;
    assert_eq!(address.port(), free_port);
    drop(task);

    let other_server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let taken = other_server.local_addr().unwrap().port();
    let mut task = TaskServices::new(&services, spec.task.clone(), dir.path().to_owned());
    let endpoints = RunEndpoints { uses: [("db".into(), taken)].into(), ..RunEndpoints::default() };
    task.begin_run(&spec, (own_uid(), RunCgroup::default()), endpoints, mpsc::channel(1).0);
    task.update_listeners(&[&spec]).await;
    assert!(task.check_addresses().unwrap_err().contains(&format!("port {taken} of uses.db")));
    assert_eq!(ports::load(dir.path(), ports::USED_FILE).await["db"], services.addresses(&spec).unwrap()["db"].port());
}

#[tokio::test]
async fn a_next_version_may_have_only_a_free_port_or_that_of_its_own_task() {
    let pair = Pair::start(Reach::Machine, own_uid()).await;
    let endpoints = serving(pair.port.local_addr().unwrap().port());
    let check = |task, uid| pair.services.check_next_ports(&serving_spec(task), &endpoints, Some(uid));
    assert_eq!(check("db-1", own_uid() + 1), Ok(()));
    assert!(check("db-2", own_uid()).unwrap_err().contains("in use by task db-1"));

    drop(pair.provider);
    assert!(check("db-2", own_uid() + 1).unwrap_err().contains("another user"));
    assert_eq!(check("db-2", own_uid()), Ok(()));
}

#[tokio::test]
async fn a_port_in_use_is_named() {
    let mut pair = Pair::start(Reach::Machine, own_uid()).await;
    let endpoints = serving(pair.port.local_addr().unwrap().port());
    let spec = serving_spec("db-2");
    let mut second = TaskServices::new(&pair.services, spec.task.clone(), "/nonexistent".into());
    assert!(second.check_ports(&spec, own_uid(), &endpoints).unwrap_err().contains("in use by task db-1"));

    pair.provider.begin_run(
        &serving_spec("db-1"),
        (own_uid() + 1, RunCgroup::default()),
        endpoints.clone(),
        mpsc::channel(1).0,
    );
    pair.provider.update_providers(&serving_spec("db-1"), &|_| None);
    assert!(pair.provider.warning().unwrap().contains("another user"));
    assert!(pair.refusal().await.contains("another user"));

    drop(pair.provider);
    assert!(second.check_ports(&spec, own_uid() + 1, &endpoints).unwrap_err().contains("another user"));
    assert_eq!(second.check_ports(&spec, own_uid(), &endpoints), Ok(()));
    assert!(second.warning().unwrap().contains("already in use"));
}

#[tokio::test]
async fn a_task_keeps_its_port_across_a_reboot_until_it_releases_it() {
    let dir = tempfile::tempdir().unwrap();
    let (spec, waiting_spec, endpoints) = (serving_spec("db-2"), serving_spec("db-1"), serving(1));
    let boot = async || {
        let services = services(&Background::default());
        let mut task = TaskServices::new(&services, spec.task.clone(), dir.path().to_owned());
        task.load_served_ports().await;
        task.update_providers(&spec, &|_| Some("it is not running"));
        let mut waiting = TaskServices::new(&services, waiting_spec.task.clone(), "/nonexistent".into());
        (task, waiting.check_ports(&waiting_spec, own_uid(), &endpoints))
    };
    let (mut task, _) = boot().await;
    task.begin_run(&spec, (own_uid(), RunCgroup::default()), endpoints.clone(), mpsc::channel(1).0);
    task.store_served_ports().await;

    let (mut task, waiting) = boot().await;
    assert!(waiting.unwrap_err().contains("in use by task db-2"));
    assert_eq!(task.check_ports(&spec, own_uid(), &endpoints), Ok(()));
    task.release_served_ports();
    task.store_served_ports().await;
    assert_eq!(boot().await.1, Ok(()));
}

#[tokio::test]
async fn a_response_outlasts_the_task_of_its_provider() {
    let pair = Pair::start(Reach::Machine, own_uid()).await;
    let (mut caller, mut provider) = pair.connect().await;
    let (caller_of_daemon, _daemon) = pair.connect().await;
    let worker = provider.peer_addr().unwrap();
    let port = provider.local_addr().unwrap();
    provider.write_all(b"response").await.unwrap();
    drop(provider);
    block_until(|| socket_owner::is_closed_by_server(worker, port));
    drop(pair.provider);
    pair.services.directory.set(ServiceDirectory::default());

    let mut response = String::new();
    caller.read_to_string(&mut response).await.unwrap();
    assert_eq!(response, "response");
    assert_reset(caller_of_daemon).await;
}

#[tokio::test]
async fn a_connection_whose_user_is_unknown_is_reported_as_failed() {
    let mut pair = Pair::start(Reach::Machine, own_uid()).await;
    let client = std::net::TcpStream::connect(pair.address).unwrap();
    let closed = client.local_addr().unwrap();
    rustix::net::sockopt::set_socket_linger(&client, Some(Duration::ZERO)).unwrap();
    drop(client);
    block_until(|| socket_owner::of_client(closed, pair.address) == Ok(None));
    assert!(pair.log.recv().await.unwrap().contains("closed before its user could be checked"));
    assert_eq!((pair.usage().connections, pair.usage().failures), (0, 1));
    assert_eq!(pair.caller.take_discarded(), 0, "it had no data");
}

/// The directory of this process's v2 cgroup.
fn own_cgroup() -> Result<std::path::PathBuf, &'static str> {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let (mounts, cgroups) = (read("/proc/self/mounts"), read("/proc/self/cgroup"));
    let mount = mounts.lines().find(|line| line.contains(" cgroup2 ")).and_then(|line| line.split(' ').nth(1));
    let path = cgroups.lines().find_map(|line| line.strip_prefix("0::/"));
    mount.zip(path).map(|(mount, path)| Path::new(mount).join(path)).ok_or("cgroup v2 is not mounted")
}

/// On every kernel, the closed sockets of root look as those of all users do on older ones.
#[tokio::test]
async fn a_closed_client_of_unknown_user_is_served_if_it_is_from_the_cgroup_of_the_run_and_else_counted() {
    if !longshore_testkit::has_root() {
        return;
    }
    let Some(cgroup) = longshore_testkit::or_skip(own_cgroup()) else { return };
    let mut pair = Pair::start(Reach::Machine, 0).await;
    let (lines, mut log) = mpsc::channel(16);
    let mut send = |dir: &Path, text: &str| {
        let user = (0, RunCgroup::new(dir.to_owned()));
        pair.caller.begin_run(&calling_spec(Reach::Machine), user, RunEndpoints::default(), lines.clone());
        let mut client = std::net::TcpStream::connect(pair.address).unwrap();
        std::io::Write::write_all(&mut client, text.as_bytes()).unwrap();
        let address = client.local_addr().unwrap();
        drop(client);
        block_until(|| socket_owner::of_client(address, pair.address) == Ok(None));
    };
    send(&cgroup.join("cgroup.procs"), "foreign");
    assert!(log.recv().await.unwrap().contains("closed before its user could be checked"));
    send(&cgroup, "sale");

    let mut received = String::new();
    pair.port.accept().await.unwrap().0.read_to_string(&mut received).await.unwrap();
    assert_eq!((received.as_str(), pair.caller.take_discarded()), ("sale", 1));
}

#[tokio::test]
async fn a_client_that_has_closed_and_exited_is_served_and_another_user_is_not() {
    const TASK_UID: u32 = 4711;
    if !longshore_testkit::has_root() {
        return;
    }
    let mut pair = Pair::start(Reach::Machine, TASK_UID).await;
    for (uid, text) in [(TASK_UID + 1, "forged"), (TASK_UID, "sale")] {
        let mut client = std::net::TcpStream::connect(pair.address).unwrap();
        std::os::unix::fs::fchown(&client, Some(uid), None).unwrap();
        std::io::Write::write_all(&mut client, text.as_bytes()).unwrap();
        let address = client.local_addr().unwrap();
        drop(client);
        block_until(|| socket_owner::awaits_only_fin_ack(address, pair.address));
        if socket_owner::of_client(address, pair.address) == Ok(None) {
            let _ = longshore_testkit::or_skip::<()>(Err("this kernel forgets the user of a closed socket"));
            return;
        }
    }
    // The worker is stalled for longer than the kernel delays an acknowledgement.
    std::thread::sleep(Duration::from_millis(300));
    pair.caller.end_run();

    let mut received = String::new();
    pair.port.accept().await.unwrap().0.read_to_string(&mut received).await.unwrap();
    assert_eq!(received, "sale");
    assert!(pair.log.recv().await.unwrap().contains("it is from uid 4712"));
    assert_eq!((pair.usage().connections, pair.usage().failures), (1, 0));
}

/// Waits without letting the worker run, which shares the test's thread.
fn block_until(condition: impl Fn() -> bool) {
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(std::time::Instant::now() < deadline, "timed out");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[tokio::test]
async fn a_connection_is_released_when_one_end_is_gone_and_the_other_hangs() {
    let pair = Pair::start(Reach::Machine, own_uid()).await;
    let (caller, hung_provider) = pair.connect().await;
    let (hung_caller, provider) = pair.connect().await;
    for mut leaving in [caller, provider] {
        leaving.write_all(b"bye").await.unwrap();
        leaving.shutdown().await.unwrap();
        // Simulates the reset that answers a keepalive a minute after a close.
        leaving.set_zero_linger().unwrap();
    }
    eventually("both connections are released", || (pair.usage().open == 0).then_some(())).await;
    for mut hung in [hung_provider, hung_caller] {
        let mut received = String::new();
        hung.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "bye");
    }
}
