//! Parses the parameters common to requests to workers: the target workers, the batch size and the timeout.

use super::parse;
use longshore_api::requests::{self, Timeout};
use longshore_http::Problem;
use longshore_state::{Batch, Node, State};
use longshore_wire::{NodeId, TaskId};
use std::collections::HashSet;
use std::time::Duration;

/// The timeout per worker if the client sets none.
const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Parses the timeout per worker, and caps it at [`MAX_TIMEOUT`].
pub(super) fn timeout(requested: Option<Timeout>) -> Result<Duration, Problem> {
    let duration = match requested {
        None => TIMEOUT,
        Some(Timeout::Millis(millis)) => Duration::from_millis(millis),
        Some(Timeout::Text(text)) => longshore_input::duration(&text)
            .map_err(|why| Problem::invalid(format!("timeout: '{text:.80}' is not a duration: {why}")))?,
    };
    Ok(duration.min(MAX_TIMEOUT))
}

/// The workers that a request addresses, as the client specified them.
pub(super) struct Targets<'a> {
    pub(super) selector: Option<String>,
    pub(super) nodes: Vec<String>,
    /// If there is neither a selector nor a node list, the request goes to this task's worker.
    pub(super) task: Option<&'a TaskId>,
}

impl Targets<'_> {
    /// Resolves the targets to a non-empty list of distinct workers with their display names. A name that several
    /// workers share is followed by the short id.
    pub(super) fn find(self, state: &State) -> Result<Vec<(NodeId, String)>, Problem> {
        let found: Vec<&Node> = match (self.selector, self.nodes.as_slice(), self.task) {
            (Some(selector), [], _) => {
                let selector = crate::api::read::selector(&selector, state)?;
                let workers: Vec<&Node> = state.select(&selector).into_iter().filter(|node| node.is_worker()).collect();
                if workers.is_empty() {
                    return Err(selector.matches_nothing().into());
                }
                workers
            }
            (Some(_), _, _) => return Err(Problem::invalid("send either nodes or a selector, not both")),
            (None, [], Some(task)) => {
                let task = state.find_task(task)?;
                state.node(task.node).into_iter().collect()
            }
            (None, [], None) => {
                return Err(Problem::invalid(
                    "no workers specified: set `nodes`, or `where` with a selector (\"\" for all)",
                ));
            }
            (None, nodes, _) => nodes.iter().map(|node| worker_of(state, node)).collect::<Result<_, _>>()?,
        };
        let mut seen = HashSet::new();
        let workers = found.into_iter().filter(|worker| seen.insert(worker.id));
        let name = |worker: &Node| match state.same_name(worker).next() {
            Some(_) => format!("{} ({})", worker.name, worker.short_id),
            None => worker.name.clone(),
        };
        Ok(workers.map(|worker| (worker.id, name(worker))).collect())
    }
}

pub(in crate::api) fn worker_of<'a>(state: &'a State, node: &str) -> Result<&'a Node, Problem> {
    let worker = state.find_node(node)?;
    if !worker.is_worker() {
        return Err(Problem::invalid(format!("node '{}' is not a worker", worker.name)));
    }
    Ok(worker)
}

/// Parses how many workers are contacted concurrently: a number, or a percentage of `total`.
pub(super) fn batch(requested: Option<requests::Batch>, total: usize) -> Result<Option<usize>, Problem> {
    let Some(requested) = requested else { return Ok(None) };
    Ok(Some(parse::<Batch>("batch", &requested.to_string())?.of(total)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    #[test]
    fn batch_is_a_number_or_a_percentage() {
        let size = |wish: Value| batch(from_value(wish).ok()?, 45).ok().flatten();
        assert_eq!(
            [size(json!(10)), size(json!("10")), size(json!("10%")), size(json!("1%"))],
            [10, 10, 5, 1].map(Some)
        );
        for wrong in [json!(0), json!("0%"), json!("101%"), json!("-1"), json!("many"), json!([1])] {
            assert!(size(wrong.clone()).is_none(), "{wrong}");
        }
    }

    #[test]
    fn timeout_is_milliseconds_or_a_duration_string() {
        let read = |wish: Value| timeout(from_value(wish).ok()?).ok();
        assert_eq!([read(json!(500)), read(json!("500ms"))], [Some(Duration::from_millis(500)); 2]);
        assert_eq!(read(json!("1000days")), Some(MAX_TIMEOUT));
        assert!(read(json!("30")).is_none() && read(json!(-1)).is_none());
    }
}
