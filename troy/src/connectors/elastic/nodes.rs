//! Chooses the node for each bulk request: round-robin, skipping those that have recently failed.

use anyhow::{Result, anyhow, ensure};
use reqwest::Url;
use std::cell::Cell;
use std::time::{Duration, Instant};

/// How long a failed node is skipped. Each attempt to reach a dead one can cost the connect timeout.
const SKIP_DURATION: Duration = Duration::from_secs(30);

pub(super) struct Nodes {
    /// Never empty.
    nodes: Vec<Node>,
    next_index: Cell<usize>,
}

pub(super) struct Node {
    /// The URL of the node's bulk API.
    url: Url,
    failed_at: Cell<Option<Instant>>,
}

impl Nodes {
    pub(super) fn new(urls: Vec<Url>, default_index: Option<&str>) -> Result<Self> {
        ensure!(!urls.is_empty(), "`nodes` must list at least one URL");
        let mut nodes = Vec::new();
        for mut url in urls {
            url.path_segments_mut()
                .map_err(|()| anyhow!("the URL of a node has no host"))?
                .pop_if_empty()
                .extend(default_index)
                .push("_bulk");
            nodes.push(Node { url, failed_at: Cell::new(None) });
        }
        Ok(Self { nodes, next_index: Cell::new(0) })
    }

    pub(super) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the next healthy node, or else the one whose failure is the oldest.
    pub(super) fn next(&self) -> &Node {
        let rotation = (0..self.len()).map(|offset| (self.next_index.get() + offset) % self.len());
        let recent_failure =
            |index: &usize| self.nodes[*index].failed_at.get().filter(|at| at.elapsed() < SKIP_DURATION);
        let index = rotation.min_by_key(recent_failure).unwrap_or_default();
        self.next_index.set(index + 1);
        &self.nodes[index]
    }
}

impl Node {
    pub(super) fn bulk_url(&self, parameters: &[(&str, String)]) -> Url {
        let mut url = self.url.clone();
        for (name, value) in parameters {
            url.query_pairs_mut().append_pair(name, value);
        }
        url
    }

    pub(super) fn host(&self) -> String {
        self.url.host_str().unwrap_or_default().to_owned()
    }

    pub(super) fn mark_failed(&self) {
        self.failed_at.set(Some(Instant::now()));
    }

    pub(super) fn mark_healthy(&self) {
        self.failed_at.set(None);
    }
}
