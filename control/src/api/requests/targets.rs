//! Which workers are asked, how many at a time, and for how long.

use super::parse;
use longshore_api::requests::{self, Timeout};
use longshore_http::Problem;
use longshore_state::{Batch, Node, State};
use longshore_wire::{NodeId, TaskId};
use std::collections::HashSet;
use std::time::Duration;

/// Time for one worker without a wish, and at most.
const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// How long each worker may take.
pub(super) fn timeout(timeout: Option<Timeout>) -> Result<Duration, Problem> {
    let time = match timeout {
        None => TIMEOUT,
        Some(Timeout::Millis(millis)) => Duration::from_millis(millis),
        Some(Timeout::Text(text)) => longshore_input::duration(&text)
            .map_err(|why| Problem::invalid(format!("timeout: '{text:.80}' is not a time: {why}")))?,
    };
    Ok(time.min(MAX_TIMEOUT))
}

/// The workers that are meant.
pub(super) struct Targets<'a> {
    pub(super) selector: Option<String>,
    pub(super) nodes: Vec<String>,
    /// Without any other wish, the worker of this task.
    pub(super) task: Option<&'a TaskId>,
}

impl Targets<'_> {
    /// The workers with their names, each once; never none. A name that several have is followed by the short id.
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
            (Some(_), _, _) => return Err(Problem::invalid("there are nodes and a selector; send one of them")),
            (None, [], Some(task)) => {
                let task = state.find_task(task)?;
                state.node(task.node).into_iter().collect()
            }
            (None, [], None) => {
                return Err(Problem::invalid("say which workers: `nodes`, or `where` with a selector (\"\" for all)"));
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
    match worker.is_worker() {
        true => Ok(worker),
        false => Err(Problem::invalid(format!("node '{}' is not a worker", worker.name))),
    }
}

/// How many workers are asked at a time: a number, or a part of all.
pub(super) fn batch(batch: Option<requests::Batch>, all: usize) -> Result<Option<usize>, Problem> {
    batch.map(|batch| Ok(parse::<Batch>("batch", &batch.to_string())?.of(all))).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    #[test]
    fn a_batch_is_a_number_or_a_part() {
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
    fn a_timeout_is_a_number_or_a_text() {
        let read = |wish: Value| timeout(from_value(wish).ok()?).ok();
        assert_eq!([read(json!(500)), read(json!("500ms"))], [Some(Duration::from_millis(500)); 2]);
        assert_eq!(read(json!("1000days")), Some(MAX_TIMEOUT));
        assert!(read(json!("30")).is_none() && read(json!(-1)).is_none());
    }
}
