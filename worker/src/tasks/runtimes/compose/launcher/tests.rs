//! Tests what a run makes of the containers that it finds.

use super::*;
use crate::tasks::runtimes::compose::tests::project_plan;
use crate::tasks::runtimes::engine::tests::serve;
use serde_json::{Value, json};
use tokio::net::UnixListener;

/// Starts a run on an engine that has one container in this state and sends no event. Returns whether the run counts
/// the container as still up and interrupted, and will therefore finish its stop before `compose up`.
async fn is_found_interrupted(state: Value) -> bool {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("engine.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let mut plan = project_plan(socket.display().to_string(), &crate::testing::spec("t", &[])).unwrap();
    plan.launch.env.push(("LONGSHORE_DATA".to_owned(), dir.path().into()));
    let project = Project { dir: dir.path().to_owned(), ..plan.project.clone().unwrap() };
    let labels = json!({"com.docker.compose.service": "web", "com.docker.compose.oneoff": "False"});
    let respond = |_: &str, path: &str| match path.split('?').next() {
        Some("/events") => (200, json!({})),
        Some("/containers/json") => (200, json!([{"Id": "web-1"}])),
        Some("/containers/web-1/json") => (200, json!({"Id": "web-1", "State": state, "Config": {"Labels": labels}})),
        _ => (404, json!({"message": "not found"})),
    };

    let (_sender, orders) = watch::channel(DesiredProject::default());
    let mut launcher = Launcher::new(&project, &plan, orders, &|_| {});
    tokio::select! {
        events = launcher.connect() => drop(events.unwrap()),
        () = serve(listener, respond) => unreachable!(),
    }
    let replica = &launcher.judge.replicas["web-1"];
    replica.was_interrupted() && replica.container.is_up()
}

#[tokio::test]
async fn a_stop_that_podman_shows_only_in_the_state_is_an_interruption() {
    // Podman has said `running` since 5.6.
    for status in ["running", "stopping"] {
        assert!(is_found_interrupted(json!({"Status": status, "Running": false})).await, "{status}");
    }
}

#[tokio::test]
async fn a_container_that_is_not_being_stopped_is_not_interrupted() {
    assert!(!is_found_interrupted(json!({"Status": "running", "Running": true})).await);
    assert!(!is_found_interrupted(json!({"Status": "paused", "Running": true})).await);
    assert!(!is_found_interrupted(json!({"Status": "exited", "Running": false})).await);
}
