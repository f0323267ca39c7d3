//! Words what happens to an instance's tasks and their data when a worker is lost.

use crate::output::{self, format_names};
use longshore_api::apps::DataPolicy;
use longshore_api::instances::{Failover, Instance, WhenLost};

/// Whether an instance has data that a failover could leave behind.
pub(crate) fn concerns_data(instance: &Instance) -> bool {
    instance.on != "all" && !instance.is_partitioned() && instance.data != Some(DataPolicy::Scratch)
}

/// Returns `when_lost` as an operator would state it.
pub(crate) fn stated(instance: &Instance) -> WhenLost {
    let is_auto = instance.when_lost == WhenLost::Replace && instance.failover == Some(Failover::WithoutData);
    if is_auto { WhenLost::Auto } else { instance.when_lost }
}

/// Says what becomes of an instance's data when a worker is lost, if it may have any.
pub(crate) fn print(instance: &Instance) {
    if concerns_data(instance) {
        output::message(&output::sanitize(&format!("{}: when_lost: {}", instance.instance, describe(instance))));
    }
}

/// Describes `when_lost` and what it means now, such as `auto (pinned to its data on w1)`.
pub(crate) fn describe(instance: &Instance) -> String {
    let stated = stated(instance);
    let meaning = match stated {
        _ if !instance.pinned_to.is_empty() => format!("pinned to its data on {}", format_names(&instance.pinned_to)),
        WhenLost::Auto if concerns_data(instance) => "fails over while it has no data".to_owned(),
        WhenLost::Auto => "fails over".to_owned(),
        WhenLost::Replace if concerns_data(instance) => "fails over without its data".to_owned(),
        _ => return stated.to_string(),
    };
    format!("{stated} ({meaning})")
}
