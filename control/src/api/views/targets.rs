//! Parses the parameters common to requests to workers: the target workers, the batch size and the timeout.

use super::read::parse_field;
use longshore_api::requests::{self, Timeout};
use longshore_http::Problem;
use longshore_state::{Batch, Node, State};
use longshore_wire::{NodeId, TaskId};
use std::collections::HashSet;
use std::time::Duration;

/// The timeout per worker if the client sets none.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Parses the timeout per worker, and caps it at [`MAX_TIMEOUT`].
pub(crate) fn parse_timeout(requested: Option<Timeout>) -> Result<Duration, Problem> {
    let duration = match requested {
        None => DEFAULT_TIMEOUT,
        Some(Timeout::Millis(millis)) => Duration::from_millis(millis),
        Some(Timeout::Text(text)) => parse_uncapped_timeout(&text)?,
    };
    Ok(duration.min(MAX_TIMEOUT))
}

pub(crate) fn parse_uncapped_timeout(text: &str) -> Result<Duration, Problem> {
    longshore_input::parse_duration(text)
        .map_err(|reason| Problem::invalid(format!("timeout: '{text:.80}' is not a duration: {reason}")))
}

/// The workers that a request addresses, as the client specified them.
pub(crate) struct Targets<'a> {
    /// A label selector for the workers. Mutually exclusive with `nodes`.
    pub(crate) selector: Option<String>,
    /// The names or ids of the workers.
    pub(crate) nodes: Vec<String>,
    /// If there is neither a selector nor a node list, the request goes to this task's worker.
    pub(crate) task: Option<&'a TaskId>,
}

impl Targets<'_> {
    /// Resolves the targets to a non-empty list of distinct workers with their display names.
    pub(crate) fn resolve(self, state: &State) -> Result<Vec<(NodeId, String)>, Problem> {
        let selected: Vec<&Node> = match (self.selector, self.nodes.as_slice(), self.task) {
            (Some(selector), [], _) => {
                let selector = super::read::parse_selector(&selector)?;
                let workers: Vec<&Node> =
                    state.nodes().select(&selector).into_iter().filter(|node| node.is_worker()).collect();
                if workers.is_empty() {
                    return Err(selector.no_match_error().into());
                }
                workers
            }
            (Some(_), _, _) => return Err(Problem::invalid("send either nodes or a selector, not both")),
            (None, [], Some(task)) => {
                let task = state.flows().find_task(task)?;
                state.nodes().node(task.node).into_iter().collect()
            }
            (None, [], None) => {
                return Err(Problem::invalid(
                    "no workers specified: set `nodes`, or `where` with a selector (\"\" for all)",
                ));
            }
            (None, nodes, _) => nodes.iter().map(|node| find_worker(state, node)).collect::<Result<_, _>>()?,
        };
        let mut seen = HashSet::new();
        let workers = selected.into_iter().filter(|worker| seen.insert(worker.id));
        Ok(workers.map(|worker| (worker.id, display_name(state, worker))).collect())
    }
}

/// A worker's name, followed by its short id if several workers share the name.
pub(crate) fn display_name(state: &State, worker: &Node) -> String {
    match state.nodes().workers_with_same_name(worker).next() {
        Some(_) => format!("{} ({})", worker.name, worker.short_id),
        None => worker.name.clone(),
    }
}

/// Finds a node by name or id. Fails if it is not a worker.
pub(crate) fn find_worker<'a>(state: &'a State, node: &str) -> Result<&'a Node, Problem> {
    let worker = state.nodes().find_node(node)?;
    if !worker.is_worker() {
        return Err(Problem::invalid(format!("node '{}' is not a worker", worker.name)));
    }
    Ok(worker)
}

/// Parses how many workers are contacted concurrently: a number, or a percentage of `total`.
pub(crate) fn parse_batch(requested: Option<requests::Batch>, total: usize) -> Result<Option<usize>, Problem> {
    let Some(requested) = requested else { return Ok(None) };
    Ok(Some(parse_field::<Batch>("batch", &requested.to_string())?.size_for(total)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    #[test]
    fn batch_is_a_number_or_a_percentage() {
        let size = |value: Value| parse_batch(from_value(value).ok()?, 45).ok().flatten();
        assert_eq!(
            [size(json!(10)), size(json!("10")), size(json!("10%")), size(json!("1%"))],
            [10, 10, 5, 1].map(Some)
        );
        for invalid in [json!(0), json!("0%"), json!("101%"), json!("-1"), json!("many"), json!([1])] {
            assert!(size(invalid.clone()).is_none(), "{invalid}");
        }
    }

    #[test]
    fn timeout_is_milliseconds_or_a_duration_string() {
        let parse_json = |value: Value| parse_timeout(from_value(value).ok()?).ok();
        assert_eq!([parse_json(json!(500)), parse_json(json!("500ms"))], [Some(Duration::from_millis(500)); 2]);
        assert_eq!(parse_json(json!("1000days")), Some(MAX_TIMEOUT));
        assert!(parse_json(json!("30")).is_none() && parse_json(json!(-1)).is_none());
    }
}
