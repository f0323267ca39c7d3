//! Sites that lose their task.

use super::fixture::Fixture;
use super::{id, start};
use longshore_state::placement::VacancyCause;
use longshore_state::{Command, WorkerNode};

fn shops(sites: [&str; 3]) -> Fixture {
    let mut fixture = Fixture::new("keep");
    for (worker, site) in sites.into_iter().enumerate() {
        fixture.label(worker, &format!("kind=shop, site={site}"));
    }
    fixture.run(start("a", "all", "kind=shop"));
    fixture
}

fn causes(fixture: &Fixture) -> Vec<(String, VacancyCause)> {
    fixture.state.vacant_sites(0).into_iter().map(|site| (site.worker.name.clone(), site.cause)).collect()
}

#[test]
fn a_relabelled_site_is_vacant_until_it_has_its_task_again() {
    let mut fixture = shops(["ulm", "kiel", "bonn"]);
    fixture.label(1, "kind=shpo, vat=7");
    fixture.reload();
    assert_eq!(causes(&fixture), [("w1".to_owned(), VacancyCause::Relabelled(vec!["kind=shop".to_owned()]))]);
    fixture.label(1, "kind=shop");
    assert_eq!(causes(&fixture), []);
    fixture.drain(1);
    assert_eq!(causes(&fixture), [("w1".to_owned(), VacancyCause::Drained)]);
}

#[test]
fn a_site_is_vacant_only_once_its_last_task_is_gone() {
    let mut fixture = shops(["ulm", "ulm", "bonn"]);
    fixture.label(0, "kind=spare");
    assert_eq!(causes(&fixture), []);
    fixture.label(1, "kind=spare");
    assert_eq!(causes(&fixture).len(), 1);
    fixture.label(0, "kind=shop");
    assert_eq!(causes(&fixture), []);
}

#[test]
fn a_renamed_worker_leaves_its_site_vacant() {
    let mut fixture = Fixture::new("keep");
    fixture.run(start("a", "all", "name=w0 || name=w1"));
    let renamed =
        WorkerNode { node: id(1), name: "kiel".into(), runtimes: vec!["exec".into()], ..WorkerNode::default() };
    fixture.run(Command::RegisterWorker(renamed));
    assert_eq!(causes(&fixture), [("kiel".to_owned(), VacancyCause::Relabelled(Vec::new()))]);
}

#[test]
fn a_dismissal_or_a_stop_names_the_end() {
    let mut fixture = shops(["ulm", "kiel", "bonn"]);
    fixture.label(0, "kind=closed");
    fixture.label(1, "kind=closed");
    fixture.run(Command::DismissVacancies(vec![(id(0), "a".to_owned())]));
    assert_eq!(causes(&fixture).len(), 1);
    fixture.stop("a");
    fixture.run(start("a", "all", "kind=shop"));
    assert_eq!(causes(&fixture), []);
}
