//! The simulated app: how each of its versions and secret values behaves. Only the simulation knows this. The code under
//! test finds it out by trying.

use longshore_state::{Command, SecretName};
use longshore_wire::app::{Flow, MANIFEST_FORMAT, Manifest};
use longshore_wire::data::DataPolicy;
use longshore_wire::health::{HealthCheck, Probe};
use longshore_wire::schedule::Schedule;
use longshore_wire::settings::TaskSettings;
use longshore_wire::task::{Ready, RestartPolicy, TaskSpec};
use longshore_wire::{Digest, Labels};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const APP: &str = "shop";
/// The name of the instance that runs on every site, and of its flow.
pub(super) const TILL: &str = "till";
/// The name of the exclusive instance, which runs on one site under a lease, and of its flow.
pub(super) const LEDGER: &str = "ledger";
/// The name of the scheduled instance, which runs on every site, and of its flow.
pub(super) const REPORT: &str = "report";
/// The only argument of the flows. Its value makes no difference to a process.
pub(super) const ARGUMENT: &str = "threads";
/// The secrets. Every version declares the first, and some declare both.
pub(super) const SECRETS: [&str; 2] = ["db", "api"];
/// The label that some versions render into a template.
pub(super) const PRINTER_LABEL: &str = "printer";
/// A process whose template renders this value of [`PRINTER_LABEL`] crashes.
pub(super) const WRONG_PRINTER: usize = 99;
/// The label that selects a site's own secret values.
pub(super) const SITE_LABEL: &str = "site";
/// The label that groups the workers of a till with `per`.
pub(super) const SHOP_LABEL: &str = "shop";

/// What a process does once it has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Behavior {
    Works,
    CrashesAtStart,
    /// It becomes ready, and crashes a few seconds later.
    CrashesWhenReady,
    NeverReady,
    /// It exits with code 0 before it is ready.
    ExitsAtStart,
    /// It passes its wave, and fails its health check later. On SIGTERM it exits with code 0.
    Hangs,
    /// It becomes ready, and takes its machine down a few seconds later.
    CrashesMachine,
}

/// The contents of an app version. Versions with equal contents differ only in files that the flows do not watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Contents {
    /// The number of the first archive that had these contents.
    pub(super) first_archive: usize,
    /// The sites on which the version misbehaves, and how.
    pub(super) defect: Option<([bool; super::MAX_SITES], Behavior)>,
    /// Whether its template renders only with [`PRINTER_LABEL`].
    pub(super) needs_printer: bool,
    /// How many of [`SECRETS`] it declares.
    pub(super) secret_count: usize,
}

/// What the simulation records about a secret value that the operator has stored.
#[derive(Debug)]
pub(super) struct SecretValue {
    pub(super) secret: SecretName,
    /// Whether a process that gets this value crashes.
    pub(super) is_wrong: bool,
    /// Whether the value has since been revoked or removed.
    pub(super) is_erased: bool,
    /// The instances whose secrets the operator has explicitly rolled back since this value was put.
    pub(super) rolled_back_on: BTreeSet<&'static str>,
}

/// Everything that the operator has deployed and put.
#[derive(Debug, Default)]
pub(super) struct App {
    /// The contents of each version, including those that a restore has lost.
    pub(super) versions: BTreeMap<u32, Contents>,
    /// The versions with `data = "scratch"`.
    pub(super) scratch_versions: BTreeSet<u32>,
    /// Whether the flows that keep running have a health check.
    pub(super) has_health_check: bool,
    pub(super) restart: RestartPolicy,
    /// Whether the flows have `adopt`.
    pub(super) adopts: bool,
    /// The secret values by version.
    pub(super) values: BTreeMap<u64, SecretValue>,
}

impl Contents {
    /// Version 1, which works everywhere.
    pub(super) const FIRST: Self = Self { first_archive: 1, defect: None, needs_printer: false, secret_count: 1 };

    /// Returns the names of the secrets that this version declares.
    pub(super) fn secrets(&self) -> &'static [&'static str] {
        &SECRETS[..self.secret_count]
    }

    /// The topic that this version appends to. Each version with other contents renames it.
    pub(super) fn topic(&self) -> String {
        format!("sales{}", self.first_archive)
    }

    /// Renders its template, if it has one.
    pub(super) fn render(&self, labels: &Labels) -> Result<Option<String>, String> {
        if !self.needs_printer {
            return Ok(None);
        }
        match labels.get(PRINTER_LABEL).flatten() {
            Some(printer) => Ok(Some(printer.to_owned())),
            None => Err(format!("the label '{PRINTER_LABEL}' is not set")),
        }
    }

    /// What a process does on this site, provided that its secret values are right.
    pub(super) fn behavior(&self, site: usize) -> Behavior {
        match self.defect {
            Some((affected, behavior)) if affected[site] => behavior,
            _ => Behavior::Works,
        }
    }
}

impl App {
    pub(super) fn contents(&self, version: u32) -> &Contents {
        &self.versions[&version]
    }

    /// Returns the command that installs the next version.
    pub(super) fn install_command(&self, contents: Contents, data: DataPolicy) -> Command {
        let digest = archive_digest(self.versions.len() + 1);
        let probe = Probe::Tcp("localhost:1".to_owned());
        let health = HealthCheck { probe, interval_ms: 1000, timeout_ms: 1000, failures: 1, start_timeout_ms: None };
        let settings = TaskSettings {
            entry: vec!["./run".to_owned()],
            env: contents
                .needs_printer
                .then(|| ("PRINTER".to_owned(), format!("{{{{ labels.{PRINTER_LABEL} }}}}")))
                .into_iter()
                .collect(),
            ready: Ready::Socket,
            restart: self.restart,
            adopt: self.adopts.then(|| APP.to_owned()),
            health: self.has_health_check.then_some(health),
            watch_digest: Some(archive_digest(contents.first_archive)),
            ..TaskSettings::default()
        };
        let secrets = contents.secrets().iter().map(|name| (*name).to_owned()).collect();
        let args = [(ARGUMENT.to_owned(), 0.into())].into();
        let server = Flow { settings, args, secrets, data, topics: [contents.topic()].into(), ..Flow::default() };
        let mut job = server.clone();
        job.settings.health = None;
        job.settings.schedule =
            Some(Schedule { cron: "* * * * *".into(), time_zone: "UTC".into(), timeout_ms: None, overdue_ms: None });
        let flows = [(TILL, server.clone()), (LEDGER, server), (REPORT, job)];
        let manifest = Manifest {
            format: MANIFEST_FORMAT,
            name: APP.to_owned(),
            sha256: digest,
            runtime: if self.adopts { "compose" } else { "exec" }.into(),
            flows: flows.map(|(name, flow)| (name.to_owned(), flow)).into(),
            requests: BTreeMap::new(),
            files: Vec::new(),
        };
        Command::InstallApp { manifest, digest, size: 1, details: Default::default() }
    }

    /// The version of the newest value of a secret for a worker whose [`SITE_LABEL`] is `site`.
    pub(super) fn newest_value(&self, name: &str, site: Option<&str>) -> Option<u64> {
        let newest = |selector: &str| {
            let is_match = |value: &SecretValue| value.secret.name == name && value.secret.selector == selector;
            self.values.iter().rfind(|(_, value)| !value.is_erased && is_match(value)).map(|(version, _)| *version)
        };
        site.and_then(|site| newest(&format!("{SITE_LABEL}={site}"))).or_else(|| newest(""))
    }

    /// Records that all values of a secret's entry have been revoked or removed.
    pub(super) fn erase_values(&mut self, secret: &SecretName) {
        for value in self.values.values_mut().filter(|value| value.secret == *secret) {
            value.is_erased = true;
        }
    }

    /// Whether one of its secret values or labels makes the process of a specification crash.
    pub(super) fn has_wrong_value(&self, spec: &TaskSpec) -> bool {
        let printer = spec.labels.as_ref().and_then(|labels| self.contents(spec.version).render(labels).ok()?);
        printer == Some(WRONG_PRINTER.to_string())
            || spec.secrets.values().any(|version| self.values.get(version).is_some_and(|value| value.is_wrong))
    }
}

/// Returns the fake digest of the archive with this number. Archives are numbered from 1, also across restores.
pub(super) const fn archive_digest(number: usize) -> Digest {
    Digest([number as u8; 32])
}
