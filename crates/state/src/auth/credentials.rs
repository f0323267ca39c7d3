//! Credentials: which secrets are accepted, for which role and node.
//!
//! A credential has one valid secret, or two while it is rotated. All its secrets share salt and iterations, because the
//! acceptor's challenge names one salt before it knows which secret the dialler holds. Only verifiers are stored; a secret
//! never enters the log. A revoked credential stays listed, so that its holder learns why it is refused.

use crate::auth::Auth;
use crate::nodes::record::StoredSecret;
use crate::outcome::{At, Outcome, Reply};
use imbl::OrdMap;
use longshore_wire::credential::{MAX_ITERATIONS, MIN_ITERATIONS, Verifier};
use longshore_wire::{Code, Failure, Labels, NodeId, Role};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Most credentials of a cluster: one per node of a large one, in a few tens of MiB.
pub const MAX_CREDENTIALS: usize = 65_536;
/// Secrets that may be valid at the same time.
pub const MAX_VALID: usize = 2;
/// Retired secrets that are kept, so that a node that still has one learns that it is retired.
const MAX_RETIRED: usize = 4;
/// Longest name of a credential, in bytes.
const MAX_NAME: usize = 64;
/// Lengths of a salt, in bytes.
const SALTS: std::ops::RangeInclusive<usize> = 8..=64;
/// Bytes of a key.
const KEY: usize = 32;

/// A credential. Its holder proves that it knows one of the secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    /// Its name: what a dialler claims. Unique in the cluster.
    pub name: String,
    /// What its holder may be.
    pub role: Role,
    /// The only node that may use it; `None` for all nodes of its role.
    pub holder: Option<Holder>,
    /// Its secrets, oldest first. The ended ones come before the valid ones.
    pub secrets: Vec<StoredSecret>,
    /// When it was made, in Unix milliseconds.
    pub created_ms: u64,
    /// When it was revoked, in Unix milliseconds.
    pub revoked_ms: Option<u64>,
    /// The labels of its join token, until its holder has registered.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

impl Credential {
    /// The secrets that are accepted, oldest first.
    pub fn valid(&self) -> impl Iterator<Item = &StoredSecret> {
        let revoked = self.revoked_ms.is_some();
        self.secrets.iter().filter(move |secret| !revoked && secret.retired_ms.is_none())
    }

    /// Whether a session that was authenticated with this secret may go on. 0 = an unknown secret: the dialling side does not
    /// learn the number.
    pub fn accepts(&self, secret: u32) -> bool {
        if secret == 0 { self.revoked_ms.is_none() } else { self.valid().any(|valid| valid.number == secret) }
    }

    fn new(at: At, verifier: &Verifier, holder: Option<Holder>) -> Self {
        let secret = StoredSecret { number: 1, verifier: verifier.clone(), created_ms: at.now_ms, retired_ms: None };
        Self {
            name: verifier.credential.clone(),
            role: verifier.role,
            holder,
            secrets: vec![secret],
            created_ms: at.now_ms,
            revoked_ms: None,
            labels: Labels::default(),
        }
    }

    /// A credential of a new cluster.
    pub(crate) fn of_verifier(verifier: &Verifier, founded_ms: u64) -> Self {
        Self::new(At { index: 0, now_ms: founded_ms, room: 0 }, verifier, None)
    }

    pub(crate) fn next_number(&self) -> u32 {
        self.secrets.iter().map(|secret| secret.number).max().unwrap_or(0).saturating_add(1)
    }

    fn shed_retired(&mut self) {
        while self.secrets.len() - self.valid().count() > MAX_RETIRED {
            self.secrets.remove(0);
        }
    }
}

/// The credentials of a founding command.
pub(crate) fn founding(verifiers: &[Verifier], founded_ms: u64) -> OrdMap<String, Arc<Credential>> {
    let credential = |each: &Verifier| Arc::new(Credential::of_verifier(each, founded_ms));
    verifiers.iter().map(|each| (each.credential.clone(), credential(each))).collect()
}

impl Auth {
    /// Control nodes that must not be talked to, with what to tell them.
    pub fn banned(&self) -> BTreeMap<NodeId, &'static str> {
        const REVOKED: &str = "this control node's own credential was revoked; create another one with `longshore credential create control --node`";
        const REPLACED: &str = "this control node's data is from before the cluster was recovered; stop it, empty its data directory and start it again";
        let own = |each: &Credential| match each.holder {
            Some(Holder::Node(node)) if each.role == Role::Control => Some((node, each.revoked_ms.is_some())),
            _ => None,
        };
        let (revoked, valid): (Vec<_>, Vec<_>) = self.credentials().filter_map(own).partition(|(_, revoked)| *revoked);
        let kept: BTreeSet<NodeId> = valid.into_iter().map(|(node, _)| node).collect();
        let revoked = revoked.into_iter().filter(|(node, _)| !kept.contains(node)).map(|(node, _)| (node, REVOKED));
        let replaced = self.cluster().into_iter().flat_map(|cluster| &cluster.replaced);
        revoked.chain(replaced.map(|node| (*node, REPLACED))).collect()
    }

    /// Makes a credential. It may have the name of a revoked one. Then its secrets are numbered on from there, so that no session
    /// of the old credential is taken for one of the new.
    pub(crate) fn create_credential(&mut self, at: At, verifier: &Verifier, holder: Option<&Holder>) -> Outcome {
        check_verifier(verifier)?;
        if holder.is_some() && verifier.role == Role::Client {
            return Err(Failure::new(
                Code::Invalid,
                "a client's credential cannot belong to one node; leave out `--node`",
            ));
        }
        if let Some(Holder::Node(node)) = holder {
            let fits = self.node(*node).is_some_and(|node| node.roles.contains(&verifier.role));
            if !fits {
                let message = format!("no {} node {node}; see `longshore node list`", verifier.role);
                return Err(Failure::new(Code::NotFound, message));
            }
        }
        let mut credential = Credential::new(at, verifier, holder.cloned());
        match self.credentials.get(&verifier.credential) {
            Some(former) if former.revoked_ms.is_none() => {
                let message = format!(
                    "there is a credential '{0}' already; choose another name, or give it a new secret with `longshore credential rotate {0}`",
                    former.name
                );
                return Err(Failure::new(Code::Conflict, message));
            }
            Some(former) => credential.secrets[0].number = former.next_number(),
            None if self.credentials.len() >= MAX_CREDENTIALS => {
                let message = format!("there are {MAX_CREDENTIALS} credentials already; use one for several nodes");
                return Err(Failure::new(Code::TooLarge, message));
            }
            None => (),
        }
        let reply = Reply::Secret { number: credential.secrets[0].number };
        self.credentials.insert(credential.name.clone(), Arc::new(credential));
        Ok(reply)
    }

    /// Lets a second secret be valid beside the present one.
    pub(crate) fn add_secret(&mut self, at: At, verifier: &Verifier) -> Outcome {
        check_verifier(verifier)?;
        let credential = self.live_credential(&verifier.credential)?;
        let (name, valid) = (&credential.name, credential.valid().count());
        if valid >= MAX_VALID {
            let message = format!(
                "credential '{name}' has {valid} valid secrets; end the older one first with `longshore credential rotate {name} --finish`"
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        if credential.role != verifier.role {
            let message = format!("credential '{name}' is for the role {}, not {}", credential.role, verifier.role);
            return Err(Failure::new(Code::Invalid, message));
        }
        let alike = |each: &StoredSecret| {
            each.verifier.salt == verifier.salt && each.verifier.iterations == verifier.iterations
        };
        if !credential.valid().all(alike) {
            let message = format!("the new secret of credential '{name}' must be derived with its salt and rounds");
            return Err(Failure::new(Code::Invalid, message));
        }
        if credential.secrets.iter().any(|each| each.verifier.stored_key == verifier.stored_key) {
            let message = format!("credential '{name}' has or had this very secret; generate another one");
            return Err(Failure::new(Code::Invalid, message));
        }
        let number = credential.next_number();
        let secret = StoredSecret { number, verifier: verifier.clone(), created_ms: at.now_ms, retired_ms: None };
        credential.secrets.push(secret);
        Ok(Reply::Secret { number })
    }

    /// Ends one of two valid secrets. A repeat is no error.
    pub(crate) fn retire_secret(&mut self, at: At, name: &str, number: u32) -> Outcome {
        let credential = self.live_credential(name)?;
        let valid = credential.valid().count();
        let Some(secret) = credential.secrets.iter_mut().find(|secret| secret.number == number) else {
            return Err(Failure::new(Code::NotFound, format!("credential '{name}' has no secret {number}")));
        };
        if secret.retired_ms.is_some() {
            return Ok(Reply::Done);
        }
        if valid < MAX_VALID {
            let message = format!(
                "secret {number} is the only one of credential '{name}'; add another first with `longshore credential rotate {name}`"
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        secret.retired_ms = Some(at.now_ms);
        credential.secrets.sort_by_key(|secret| (secret.retired_ms.is_none(), secret.number));
        credential.shed_retired();
        Ok(Reply::Done)
    }

    /// Ends a credential for good. A repeat is no error.
    pub(crate) fn revoke_credential(&mut self, at: At, name: &str) -> Outcome {
        let known = self.known_credential(name)?;
        if known.revoked_ms.is_some() {
            return Ok(Reply::Done);
        }
        let other = |each: &&Arc<Credential>| {
            each.role == Role::Control && each.name != name && each.holder.is_none() && each.revoked_ms.is_none()
        };
        if known.role == Role::Control && known.holder.is_none() && !self.credentials.values().any(|each| other(&each))
        {
            let message = format!(
                "'{name}' is the last credential that all control nodes may use: without it they could not talk to each other, and nothing could be mended; rotate it instead"
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        let credential = self.live_credential(name)?;
        credential.revoked_ms = Some(at.now_ms);
        Ok(Reply::Done)
    }

    /// Makes the first new node that uses a credential its holder. A repeat by the same node is no error.
    ///
    /// A worker that is known already cannot be the one: whoever has joined could else take the place of any worker that is away.
    pub(crate) fn bind_credential(&mut self, name: &str, node: NodeId) -> Outcome {
        let known = self.node(node).filter(|node| node.is_worker()).map(|node| node.name.clone());
        let credential = self.live_credential(name)?;
        match &credential.holder {
            None => Err(Failure::new(Code::Conflict, format!("credential '{name}' is not for a single node"))),
            Some(Holder::Node(holder)) if *holder == node => Ok(Reply::Done),
            Some(Holder::Node(holder)) => Err(Failure::new(Code::Forbidden, not_its_holder(name, *holder, node))),
            Some(Holder::Awaited(_)) => match known {
                None => {
                    credential.holder = Some(Holder::Node(node));
                    Ok(Reply::Done)
                }
                Some(known) => {
                    let message = format!(
                        "credential '{name}' is for a new worker, and this is '{known}' ({node}), which the cluster knows already; use its own credential, or empty its node.data_dir to make it a new worker"
                    );
                    Err(Failure::new(Code::Forbidden, message))
                }
            },
        }
    }

    pub(crate) fn known_credential(&self, name: &str) -> Result<&Credential, Failure> {
        self.credential(name).ok_or_else(|| {
            let shown: String = name.chars().take(MAX_NAME).filter(|letter| !letter.is_control()).collect();
            Failure::new(Code::NotFound, format!("no credential '{shown}'; see `longshore credential list`"))
        })
    }

    /// A credential that is not revoked, to be changed.
    fn live_credential(&mut self, name: &str) -> Result<&mut Credential, Failure> {
        if self.known_credential(name)?.revoked_ms.is_some() {
            let message = format!("credential '{name}' is revoked; create a new one");
            return Err(Failure::new(Code::Conflict, message));
        }
        let credential = self.credentials.get_mut(name).expect("it was just looked up");
        Ok(Arc::make_mut(credential))
    }
}

/// Why a node may not use another node's credential.
pub fn not_its_holder(name: &str, holder: NodeId, node: NodeId) -> String {
    format!(
        "credential '{name}' belongs to node {holder}, not to node {node}; give this node a credential of its own (`longshore credential create`)"
    )
}

/// Whether a text can be the name of a credential, a token, or a node that is still to come.
pub(crate) fn is_name(text: &str) -> bool {
    let fine = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=MAX_NAME).contains(&text.len()) && text.bytes().all(fine)
}

/// Checks all that a handshake relies on.
pub(crate) fn check_verifier(verifier: &Verifier) -> Result<(), Failure> {
    let why = if !is_name(&verifier.credential) {
        format!("a credential's name is 1 to {MAX_NAME} of letters, digits, - _ .")
    } else if verifier.role == Role::Joiner {
        "a credential is for the role control, worker or client; a machine joins with a token".to_owned()
    } else if !SALTS.contains(&verifier.salt.len()) {
        format!("a salt of {} bytes; {} to {} are allowed", verifier.salt.len(), SALTS.start(), SALTS.end())
    } else if !(MIN_ITERATIONS..=MAX_ITERATIONS).contains(&verifier.iterations) {
        format!("{} rounds; {MIN_ITERATIONS} to {MAX_ITERATIONS} are allowed", verifier.iterations)
    } else if verifier.stored_key.len() != KEY || verifier.server_key.len() != KEY {
        format!("both keys of a verifier have {KEY} bytes")
    } else {
        return Ok(());
    };
    Err(Failure::new(Code::Invalid, why))
}

/// The only node that may use a credential.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Holder {
    /// A known node.
    Node(NodeId),
    /// A new node with this name. The first node that uses the credential becomes its holder.
    Awaited(String),
}
