//! Tests how a task's specification becomes the plan of a project.

use super::*;
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::process::lifecycle::DesiredState;
use serde_json::{from_value, json};

/// Returns the plan of a task's first run as a project, on the engine at `socket`.
pub(super) fn project_plan(socket: String, spec: &TaskSpec) -> Result<RunPlan, SpawnError> {
    let compose: Compose = from_value(json!({"program": "docker", "args": []})).unwrap();
    let mut plan: RunPlan = from_value(json!({
        "id": "t", "run": 1, "title": "", "launch": LaunchSpec::default(), "limits": spec.settings.limits,
        "cgroup": {"v2": ""}, "pause": "stop", "cleanup": [], "wish": DesiredState::default(),
    }))
    .unwrap();
    Project::add_to_plan(&Engine { socket }, &compose, spec, &mut plan)?;
    Ok(plan)
}

/// Below feature level 12, the cluster sends such tasks.
#[test]
fn project_with_a_lease_is_refused() {
    let mut spec = crate::testing::spec("t", &[]);
    project_plan(String::new(), &spec).unwrap();

    spec.exclusive = true;
    let error = project_plan(String::new(), &spec).unwrap_err();
    assert!(matches!(error, SpawnError::LeasedProject) && error.is_permanent());
}
