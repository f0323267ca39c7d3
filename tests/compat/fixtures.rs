//! Tests the current binary against the data and output of earlier releases.

use crate::harness::fixtures::{run, run_in};
use crate::harness::process::BINARY;
use longshore_testkit::{has_executables, has_root, skip};
use std::path::Path;
use std::process::Command;

#[test]
fn old_control_and_worker_data_dirs_open_with_all_their_data() {
    run("data_dirs");
}

#[test]
fn an_old_snapshot_restores() {
    run("snapshots");
}

#[test]
fn old_configuration_files_keep_their_meaning() {
    run("configuration");
}

#[test]
fn old_archives_deploy_and_their_sources_pack_to_the_same_bytes() {
    run("archives");
}

#[test]
fn no_route_json_field_or_exit_code_is_removed() {
    if !has_executables(&["openssl"]) {
        return;
    }
    run("shapes");
}

/// Tests the compatibility checks themselves: they must accept additions, and reject removals and changes.
#[test]
fn the_comparisons_allow_only_additions() {
    run("comparison");
    run("openapi_comparison");
}

#[test]
fn an_old_troy_archive_runs() {
    if !Path::new(BINARY).with_file_name("longshore-flow").exists() {
        return skip("longshore-flow is not built; run `cargo test --workspace`");
    }
    run("troy");
}

#[test]
fn data_dirs_of_0_2_open_with_their_topics_events_webhooks_and_pins() {
    run_in("test_fixtures_0_2.Fixtures", "data_dirs");
}

#[test]
fn a_snapshot_of_0_2_restores() {
    run_in("test_fixtures_0_2.Fixtures", "snapshot");
}

#[test]
fn data_dirs_of_0_3_and_0_4_open_with_their_secrets_schedules_and_tokens() {
    // Sequential, because both serve the API at the same stored address.
    run_in("test_fixtures_0_3.Fixtures", "data_dirs");
    run_in("test_fixtures_0_3.Fixtures042", "data_dirs");
}

#[test]
fn snapshots_of_0_3_and_0_4_restore() {
    run_in("test_fixtures_0_3.Fixtures", "snapshot");
    run_in("test_fixtures_0_3.Fixtures042", "snapshot");
}

#[test]
fn data_dirs_of_0_5_open_with_their_secrets_schedules_and_tokens() {
    run_in("test_fixtures_0_5.Fixtures", "data_dirs");
}

#[test]
fn a_site_of_0_5_continues_its_services_rollouts_queue_and_outbox() {
    run_in("test_fixtures_0_5.Fixtures", "site");
}

#[test]
fn a_snapshot_of_0_5_restores() {
    run_in("test_fixtures_0_5.Fixtures", "snapshot");
    run_in("test_fixtures_0_5.Fixtures", "site_snapshot");
}

#[test]
fn data_dirs_of_0_6_open_with_their_secrets_schedules_and_tokens() {
    run_in("test_fixtures_0_6.Fixtures", "data_dirs");
}

#[test]
fn a_site_of_0_6_continues_its_services_rollouts_queue_and_outbox() {
    run_in("test_fixtures_0_6.Fixtures", "site");
}

#[test]
fn a_snapshot_of_0_6_restores() {
    run_in("test_fixtures_0_6.Fixtures", "snapshot");
    run_in("test_fixtures_0_6.Fixtures", "site_snapshot");
}

#[test]
fn data_dirs_of_0_6_open_with_their_identities_held_machines_and_narrow_rights() {
    run_in("test_fixtures_0_6.Fixtures", "strict");
}

#[test]
fn data_dirs_of_0_7_open_with_their_secrets_schedules_and_tokens() {
    run_in("test_fixtures_0_7.Fixtures", "data_dirs");
}

#[test]
fn a_site_of_0_7_continues_its_services_rollouts_queue_and_outbox() {
    run_in("test_fixtures_0_7.Fixtures", "site");
}

#[test]
fn a_snapshot_of_0_7_restores() {
    run_in("test_fixtures_0_7.Fixtures", "snapshot");
    run_in("test_fixtures_0_7.Fixtures", "site_snapshot");
}

#[test]
fn data_dirs_of_0_7_open_with_their_identities_held_machines_and_narrow_rights() {
    run_in("test_fixtures_0_7.Fixtures", "strict");
}

#[test]
fn data_dirs_of_0_7_open_with_their_freezes_settings_reboots_and_logins() {
    if !has_executables(&["openssl"]) {
        return;
    }
    run_in("test_fixtures_0_7.Fixtures", "maintenance");
}

#[test]
fn data_dirs_of_0_8_open_with_their_secrets_schedules_and_tokens() {
    run_in("test_fixtures_0_8.Fixtures", "data_dirs");
}

#[test]
fn a_site_of_0_8_continues_its_services_rollouts_queue_and_outbox() {
    run_in("test_fixtures_0_8.Fixtures", "site");
}

#[test]
fn a_snapshot_of_0_8_restores() {
    run_in("test_fixtures_0_8.Fixtures", "snapshot");
    run_in("test_fixtures_0_8.Fixtures", "site_snapshot");
}

#[test]
fn data_dirs_of_0_8_open_with_their_identities_held_machines_and_narrow_rights() {
    run_in("test_fixtures_0_8.Fixtures", "strict");
}

#[test]
fn data_dirs_of_0_8_open_with_their_freezes_settings_reboots_and_logins() {
    if !has_executables(&["openssl"]) {
        return;
    }
    run_in("test_fixtures_0_8.Fixtures", "maintenance");
}

#[test]
fn data_dirs_of_0_8_open_with_their_problems_stopped_instances_and_revocations() {
    if !has_executables(&["openssl"]) {
        return;
    }
    run_in("test_fixtures_0_8.Fixtures", "problems");
}

#[test]
fn a_site_of_0_9_continues_its_services_rollouts_queue_and_outbox() {
    run_in("test_fixtures_0_9.Fixtures", "site");
}

#[test]
fn a_snapshot_of_0_9_restores() {
    run_in("test_fixtures_0_9.Fixtures", "snapshot");
    run_in("test_fixtures_0_9.Fixtures", "site_snapshot");
}

#[test]
fn data_dirs_of_0_9_open_with_their_identities_held_machines_and_narrow_rights() {
    run_in("test_fixtures_0_9.Fixtures", "strict");
}

#[test]
fn data_dirs_of_0_9_open_with_their_freezes_settings_reboots_and_logins() {
    if !has_executables(&["openssl"]) {
        return;
    }
    run_in("test_fixtures_0_9.Fixtures", "maintenance");
}

#[test]
fn data_dirs_of_0_9_open_with_their_problems_stopped_instances_and_revocations() {
    if !has_executables(&["openssl"]) {
        return;
    }
    run_in("test_fixtures_0_9.Fixtures", "problems");
}

#[test]
fn data_dirs_of_0_9_open_with_their_held_labels_lost_tasks_and_heartbeat() {
    run_in("test_fixtures_0_9.Fixtures", "labels");
}

#[test]
fn a_restored_cluster_of_0_9_keeps_the_tasks_that_differ_from_its_snapshot() {
    run_in("test_fixtures_0_9.Fixtures", "restored");
}

#[test]
fn an_old_archive_runs_with_its_site_directory() {
    if !has_root() || !has_executables(&["docker", "dockerd", "busybox", "iptables"]) || !has_compose() {
        return;
    }
    run_in("test_fixtures_0_9.Fixtures", "site_dirs");
}

#[test]
fn an_old_archive_runs_with_its_packed_image_and_permissions() {
    if !has_root() || !has_executables(&["docker", "dockerd", "busybox", "iptables"]) || !has_compose() {
        return;
    }
    run_in("test_fixtures_0_8.Fixtures", "images");
}

#[test]
fn data_dirs_that_all_releases_have_used_in_turn_open_with_all_their_data() {
    run_in("test_fixtures_0_9.Fixtures", "lifetime");
}

#[test]
fn an_old_compose_archive_deploys_and_its_source_packs_to_the_same_bytes() {
    if !has_compose() {
        return;
    }
    run("compose");
}

/// Whether Docker Compose is installed. If not, the test counts as skipped.
fn has_compose() -> bool {
    let succeeds =
        |program, args: &[&str]| Command::new(program).args(args).output().is_ok_and(|it| it.status.success());
    let is_installed = succeeds("docker", &["compose", "version"]) || succeeds("docker-compose", &["version"]);
    if !is_installed {
        skip("Docker Compose is not installed");
    }
    is_installed
}
