//! What an adoption would change, what would keep it, and whether the adoption is refused. Only names are shown, never
//! values.

use longshore_wire::adoption::{ACCEPT_ALL, Edit};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fmt;
use std::path::PathBuf;

/// A refusal describes this many differences, so that its advice is not cut off.
const MAX_DESCRIBED: usize = 15;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// A container of another project would lose its access.
    Neighbour,
    /// A mount would move from another disk to the worker's.
    Disk,
    Service,
    Variable,
    Port,
    Device,
    Mount,
    File,
    /// A private file would become readable.
    Permissions,
    /// A mount or a mounted file that only the app has.
    Addition,
    Network,
    Label,
    Setting,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Difference {
    pub(super) kind: Kind,
    pub(super) name: String,
    /// The service that has it, or what a neighbour uses.
    pub(super) context: String,
}

/// One step that settles a difference. It holds secrets, and so lacks `Debug`.
pub(super) enum Remedy {
    /// A key of the site's Compose file.
    Edit(Edit),
    /// A copy in the site's directory.
    Copy(MountedPath),
    /// An entry of `adopt_accept`, because no site directory can keep the old state.
    Accept(String),
}

/// A file or a directory that an old container has mounted, or that is inside one of its mounts.
pub(super) struct MountedPath {
    pub(super) service: String,
    /// Its entry in `adopt_accept`.
    pub(super) name: String,
    pub(super) on_machine: PathBuf,
    pub(super) in_container: PathBuf,
    /// Where the unpacked app has it, or would.
    pub(super) in_app: PathBuf,
    pub(super) is_whole_mount: bool,
}

#[derive(Default)]
pub(super) struct Comparison {
    /// What nobody has asked for. Each difference has at least one remedy.
    differences: BTreeMap<Difference, Vec<Remedy>>,
    /// The variables and files that change because `app.toml` sets them.
    pub(super) intended: BTreeSet<Difference>,
}

/// The differences that `adopt_accept` does not name.
#[derive(Debug)]
pub(crate) struct Refusal {
    differences: Vec<Difference>,
    /// Whether `app import` would keep any of them.
    is_importable: bool,
}

impl Difference {
    pub(super) fn new(kind: Kind, name: &str, context: &str) -> Self {
        Self { kind, name: name.to_owned(), context: context.to_owned() }
    }

    /// Whether `adopt_accept` names it, for all services or as `SERVICE:NAME`.
    fn is_accepted(&self, accepted: &[String]) -> bool {
        let of_service = format!("{}:{}", self.context, self.name);
        accepted.iter().any(|entry| entry == ACCEPT_ALL || *entry == self.name || *entry == of_service)
    }

    /// Returns the entry of `adopt_accept` to suggest. Every service has settings such as `image`, so those are narrow.
    fn accept_entry(&self) -> String {
        if self.kind == Kind::Setting { format!("{}:{}", self.context, self.name) } else { self.name.clone() }
    }
}

impl From<Edit> for Remedy {
    fn from(edit: Edit) -> Self {
        Self::Edit(edit)
    }
}

impl MountedPath {
    /// Returns an entry of this directory.
    pub(super) fn join(&self, name: &OsStr) -> Self {
        Self {
            service: self.service.clone(),
            name: format!("{}/{}", self.name.trim_end_matches('/'), name.display()),
            on_machine: self.on_machine.join(name),
            in_container: self.in_container.join(name),
            in_app: self.in_app.join(name),
            is_whole_mount: false,
        }
    }
}

impl Comparison {
    /// Adds a difference. If it has no remedies, it can only be accepted.
    pub(super) fn add(&mut self, difference: Difference, remedies: impl IntoIterator<Item = impl Into<Remedy>>) {
        let mut remedies = Vec::from_iter(remedies.into_iter().map(Into::into));
        if remedies.is_empty() {
            remedies.push(Remedy::Accept(difference.accept_entry()));
        }
        self.differences.entry(difference).or_default().extend(remedies);
    }

    pub(super) fn add_unimportable(&mut self, difference: Difference) {
        self.add(difference, None::<Remedy>);
    }

    pub(super) fn remove_accepted(&mut self, accepted: &[String]) {
        self.differences.retain(|difference, _| !difference.is_accepted(accepted));
    }

    pub(super) fn into_remedies(self) -> impl Iterator<Item = Remedy> {
        self.differences.into_values().flatten()
    }

    /// Describes the intended changes, if there are any.
    pub(super) fn judge(self) -> Result<Option<String>, Refusal> {
        if !self.differences.is_empty() {
            let is_importable = self.differences.values().flatten().any(|it| !matches!(it, Remedy::Accept(_)));
            return Err(Refusal { differences: self.differences.into_keys().collect(), is_importable });
        }
        Ok((!self.intended.is_empty()).then(|| list(self.intended.iter())))
    }
}

fn list<'a>(differences: impl Iterator<Item = &'a Difference>) -> String {
    Vec::from_iter(differences.map(ToString::to_string)).join(", ")
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, name, context } = self;
        let noun = match kind {
            Kind::Neighbour => return write!(f, "the access of container {name} to {context}"),
            Kind::Disk => return write!(f, "the disk on which {name} is stored"),
            Kind::Service => return write!(f, "service '{name}'"),
            Kind::Setting => return write!(f, "the `{name}` of '{context}'"),
            Kind::Addition => return write!(f, "the absence of {name} in '{context}'"),
            Kind::Variable => "variable",
            Kind::Port => "port",
            Kind::Device => "device",
            Kind::Mount => "mount",
            Kind::Permissions => "the `permissions` of file",
            Kind::File => "file",
            Kind::Network => "network",
            Kind::Label => "label",
        };
        write!(f, "{noun} {name} of '{context}'")
    }
}

/// The text names neither the worker nor its project, so that the refusals of like sites are equal.
impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let differences = &self.differences;
        write!(f, "the adoption is refused, because it would change {}", list(differences.iter().take(MAX_DESCRIBED)))?;
        if differences.len() > MAX_DESCRIBED {
            write!(f, " and {} more", differences.len() - MAX_DESCRIBED)?;
        }
        write!(f, ". Nothing was stopped.")?;
        if self.is_importable {
            write!(f, " To keep the site's settings, run `longshore app import`.")?;
        }
        if differences.iter().any(|it| matches!(it.kind, Kind::Neighbour | Kind::Disk)) {
            write!(f, " To leave data or a network where it is, use its absolute path, or declare it `external`.")?;
        }
        let entries = BTreeSet::from_iter(differences.iter().map(Difference::accept_entry));
        write!(f, " To accept the changes, add `adopt_accept = {:?}` to app.toml", Vec::from_iter(entries))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_difference_is_refused_unless_it_is_accepted_for_its_service_or_for_all() {
        let judge = |accepted: &[&str]| {
            let mut found = Comparison::default();
            for service in ["web", "db"] {
                let edit = Edit::merge(&["services", service, "environment", "VAT"], "7".into());
                found.add(Difference::new(Kind::Variable, "VAT", service), [edit]);
            }
            found.intended.insert(Difference::new(Kind::Variable, "KEY", "db"));
            found.remove_accepted(&Vec::from_iter(accepted.iter().map(ToString::to_string)));
            found.judge().map_err(|refusal| refusal.to_string())
        };
        let refusal = judge(&["web:VAT", "other"]).unwrap_err();
        assert!(refusal.contains("would change variable VAT of 'db'. ") && refusal.contains("app import"), "{refusal}");
        for accepted in [&["VAT"][..], &["web:VAT", "db:VAT"], &[ACCEPT_ALL]] {
            assert_eq!(judge(accepted), Ok(Some("variable KEY of 'db'".to_owned())));
        }
    }
}
