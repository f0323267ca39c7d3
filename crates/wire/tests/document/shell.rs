//! Checks the documentation of the messages of `shell`.

use super::assert_fields_documented;
use longshore_wire::shell::ShellRequest;

#[test]
fn shell_fields_are_documented() {
    assert_fields_documented("### Shell", &ShellRequest::default());
}
