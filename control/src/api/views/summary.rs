//! Builds list summaries: counts items by a grouping value, and within each value by state.

use super::apps::version_source;
use longshore_api::{RunningVersion, Summary};
use longshore_http::Problem;
use longshore_state::State;
use longshore_wire::NodeId;
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Display;

/// Counts how often each of a few distinct values occurs. Each is formatted only once, at the end.
pub(crate) struct Tally<T>(Vec<(T, u64)>);

impl<T> Default for Tally<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: PartialEq + Display> Tally<T> {
    pub(crate) fn add(&mut self, value: T, amount: u64) {
        match self.0.iter_mut().find(|(known, _)| *known == value) {
            Some((_, count)) => *count += amount,
            None => self.0.push((value, amount)),
        }
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.iter().map(|(_, count)| count).sum()
    }

    pub(crate) fn into_map(self) -> BTreeMap<String, u64> {
        self.0.into_iter().map(|(value, count)| (value.to_string(), count)).collect()
    }
}

/// Counts items, each given as its grouping value and, if the client asks for states, its state.
pub(crate) fn count<'a, S: PartialEq + Display>(items: impl Iterator<Item = (Cow<'a, str>, Option<S>)>) -> Summary {
    let mut groups = HashMap::<_, (u64, Tally<S>)>::new();
    for (value, state) in items {
        let (count, states) = groups.entry(value).or_default();
        *count += 1;
        if let Some(state) = state {
            states.add(state, 1);
        }
    }
    let mut summary = Summary::default();
    for (value, (count, states)) in groups {
        summary.total += count;
        if states.total() > 0 {
            summary.states.insert(value.to_string(), states.into_map());
        }
        summary.counts.insert(value.into_owned(), count);
    }
    summary
}

/// Applies the query parameter `limit`. It keeps the values with the most unhealthy items, and then those with the most
/// items. `unhealthy` yields the value of each such item.
pub(crate) fn limit<'a>(
    mut summary: Summary,
    limit: Option<u32>,
    unhealthy: impl Iterator<Item = Cow<'a, str>>,
) -> Result<Summary, Problem> {
    let limit = match limit {
        Some(0) => return Err(Problem::invalid("limit: must be at least 1")),
        Some(limit) => limit as usize,
        None => return Ok(summary),
    };
    let mut unhealthy_counts = HashMap::<_, u64>::new();
    unhealthy.for_each(|value| *unhealthy_counts.entry(value).or_default() += 1);
    let mut values: Vec<_> = std::mem::take(&mut summary.counts).into_iter().collect();
    values.sort_by_cached_key(|(value, count)| Reverse((unhealthy_counts.get(value.as_str()).copied(), *count)));
    summary.omitted = values.len().saturating_sub(limit) as u64;
    summary.counts = values.into_iter().take(limit).collect();
    summary.states.retain(|value, _| summary.counts.contains_key(value));
    summary.problems.retain(|value, _| summary.counts.contains_key(value));
    summary.affected.retain(|value, _| summary.counts.contains_key(value));
    summary.blocked.retain(|value, _| summary.counts.contains_key(value));
    Ok(summary)
}

/// Adds the app versions that run on the workers of each value that the summary has kept.
pub(crate) fn add_versions<'a>(
    summary: &mut Summary,
    state: &State,
    workers: impl Iterator<Item = (Cow<'a, str>, NodeId)>,
) {
    let flows = state.flows();
    let mut running = BTreeSet::new();
    for (value, worker) in workers.filter(|(value, _)| summary.counts.contains_key(&**value)) {
        let tasks = flows.tasks().desired_on(worker).filter(|task| task.last_status().is_some() && !task.is_hand_run());
        running.extend(tasks.map(|task| (value.clone(), &task.app, task.running_version())));
    }
    for (value, app, version) in running {
        let source = flows.apps().version_details(app, version).and_then(version_source);
        let versions = summary.versions.entry(value.into_owned()).or_default();
        versions.push(RunningVersion { app: app.clone(), version, source });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn limit_keeps_unhealthy_values_first_then_the_largest() {
        let items = [("a", "ready"), ("b", "ready"), ("b", "stopped"), ("z", "not_connected")];
        let summary = limit(
            count(items.into_iter().map(|(value, state)| (value.into(), Some(state)))),
            Some(2),
            [Cow::from("z")].into_iter(),
        );
        let states = json!({"b": {"ready": 1, "stopped": 1}, "z": {"not_connected": 1}});
        let expected = json!({"total": 4, "counts": {"b": 2, "z": 1}, "states": states, "omitted": 1});
        assert_eq!(json!(summary.unwrap()), expected);
    }
}
