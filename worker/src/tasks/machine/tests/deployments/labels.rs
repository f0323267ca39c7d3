//! Tests of labels that change under a deployed task.

use super::*;

pub(super) fn with_template(mut deployment: Deployment) -> Deployment {
    deployment.spec.settings.env.insert("PRINTER".to_owned(), "{{ labels.printer }}".to_owned());
    deployment
}

/// The first version at this revision, with the labels that its owner sends.
fn with_labels(revision: u64, labels: &str) -> Deployment {
    let mut deployment = with_template(Deployment { attempt: 1, ..deployment(1, revision) });
    deployment.spec.labels = Some(labels.parse().unwrap());
    deployment
}

fn labels_of_run(site: &Site) -> String {
    site.machine.run().unwrap().spec().labels.as_ref().unwrap().to_string()
}

#[test]
fn only_a_label_that_the_owner_sends_and_a_template_reads_restarts_a_task() {
    let mut site = Site::running(with_labels(1, "printer=1"));
    site.machine.specs.observe_labels("printer=2".parse().unwrap());
    site.deploy(with_labels(5, "printer=1, rack=7"));
    assert_eq!(site.starts, [1]);
    site.deploy(with_labels(6, "printer=2"));
    assert_eq!((&site.starts[..], labels_of_run(&site).as_str()), (&[1, 1][..], "printer=2"));
}

#[test]
fn a_task_starts_with_its_previous_labels_if_the_new_ones_fail() {
    let mut site = Site::running(with_labels(1, "printer=1"));
    site.prepare_error = Some("no label");
    site.deploy(with_labels(5, "rack=7"));
    assert_eq!((site.progress().secrets_change.unwrap().phase, &site.starts[..]), (Phase::PrepareFailed, &[1][..]));
    site.reboot();
    assert_eq!((&site.starts[..], labels_of_run(&site).as_str()), (&[1, 1][..], "printer=1"));
    assert_eq!(site.progress().secrets_change.unwrap().phase, Phase::PrepareFailed);
}

#[test]
fn a_task_follows_its_workers_labels_if_its_owner_sends_none() {
    let mut site = Site::running(with_template(deployment(1, 1)));
    for labels in ["printer=1", "printer=2"] {
        site.machine.specs.observe_labels(labels.parse().unwrap());
        site.settle();
        assert_eq!(labels_of_run(&site), labels);
    }
}

#[test]
fn result_of_a_preparation_with_earlier_labels_is_ignored() {
    let mut machine = Site::running(deployment(1, 1)).machine;
    machine.deploy(with_template(deployment(2, 5)), 20_000);
    tick(&mut machine, 20_000);
    let id = machine.specs.prepare_jobs().next().unwrap().id;
    machine.specs.observe_labels("printer=1".parse().unwrap());
    tick(&mut machine, 20_000);
    machine.specs.finish_preparation(id, Ok(()), 20_000);
    tick(&mut machine, 20_000);
    assert_eq!((stop_deadlines(&machine), machine.specs.prepare_jobs().count()), (None, 1));
}

#[test]
fn labels_that_fail_hold_back_only_the_secret_values_that_they_select() {
    for (fits, version) in [(true, 9), (false, 2)] {
        let deploy = |revision, labels, version| {
            let mut deployment = with_labels(revision, labels);
            deployment.secrets = [("db".to_owned(), version)].into();
            deployment.spec.secrets.clone_from(&deployment.secrets);
            Deployment { secrets_fit_previous_labels: fits, ..deployment }
        };
        let mut site = Site::running(deploy(1, "printer=1", 2));
        site.rejected_labels = Some("rack=7");
        site.deploy(deploy(5, "rack=7", 2));
        site.deploy(deploy(9, "rack=7", 9));
        assert_eq!((site.progress().secrets["db"], labels_of_run(&site).as_str()), (version, "printer=1"));
        assert_eq!(site.progress().secrets_change.unwrap().phase, Phase::PrepareFailed);
    }
}
