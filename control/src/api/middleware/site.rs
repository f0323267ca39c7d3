//! Restricts site tokens to the nodes that match their selector (docs/internals/decisions/0032).
//!
//! `access` rejects a site token on every route that does not declare `site()`. Handlers of the routes that do must
//! read the state through [`Site::view`], which hides all other nodes.

use crate::resources::files::Uploader;
use longshore_state::{Selector, State, Token};
use longshore_wire::{Code, Failure, NodeId};
use std::sync::Arc;

/// The nodes that the caller may access: the label selector of its token, or `None` if the token covers all nodes.
/// Added to every request as an extension.
#[derive(Debug, Clone, Default)]
pub(crate) struct Site(Option<Arc<Selector>>);

impl Site {
    /// Returns the set of nodes that a token is restricted to.
    pub(crate) fn from_token(token: &Token) -> Self {
        // If the selector does not parse, fall back to the default, which grants access to no node.
        Self(token.selector.as_ref().map(|text| Arc::new(Selector::parse_trusted(text).unwrap_or_default())))
    }

    /// Returns the token's selector, or `None` if the token covers all nodes.
    pub(crate) fn selector(&self) -> Option<&Selector> {
        self.0.as_deref()
    }

    /// Returns the state without the nodes, tasks and instances of other sites.
    pub(crate) fn view(&self, state: Arc<State>) -> Arc<State> {
        match self.selector() {
            Some(selector) => Arc::new(state.filter_for_site(selector)),
            None => state,
        }
    }

    /// Returns the site whose share an upload counts against, or `None` if the token covers all nodes.
    pub(crate) fn uploader(&self, state: &State) -> Option<Uploader> {
        let site = self.selector()?.to_string();
        let (queued_bytes, all_queued_bytes) = state.queue().site_file_bytes(&site);
        Some(Uploader { site, queued_bytes, all_queued_bytes })
    }

    /// Whether the caller's token covers this node.
    pub(crate) fn contains(&self, state: &State, node: NodeId) -> bool {
        self.selector()
            .is_none_or(|selector| state.nodes().node(node).is_some_and(|node| node.matches_trusted(selector)))
    }

    /// Fails with `Forbidden` if the caller's token is limited to some nodes by a selector. `action` completes the
    /// message "… so it cannot …".
    pub(crate) fn require_unrestricted(&self, action: &str) -> Result<(), Failure> {
        let Some(selector) = self.selector() else { return Ok(()) };
        let reason = format!("this token is limited to the nodes that match `{selector}`, so it cannot {action}");
        Err(Failure::new(Code::Forbidden, reason))
    }
}
