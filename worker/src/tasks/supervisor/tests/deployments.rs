//! Tests of deployments with real processes.

use super::*;
use longshore_wire::deployment::{Change, Deployment, Phase, Trial, WaveWait};
use std::collections::BTreeMap;

const SCRIPT: &str = r#"echo "$1 with $DB"; [ "$1" = crashing ] || exec sleep 100"#;

impl Fixture {
    /// Returns a specification whose process prints `name`, and the value of the secret `db`.
    fn named_spec(&self, name: &str) -> TaskSpec {
        with_settings(&self.spec, |settings| {
            settings.entry.push(name.into());
            settings.ready = Ready::After(100);
            settings.restart = RestartPolicy::Always;
            settings.env.insert("DB".into(), "{{ secrets.db }}".into());
        })
    }

    /// Deploys a specification on trial, with the value `password-N` for version N of the secret `db`.
    async fn deploy(&self, spec: &TaskSpec, revision: u64, secret_version: u64) {
        let secrets: BTreeMap<_, _> = [("db".to_owned(), secret_version)].into();
        let spec = TaskSpec { revision, secrets: secrets.clone(), ..spec.clone() };
        let trial = Some(Trial { deadline_ms: 60_000, only_adoption: false });
        let deployment = Deployment {
            fallbacks: Vec::new(),
            secrets_fit_previous_labels: false,
            spec,
            attempt: 1,
            restart_revision: 0,
            keeps_containers: false,
            holds_adoption: false,
            secrets,
            wave_wait: WaveWait::Never,
            window: None,
            trial,
            min_ready_ms: None,
        };
        let value = format!("password-{secret_version}");
        let values = vec![SecretValue { name: "db".into(), version: secret_version, value }];
        self.supervisor.submit(Epoch(1), WorkerCommand::Deploy(Box::new(deployment)), values).await.unwrap();
    }

    async fn wait_for_phase(&self, phase: Phase) -> Change {
        let change = || self.status()?.deployment?.change.filter(|change| change.phase == phase);
        eventually(&format!("{phase:?}"), change).await
    }
}

#[tokio::test]
async fn working_version_survives_bad_ones_and_gets_the_newest_secret() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(dir.path(), SCRIPT).await;
    fixture.deploy(&fixture.named_spec("good"), 1, 1).await;
    fixture.wait_for_state(TaskState::Running).await;

    let mut unrenderable = fixture.named_spec("unrenderable");
    unrenderable.settings.env.insert("SITE".into(), "{{ labels.site }}".into());
    fixture.deploy(&unrenderable, 2, 1).await;
    let reason = fixture.wait_for_phase(Phase::PrepareFailed).await.reason.unwrap().to_string();
    assert!(reason.contains("site"), "{reason}");
    fixture.crash().await;

    let fixture = Fixture::start(dir.path(), SCRIPT).await;
    fixture.wait_for_phase(Phase::PrepareFailed).await;
    assert_eq!(fixture.output().matches("good with").count(), 1);
    fixture.deploy(&unrenderable, 3, 2).await;
    fixture.wait_for_output("good with password-2").await;
    let stored = fs::read_to_string(fixture.data_dir.task_dir(&fixture.spec.task).join("secrets.json")).unwrap();
    assert!(!stored.contains("password-1"));

    fixture.deploy(&fixture.named_spec("crashing"), 4, 2).await;
    fixture.wait_for_phase(Phase::RolledBack).await;
    assert_eq!(fixture.wait_for_state(TaskState::Running).await.revision, 4);
    assert_eq!(fixture.output().matches("crashing with").count(), 1);
    fixture.stop_task().await;
}
