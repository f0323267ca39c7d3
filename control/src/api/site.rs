//! What a token with a selector reaches (docs/decisions/0032).
//!
//! `access` refuses such a token on every route that does not declare `site()`. A handler of one that does reads the state through
//! [`Site::view`], so that other nodes do not exist for it.

use longshore_state::{Selector, State, Token};
use longshore_wire::{Code, Failure, NodeId};
use std::sync::Arc;

/// The selector of the caller's token; none if it reaches all nodes. Every request has it as an extension.
#[derive(Debug, Clone, Default)]
pub(super) struct Site(Option<Arc<Selector>>);

impl Site {
    pub(super) fn of(token: &Token) -> Self {
        // The default selector grants no node.
        Self(token.selector.as_ref().map(|text| Arc::new(Selector::parse_trusted(text).unwrap_or_default())))
    }

    pub(super) fn selector(&self) -> Option<&Selector> {
        self.0.as_deref()
    }

    /// The state without the nodes, tasks and instances of other sites.
    pub(super) fn view(&self, state: Arc<State>) -> Arc<State> {
        self.selector().map(|selector| Arc::new(state.of_site(selector))).unwrap_or(state)
    }

    pub(super) fn contains(&self, state: &State, node: NodeId) -> bool {
        self.selector().is_none_or(|selector| state.node(node).is_some_and(|node| node.matches_trusted(selector)))
    }

    /// Refuses what only an unrestricted token may do.
    pub(super) fn refuse(&self, what: &str) -> Result<(), Failure> {
        let Some(selector) = self.selector() else { return Ok(()) };
        let why = format!("this token is limited to the nodes that match `{selector}`, so it cannot {what}");
        Err(Failure::new(Code::Forbidden, why))
    }
}
