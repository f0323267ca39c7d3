//! Who may connect: credentials, tokens and admissions.

pub(crate) mod admission;
pub(crate) mod credentials;
pub(crate) mod own_secrets;
pub(crate) mod tokens;

use crate::auth::admission::{Admission, TicketKey};
use crate::auth::credentials::Credential;
use crate::auth::tokens::Token;
use crate::nodes::Nodes;
use imbl::OrdMap;
use longshore_wire::NodeId;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// Credentials, tokens and admissions, on top of [`Nodes`].
#[derive(Clone, Default)]
pub struct Auth {
    pub(crate) below: Nodes,
    pub(crate) credentials: OrdMap<String, Arc<Credential>>,
    pub(crate) tokens: OrdMap<String, Arc<Token>>,
    pub(crate) ticket_key: Option<TicketKey>,
    pub(crate) admissions: OrdMap<NodeId, Arc<Admission>>,
}

impl Deref for Auth {
    type Target = Nodes;

    fn deref(&self) -> &Nodes {
        &self.below
    }
}

impl DerefMut for Auth {
    fn deref_mut(&mut self) -> &mut Nodes {
        &mut self.below
    }
}

impl fmt::Debug for Auth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auth").finish_non_exhaustive()
    }
}

impl Auth {
    /// A credential, revoked ones included.
    pub fn credential(&self, name: &str) -> Option<&Credential> {
        self.credentials.get(name).map(Arc::as_ref)
    }

    /// All credentials, by name, revoked ones included.
    pub fn credentials(&self) -> impl Iterator<Item = &Credential> {
        self.credentials.values().map(Arc::as_ref)
    }

    /// Whether the credentials cannot differ from those of `other`, an earlier or later clone. Compares pointers.
    pub fn same_credentials(&self, other: &Self) -> bool {
        self.credentials.ptr_eq(&other.credentials)
    }
}
