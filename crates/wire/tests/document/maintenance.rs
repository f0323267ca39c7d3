//! Checks the documentation of the requests that change settings and reboot.

use super::assert_fields_documented;
use longshore_wire::RequestId;
use longshore_wire::maintenance::{Baseline, Configure, Reboot};

#[test]
fn maintenance_fields_are_documented() {
    let (job, caller) = (RequestId::default(), String::new());
    let configure = Configure { job, caller: caller.clone(), set: Default::default(), unset: Vec::new() };
    assert_fields_documented("### Configure", &configure);
    assert_fields_documented(
        "### Reboot",
        &Reboot { job, caller, options: Default::default(), baseline: Baseline::default() },
    );
}
