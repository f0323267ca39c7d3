//! Tests of how the supervisor runs tasks that use services.

use super::*;
use longshore_wire::service::{Reach, ServiceDirectory, Upstream};
use std::net::{TcpListener, TcpStream};

/// Connects to its upstream ten times a second.
const CALLING_SCRIPT: &str = r#"echo "address=$LONGSHORE_SERVICE_MY_DB"
    while :; do bash -c 'read </dev/tcp/${LONGSHORE_SERVICE_MY_DB/://}' 2>/dev/null; sleep 0.1; done"#;

fn calling_spec(fixture: &Fixture, reach: Reach) -> TaskSpec {
    let upstream = Upstream { service: "shop/sql".into(), reach, instance: None };
    with_settings(&fixture.spec, |settings| settings.uses = [("my-db".into(), upstream)].into())
}

#[tokio::test]
async fn a_task_keeps_its_address_and_its_failure_log_across_a_restart_of_the_worker() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path(), CALLING_SCRIPT).await;
    fixture.start_task(&calling_spec(&fixture, Reach::Machine)).await.unwrap();
    fixture.wait_for_output("uses.my-db: cannot connect to 'shop/sql' (no provider)").await;
    let addresses = fixture.supervisor.context.services.addresses(&calling_spec(&fixture, Reach::Machine));
    let address = addresses.unwrap()["my-db"];
    fixture.crash().await;

    eventually("connections are refused", || TcpStream::connect(address).err()).await;
    assert_eq!(TcpListener::bind(address).unwrap_err().kind(), std::io::ErrorKind::AddrInUse);

    let fixture = Fixture::start(dir.path(), CALLING_SCRIPT).await;
    let rights = [("shop/sql".into(), ["shop".into()].into())].into();
    fixture.supervisor.context.services.directory.set(ServiceDirectory { rights, ..ServiceDirectory::default() });
    let output = fixture.wait_for_output("(permission denied)").await;
    assert_eq!(output.matches("address=127.0.0.1:").count(), 1, "{output}");
    fixture.stop_task().await;
}

#[tokio::test]
async fn a_task_that_needs_a_site_is_pending_until_the_worker_has_one() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path(), "exec sleep 100").await;
    fixture.start_task(&calling_spec(&fixture, Reach::Site)).await.unwrap();
    let message = eventually("a reason", || fixture.status()?.message).await.to_string();
    assert!(message.contains("this worker has no site"), "{message}");
    assert_eq!(fixture.status().unwrap().state, TaskState::Pending);

    let directory = ServiceDirectory { site: Some("berlin".into()), ..ServiceDirectory::default() };
    fixture.supervisor.context.services.directory.set(directory);
    assert_eq!(fixture.wait_for_state(TaskState::Running).await.message, None);
    fixture.stop_task().await;
}
