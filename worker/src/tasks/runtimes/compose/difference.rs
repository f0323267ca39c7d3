//! What an adoption would change, and whether it is refused for that. Only names are shown, never values.

use longshore_wire::adoption::ACCEPT_ALL;
use std::collections::BTreeSet;
use std::fmt;

/// A refusal describes this many differences, so that its advice is not cut off.
const MAX_DESCRIBED: usize = 15;
/// The name of the setting that says which image a service runs.
pub(super) const IMAGE: &str = "image";
/// The name of the setting that says how many containers a service has.
pub(super) const REPLICAS: &str = "replicas";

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

#[derive(Debug, Default)]
pub(super) struct Comparison {
    /// What nobody has asked for.
    pub(super) differences: BTreeSet<Difference>,
    /// The variables and files that change because `app.toml` sets them.
    pub(super) intended: BTreeSet<Difference>,
}

/// The differences that `adopt_accept` does not name.
#[derive(Debug)]
pub(crate) struct Refusal(BTreeSet<Difference>);

impl Difference {
    pub(super) fn new(kind: Kind, name: &str, context: &str) -> Self {
        Self { kind, name: name.to_owned(), context: context.to_owned() }
    }

    /// Whether `adopt_accept` names it, for all services or as `SERVICE:NAME`.
    pub(super) fn is_accepted(&self, accepted: &[String]) -> bool {
        let of_service = format!("{}:{}", self.context, self.name);
        accepted.iter().any(|entry| entry == ACCEPT_ALL || *entry == self.name || *entry == of_service)
    }

    /// Returns the entry of `adopt_accept` to suggest. Every service has settings such as `image`, so those are narrow.
    pub(super) fn accept_entry(&self) -> String {
        if self.kind == Kind::Setting { format!("{}:{}", self.context, self.name) } else { self.name.clone() }
    }

    /// Whether a site directory can make the app equal to the old project here. Later versions must still reach a site,
    /// so it keeps no image. The options of a log driver cannot be told from the engine's, and may hold a token.
    pub(super) fn is_importable(&self) -> bool {
        match self.kind {
            Kind::Neighbour | Kind::Disk | Kind::Addition => false,
            Kind::Setting => ![IMAGE, "logging"].contains(&self.name.as_str()),
            _ => true,
        }
    }
}

impl Comparison {
    /// Describes the intended changes, if there are any.
    pub(super) fn judge(mut self, accepted: &[String]) -> Result<Option<String>, Refusal> {
        self.differences.retain(|it| !it.is_accepted(accepted));
        if !self.differences.is_empty() {
            return Err(Refusal(self.differences));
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
        let differences = &self.0;
        write!(f, "the adoption is refused, because it would change {}", list(differences.iter().take(MAX_DESCRIBED)))?;
        if differences.len() > MAX_DESCRIBED {
            write!(f, " and {} more", differences.len() - MAX_DESCRIBED)?;
        }
        write!(f, ". Nothing was stopped.")?;
        if differences.iter().any(Difference::is_importable) {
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
            let differences = ["web", "db"].map(|service| Difference::new(Kind::Variable, "VAT", service)).into();
            let intended = [Difference::new(Kind::Variable, "KEY", "db")].into();
            let accepted = Vec::from_iter(accepted.iter().map(ToString::to_string));
            Comparison { differences, intended }.judge(&accepted).map_err(|refusal| refusal.to_string())
        };
        let refusal = judge(&["web:VAT", "other"]).unwrap_err();
        assert!(refusal.contains("would change variable VAT of 'db'. ") && refusal.contains("app import"), "{refusal}");
        for accepted in [&["VAT"][..], &["web:VAT", "db:VAT"], &[ACCEPT_ALL]] {
            assert_eq!(judge(accepted), Ok(Some("variable KEY of 'db'".to_owned())));
        }
    }
}
