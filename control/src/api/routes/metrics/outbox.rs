//! Metrics of the backlogs that workers have reported, by app and topic.

use crate::metrics::write_family;
use longshore_state::State;
use longshore_wire::outbox::OutboxBacklog;
use prometheus_client::encoding::DescriptorEncoder;
use std::collections::BTreeMap;
use std::fmt;

pub(super) fn write(encoder: &mut DescriptorEncoder<'_>, state: &State, now_ms: u64) -> fmt::Result {
    let mut groups = BTreeMap::<_, Vec<&OutboxBacklog>>::new();
    // An empty outbox has series too, so that a graph returns to zero.
    for app in state.flows().apps().iter() {
        let flows = app.versions.values().flat_map(|version| version.manifest.flows.values());
        groups.extend(flows.flat_map(|flow| &flow.topics).map(|topic| ([&app.name, topic], Vec::new())));
    }
    for (_, backlog) in state.outboxes().iter() {
        groups.entry([&backlog.app, &backlog.topic]).or_default().push(backlog);
    }
    let mut write = |name, help, value: &dyn Fn(&OutboxBacklog) -> u64, combine: fn(u64, u64) -> u64| {
        let series = groups.iter().map(|(labels, backlogs)| {
            let total = backlogs.iter().map(|backlog| value(backlog)).fold(0, combine);
            (labels.map(String::clone), i64::try_from(total).unwrap_or(i64::MAX))
        });
        write_family(encoder, (name, help), ["app", "topic"], series)
    };
    let sum = u64::saturating_add;
    write("longshore_outbox_records", "Undelivered records on workers.", &|backlog| backlog.records, sum)?;
    write("longshore_outbox_bytes", "Bytes of undelivered records on workers.", &|backlog| backlog.bytes, sum)?;
    let help = "Number of workers whose outbox is blocked.";
    write("longshore_outbox_blocked", help, &|backlog| backlog.blocked.is_some().into(), sum)?;
    let age = |backlog: &OutboxBacklog| backlog.oldest_ms.map_or(0, |oldest| now_ms.saturating_sub(oldest) / 1000);
    write("longshore_outbox_oldest_age_seconds", "Age of the oldest undelivered record.", &age, u64::max)
}
