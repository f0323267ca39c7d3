//! `/v1/search`: finds nodes, labels, instances and apps by plain words.

use crate::api::middleware::site::Site;
use crate::api::{Api, Routes};
use longshore_api::nodes::NodeState;
use longshore_api::search::{self, AppMatch, InstanceMatch, LabelMatch, NodeMatch, SearchQuery, SearchResults};
use longshore_http::{Input, Problem, convert};
use longshore_state::{Node, State};
use std::collections::BTreeMap;

const DEFAULT_LIMIT: u32 = 50;
/// Bounds the work of a search, which compares every word with every node.
const MAX_TEXT_CHARS: usize = 200;

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(search::SEARCH, find)
}

async fn find(api: Api, input: Input<0, SearchQuery>) -> Result<SearchResults, Problem> {
    let mut search = Search::new(&input.query.text, input.query.limit.unwrap_or(DEFAULT_LIMIT))?;
    let site: Site = input.extension();
    let state = site.view(api.read(input.query.consistency).await?);

    let nodes: Vec<&Node> =
        state.nodes().iter().filter(|node| search.matches(&[&node.name, &node.format_labels()])).collect();
    let labels = matching_labels(&search, &nodes);
    let instances = matching_instances(&search, &state);
    let apps = matching_apps(&search, &state);
    let describe = |node: &Node| NodeMatch {
        id: node.id.to_string(),
        name: node.name.clone(),
        control: node.is_control(),
        state: api.node_state(&state, node).map_or(NodeState::Unknown, convert::node_state),
        labels: node.format_labels(),
    };
    Ok(SearchResults {
        nodes: search.keep_best(nodes, |node| &node.name).into_iter().map(describe).collect(),
        labels: search.keep_best(labels, |label| label.value.as_ref().unwrap_or(&label.name)),
        instances: search.keep_best(instances, |instance| &instance.instance),
        apps: search.keep_best(apps, |app| &app.name),
        omitted: search.omitted,
    })
}

/// `nodes` are the matching nodes, which include every node that has a matching label.
fn matching_labels(search: &Search, nodes: &[&Node]) -> Vec<LabelMatch> {
    let mut counts = BTreeMap::new();
    for node in nodes {
        let configured = node.labels.items().filter(|name| node.set_labels.get(name).is_none());
        for name in configured.chain(node.set_labels.items()) {
            *counts.entry((name, node.label(name).flatten())).or_insert(0) += 1;
        }
    }
    counts
        .into_iter()
        .filter(|((name, value), _)| search.matches(&[name, value.unwrap_or_default()]))
        .map(|((name, value), nodes)| LabelMatch { name: name.to_owned(), value: value.map(str::to_owned), nodes })
        .collect()
}

fn matching_instances(search: &Search, state: &State) -> Vec<InstanceMatch> {
    state
        .flows()
        .instances()
        .iter()
        .filter(|each| search.matches(&[&each.name, &each.app, &each.flow]))
        .map(|each| InstanceMatch { instance: each.name.clone(), app: each.app.clone(), flow: each.flow.clone() })
        .collect()
}

fn matching_apps(search: &Search, state: &State) -> Vec<AppMatch> {
    let instance_count = |app: &str| state.flows().instances().iter().filter(|instance| instance.app == app).count();
    state
        .flows()
        .apps()
        .iter()
        .filter(|app| search.matches(&[&app.name]))
        .map(|app| AppMatch { name: app.name.clone(), instances: instance_count(&app.name) })
        .collect()
}

/// The words of one search, and how many matches its limit has cut off.
struct Search {
    /// In lower case.
    words: Vec<String>,
    limit: usize,
    omitted: usize,
}

impl Search {
    fn new(text: &str, limit: u32) -> Result<Self, Problem> {
        if text.trim().is_empty() || text.chars().count() > MAX_TEXT_CHARS {
            return Err(Problem::invalid(format!(
                "text: expected words of at most {MAX_TEXT_CHARS} characters in all"
            )));
        }
        if limit == 0 {
            return Err(Problem::invalid("limit: must be at least 1"));
        }
        Ok(Self { words: text.split_whitespace().map(str::to_lowercase).collect(), limit: limit as usize, omitted: 0 })
    }

    /// Whether each word occurs in one of the fields.
    fn matches(&self, fields: &[&str]) -> bool {
        let text = fields.join(" ").to_lowercase();
        self.words.iter().all(|word| text.contains(word.as_str()))
    }

    /// Sorts matches and applies the limit. Exact matches come first, so that longer names cannot displace them.
    fn keep_best<T>(&mut self, mut matches: Vec<T>, name: impl Fn(&T) -> &String) -> Vec<T> {
        matches.sort_by_cached_key(|item| {
            let name = name(item).to_lowercase();
            (!self.words.contains(&name), name)
        });
        self.omitted += matches.len().saturating_sub(self.limit);
        matches.truncate(self.limit);
        matches
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_word_must_occur_in_some_field_ignoring_case() {
        let search = Search::new(" KÖLN\ttill ", 1).unwrap();
        assert!(search.matches(&["Till-1", "site=köln"]));
        assert!(!search.matches(&["till-1", "site=bonn"]));
        assert!(!search.matches(&["ti", "ll", "köln"]));
    }

    #[test]
    fn the_limit_never_cuts_off_an_exact_match() {
        let mut search = Search::new("till", 2).unwrap();
        let names = ["b-till", "Till", "a-till"].map(str::to_owned).to_vec();
        assert_eq!(search.keep_best(names, |name| name), ["Till", "a-till"]);
        assert_eq!(search.omitted, 1);
    }
}
