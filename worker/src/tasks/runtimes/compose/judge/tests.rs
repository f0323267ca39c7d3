//! Tests of how containers are judged and healed.

use super::*;
use serde_json::{Value, json};

/// A project whose first `up` has ended. Each container's id is the name of its service.
struct Project {
    judge: Judge,
    model: Value,
    now: u64,
}

impl Project {
    fn start(services: Value, restart: RestartPolicy) -> Self {
        let model = Model::parse(json!({"services": services})).unwrap();
        let mut judge = Judge::new(Options { restart, ..Options::default() });
        judge.rules = model.services.keys().map(|name| (name.clone(), Rules::of(&model, name))).collect();
        judge.inherit();
        judge.finish_up(Ok(()), 0);
        let mut project = Self { judge, model: services, now: 0 };
        for name in model.services.keys() {
            project.describe(name, 0, json!({"Status": "running"}));
        }
        project
    }

    fn ready(services: Value) -> Self {
        let mut project = Self::start(services, RestartPolicy::OnFailure);
        project.wait(1000);
        project
    }

    fn describe(&mut self, name: &str, restarts: u32, mut state: Value) {
        state["StartedAt"] = restarts.to_string().into();
        let container = json!({
            "Id": name,
            "State": state,
            "RestartCount": restarts,
            "Config": {"Labels": {"com.docker.compose.service": name}},
            "HostConfig": {"RestartPolicy": {"Name": self.model[name]["restart"].as_str().unwrap_or("")}},
        });
        self.judge.observe(serde_json::from_value(container).unwrap(), 0, self.now);
    }

    fn set(&mut self, name: &str, state: Value) {
        self.describe(name, 0, state);
        self.wait(2000);
    }

    /// Lets a container exit, and Docker restart it.
    fn crash(&mut self, name: &str, count: u32, code: i32) {
        self.judge.replicas.get_mut(name).unwrap().record_exit(code);
        self.describe(name, count, json!({"Status": "running"}));
        self.wait(100);
    }

    fn wait(&mut self, duration_ms: u64) {
        for _ in 0..duration_ms / 100 {
            self.now += 100;
            self.judge.advance(true, self.now);
        }
    }

    fn condition(&self, name: &str) -> (ServiceState, u32) {
        let condition = &self.judge.services[name].condition;
        (condition.state, condition.failures)
    }

    fn healed(&self) -> Vec<String> {
        self.judge.due_repairs(self.now).into_iter().map(|(name, _)| name).collect()
    }
}

#[test]
fn container_from_before_a_boot_waits_for_up_whatever_its_exit_code() {
    let mut project = Project::ready(json!({"mailer": {}}));
    project.describe("mailer", 0, exited(0));
    project.judge.inherited = None;
    project.judge.inherit();
    project.wait(2000);
    assert_eq!(
        (project.condition("mailer").0, project.judge.waiting_services()),
        (ServiceState::Waiting, vec!["mailer".into()])
    );
    project.describe("mailer", 1, exited(0));
    project.wait(2000);
    assert!(project.judge.waiting_services().is_empty());
}

#[test]
fn container_that_was_paused_is_ready_until_its_checks_have_failed() {
    let mut project = Project::ready(json!({"db": {"healthcheck": {}}}));
    project.set("db", checked("healthy"));
    project.set("db", json!({"Status": "running", "Health": {"Status": "unhealthy", "FailingStreak": 2}}));
    assert_eq!((project.condition("db").0, project.judge.unchecked_since_pause().len()), (ServiceState::Ready, 1));
    project.set("db", checked("unhealthy"));
    assert_eq!((project.healed(), project.judge.unchecked_since_pause().len()), (vec!["db".into()], 0));
}

fn exited(code: i32) -> Value {
    json!({"Status": "exited", "ExitCode": code})
}

fn checked(status: &str) -> Value {
    let streak = if status == "unhealthy" { 3 } else { 0 };
    json!({"Status": "running", "Health": {"Status": status, "FailingStreak": streak, "Log": [{"Output": "a\nrefused\n"}]}})
}

#[test]
fn a_crash_loop_is_dockers_to_restart_and_concerns_no_other_service() {
    let mut project = Project::ready(json!({"db": {}, "printer": {"restart": "always"}}));
    for (count, state) in [(1, ServiceState::Failing), (2, ServiceState::Failing), (3, ServiceState::Failed)] {
        project.crash("printer", count, 1);
        assert_eq!((project.condition("printer"), project.healed()), ((state, count), Vec::new()));
    }
    assert_eq!(project.condition("db"), (ServiceState::Ready, 0));
    project.wait(STABLE_RUN_MS);
    assert_eq!(project.condition("printer"), (ServiceState::Ready, 3));
}

#[test]
fn crashes_count_only_once_the_other_services_have_had_time_to_start() {
    let mut project = Project::start(json!({"db": {}, "web": {"restart": "always"}}), RestartPolicy::OnFailure);
    project.describe("db", 0, checked("starting"));
    for count in 1..=9 {
        project.crash("web", count, 1);
        project.wait(5000);
    }
    assert_eq!(project.condition("web"), (ServiceState::Starting, 0));
    project.set("db", checked("healthy"));
    project.wait(RECOVERY_MS);
    assert_eq!(project.condition("web"), (ServiceState::Ready, 0));

    let mut project = Project::start(json!({"web": {"restart": "always"}}), RestartPolicy::OnFailure);
    for count in 1..=5 {
        project.crash("web", count, 1);
        project.wait(5000);
    }
    assert_eq!(project.condition("web"), (ServiceState::Failed, 5));
}

#[test]
fn only_a_container_that_has_been_healthy_is_restarted_for_its_health() {
    let mut project = Project::start(json!({"db": {}}), RestartPolicy::OnFailure);
    project.set("db", checked("unhealthy"));
    assert_eq!((project.condition("db"), project.healed()), ((ServiceState::Failing, 1), Vec::new()));
    project.set("db", checked("healthy"));
    // Docker says this from a pause until the next check.
    project.set("db", json!({"Status": "running", "Health": {"Status": "unhealthy"}}));
    assert_eq!(project.condition("db"), (ServiceState::Ready, 1));
    project.set("db", checked("unhealthy"));
    project.wait(1000);
    assert_eq!(project.healed(), ["db"]);
    assert_eq!(project.judge.services["db"].condition.fault.as_ref().unwrap().1, "service 'db' is unhealthy: refused");
}

#[test]
fn the_flows_policy_decides_on_a_crash_without_a_policy() {
    for (restart, state, healed) in
        [(RestartPolicy::OnFailure, ServiceState::Failing, 1), (RestartPolicy::Never, ServiceState::Failed, 0)]
    {
        let mut project = Project::start(json!({"a": {}, "b": {"restart": "on-failure"}}), restart);
        project.set("a", exited(3));
        project.set("b", exited(3));
        assert_eq!((project.condition("a"), project.healed().len()), ((state, 1), healed));
        assert_eq!(project.condition("b"), (ServiceState::Failed, 1), "Docker has used up its attempts");
    }
}

#[test]
fn a_job_may_complete_and_be_pruned_but_a_server_may_do_neither() {
    let waits = json!({"expose": ["80"], "depends_on": {"job": {"condition": "service_completed_successfully"}}});
    let mut project = Project::ready(json!({"job": {}, "once": {}, "web": waits}));
    project.set("job", checked("unhealthy"));
    assert_eq!(project.condition("job"), (ServiceState::Starting, 0), "an awaited job has no health");
    for name in ["job", "once", "web"] {
        project.set(name, exited(0));
    }
    assert_eq!(project.healed(), ["web"]);
    ["job", "once", "web"].iter().for_each(|name| project.judge.forget(name));
    project.wait(3000);
    assert_eq!(project.judge.due_repairs(project.now), [("web".to_owned(), Repair::Create)]);
    assert_eq!([project.condition("job"), project.condition("once")], [(ServiceState::Completed, 0); 2]);
}

#[test]
fn a_stopped_container_stays_stopped_unless_its_engine_has_stopped_it() {
    let mut project = Project::ready(json!({"a": {}, "b": {}}));
    project.judge.replicas.get_mut("a").unwrap().record_stop();
    project.judge.replicas.get_mut("b").unwrap().record_interruption();
    project.set("a", exited(0));
    project.set("b", exited(0));
    assert_eq!((project.condition("a"), project.healed()), ((ServiceState::Stopped, 0), vec!["b".to_owned()]));
    project.wait(60_000);
    assert_eq!(project.condition("a"), (ServiceState::LeftStopped, 0));
}

#[test]
fn an_exit_with_code_0_is_a_crash_unless_the_service_has_done_its_work() {
    let is_crash = |service: Value, uptime_seconds: u64| {
        let mut project = Project::ready(json!({"a": service}));
        project.wait(uptime_seconds * 1000);
        project.crash("a", 1, 0);
        project.condition("a").1 > 0
    };
    assert_eq!([1, 12, 60].map(|uptime| is_crash(json!({"restart": "always"}), uptime)), [true, false, false]);
    let server = json!({"restart": "always", "expose": ["80"]});
    assert_eq!([1, 12, 60].map(|uptime| is_crash(server.clone(), uptime)), [true, true, false]);
}

#[test]
fn a_health_check_that_never_runs_is_a_failure() {
    let mut project = Project::start(json!({"a": {}}), RestartPolicy::OnFailure);
    project.set("a", json!({"Status": "running", "Health": {"Status": "starting"}}));
    assert_eq!(project.condition("a"), (ServiceState::Starting, 0));
    project.wait(90_000);
    assert_eq!((project.condition("a"), project.healed()), ((ServiceState::Failing, 1), Vec::new()));
}

#[test]
fn a_project_that_gets_no_container_cannot_start_and_has_not_crashed() {
    let mut judge = Judge::new(Options::default());
    let error = UpError { message: "bad subnet".to_owned(), is_up_to_date: false, obstacles: BTreeMap::new() };
    judge.finish_up(Err(error), 0);
    assert_eq!(judge.report(&[], 0).up.fault, Some((Cause::Unprepared, "bad subnet".to_owned())));
    assert!(judge.next_steps(0, 0).is_empty());
    assert!(matches!(judge.next_steps(0, backoff_ms(0))[..], [Step::Load]));
}

#[test]
fn a_service_whose_policy_is_used_up_runs_again_neither_for_a_repair_nor_for_up() {
    let waits = json!({"depends_on": {"migrate": {"condition": "service_completed_successfully"}}});
    let services = json!({
        "db": {}, "migrate": {"restart": "no"}, "seed": {"restart": "no"}, "sync": {"restart": "on-failure"}, "web": waits,
        "proxy": {"depends_on": {"web": {"condition": "service_started"}}},
        "report": {"depends_on": {"seed": {"condition": "service_started"}}},
    });
    let mut project = Project::ready(services);
    for name in ["migrate", "seed", "sync"] {
        project.set(name, exited(1));
        assert_eq!(project.condition(name), (ServiceState::Failed, 1));
    }
    assert!(project.healed().is_empty());

    ["migrate", "seed", "sync", "web"].iter().for_each(|name| project.judge.forget(name));
    project.wait(5000);
    assert_eq!((project.condition("migrate").0, project.healed()), (ServiceState::Failed, Vec::new()));
    let Scope::Only(started) = project.judge.restrict(Scope::All) else { panic!("`up` would start every service") };
    assert_eq!(started, ["db", "report"]);
}

#[test]
fn a_service_that_exits_with_0_after_a_minute_is_down_unless_it_declares_itself_a_job() {
    let mut project = Project::ready(json!({"db": {}, "import": {"restart": "no"}, "till": {}}));
    project.wait(STABLE_RUN_MS);
    project.set("import", exited(0));
    project.set("till", exited(0));
    let states = |project: &Project| ["import", "till"].map(|name| project.condition(name).0);
    assert_eq!(states(&project), [ServiceState::Completed, ServiceState::LeftStopped]);

    project.judge.forget("till");
    project.wait(5000);
    assert_eq!((states(&project)[1], project.healed()), (ServiceState::LeftStopped, Vec::new()));
    project.set("db", exited(0));
    assert!(project.judge.has_completed());
}
