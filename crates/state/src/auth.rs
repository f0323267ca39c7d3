//! Authentication state: credentials, tokens and worker admissions.

pub(crate) mod admission;
pub(crate) mod credentials;
pub(crate) mod hold;
mod identity;
pub(crate) mod logins;
pub(crate) mod own_secrets;
pub(crate) mod replacements;
mod strict;
pub(crate) mod token_tree;
pub(crate) mod tokens;

use crate::auth::admission::{Admission, TicketKey};
use crate::auth::credentials::Credential;
use crate::auth::logins::IdToken;
use crate::auth::replacements::ReplacedWorker;
use crate::auth::tokens::Token;
use crate::nodes::Nodes;
use imbl::{OrdMap, OrdSet};
use longshore_wire::{Digest, NodeId};
use std::fmt;
use std::sync::Arc;

/// The layer of the replicated state that adds credentials, tokens and worker readmissions to [`Nodes`].
#[derive(Clone, Default)]
pub struct Auth {
    pub(crate) nodes: Nodes,
    /// All credentials by name, including revoked ones.
    pub(crate) credentials: OrdMap<String, Arc<Credential>>,
    /// All API and join tokens by name.
    pub(crate) tokens: OrdMap<String, Arc<Token>>,
    /// An index of the tokens' names by digest.
    pub(crate) token_digests: OrdSet<(Digest, String)>,
    /// The ID tokens of revoked logins, until they expire.
    pub(crate) revoked_id_tokens: OrdSet<IdToken>,
    /// The key that encrypts admission tickets, with which workers prove their earlier membership; `None` until it is
    /// created.
    pub(crate) ticket_key: Option<TicketKey>,
    /// The readmission state of workers that were removed, or lost in a restore.
    pub(crate) admissions: OrdMap<NodeId, Arc<Admission>>,
    pub(crate) replaced_workers: OrdMap<NodeId, Arc<ReplacedWorker>>,
}

impl fmt::Debug for Auth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auth").finish_non_exhaustive()
    }
}

impl Auth {
    /// Looks up a credential by name. Includes revoked credentials.
    pub fn credential(&self, name: &str) -> Option<&Credential> {
        self.credentials.get(name).map(Arc::as_ref)
    }

    /// Iterates over all credentials in name order, including revoked ones.
    pub fn credentials(&self) -> impl Iterator<Item = &Credential> {
        self.credentials.values().map(Arc::as_ref)
    }

    /// Whether the credentials are certainly unchanged from `other`, an earlier or later clone. Only compares pointers.
    pub fn same_credentials(&self, other: &Self) -> bool {
        self.credentials.ptr_eq(&other.credentials)
    }
}
