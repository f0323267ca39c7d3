//! The two promises, for the last release: its data opens, and its interface is still there.

use crate::harness::fixtures::{run, run_in};

#[test]
fn no_command_flag_or_default_is_removed() {
    run("usage");
}

#[test]
fn the_openapi_document_is_compatible_with_each_release() {
    run("openapi");
}

#[test]
fn data_dirs_of_0_9_open_with_their_secrets_schedules_and_tokens() {
    run_in("test_fixtures_0_9.Fixtures", "data_dirs");
}
