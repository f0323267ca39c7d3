//! Checks the documentation of the parts of a task's status.

use super::{assert_fields_documented, first_column};
use longshore_wire::deployment::{Change, DeploymentStatus, Download, Phase};

#[test]
fn deployment_status_fields_are_documented() {
    let reason = Some(String::new().into());
    let change = Change {
        phase: Phase::Due,
        download: Some(Download::default()),
        pull_progress: 1,
        opens_ms: Some(1),
        has_missed_windows: true,
        reason,
        exit_code: Some(1),
    };
    assert_fields_documented("### Change", &change);
    let status = DeploymentStatus {
        version: 1,
        last_good_version: Some(1),
        started_revision: 1,
        secrets: [("db".to_owned(), 1)].into(),
        labels: Some(Default::default()),
        secrets_change: Some(change.clone()),
        verdict: Some(longshore_wire::verdict::Verdict::Healthy),
        impairment: Some(String::new().into()),
        start_obstacle: Some(String::new().into()),
        downloaded_bytes: Some(1),
        unlisted_secrets: [("api".to_owned(), 1)].into(),
        down_services: vec!["web".to_owned()],
        service_failure: Some(longshore_wire::deployment::ServiceFailure {
            service: String::new(),
            exit_code: None,
            restarts: 1,
        }),
        has_exited_unexpectedly: true,
        lacks_time_zone: true,
        waiting: Some(longshore_wire::deployment::Waiting::Lease),
        data: Some(Default::default()),
        adoption: Some(longshore_wire::adoption::AdoptionStage::HandRun),
        refusal: Some(String::new()),
        data_note: Some(longshore_wire::data::DataNote {
            text: String::new(),
            is_loss: true,
            is_of_adoption: true,
            has_leftovers: true,
        }),
        is_failing: true,
        change: Some(change),
    };
    assert_fields_documented("### DeploymentStatus", &status);
    for phase in first_column("### Change", "phase") {
        assert!(serde_json::from_value::<Phase>(phase.as_str().into()).is_ok(), "{phase}");
    }
}

#[test]
fn delivery_status_fields_are_documented() {
    let fields = serde_json::json!({
        "blocked": {"cause": "", "since_ms": 1}, "backlog": {"lag": 1}, "losses": {"dropped": 1, "invalid": 0}, "drop_cause": ""
    });
    let status: longshore_wire::delivery::DeliveryStatus = serde_json::from_value(fields).unwrap();
    assert_fields_documented("### DeliveryStatus", &status);
}
