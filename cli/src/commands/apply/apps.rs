//! The apps that an apply file refers to: packs each once, validates the flows, and finds or deploys the versions.

use super::file::ApplyFile;
use super::file::Flow;
use crate::common::apps::{AppArchive, details_without_files};
use crate::common::arguments::check_type;
use crate::common::source::read_commit;
use crate::common::source::warn_of_unstored_note;
use crate::error::CliError;
use crate::output::warn;
use anyhow::Context as _;
use longshore_api::instances::WhenLost;
use longshore_api::{Client, apps};
use longshore_archive::{Limits, PackOptions, PullRequest, toml_to_json};
use longshore_state::PlacementSpec;
use longshore_wire::Runtime;
use longshore_wire::app::{self, Manifest};
use longshore_wire::data::DataPolicy;
use longshore_wire::version::VersionDetails;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io::BufReader;
use std::path::Path;

/// The archives of an apply file, and the resolved flow of each instance.
pub struct Apps {
    pub(super) archives: Vec<Archive>,
    /// The resolved flow settings of each instance, keyed by instance name.
    pub(super) resolved: BTreeMap<String, ResolvedFlow>,
}

/// A packed app that an apply file refers to.
pub(super) struct Archive {
    pub(super) content: AppArchive,
    pub(super) manifest: Manifest,
    pub(super) sha256: String,
    pub(super) details: VersionDetails,
    /// What `--pull` can name. An archive file has nothing, because it cannot be changed.
    services: BTreeSet<String>,
    /// The deployed versions of the app that have the same SHA-256 as this archive.
    pub(super) versions: BTreeSet<u32>,
}

/// The settings of an instance that were resolved against its app's manifest.
pub(super) struct ResolvedFlow {
    /// Index in [`Apps::archives`].
    pub(super) archive: usize,
    /// The flow's declaration in the app's manifest.
    pub(super) declared: app::Flow,
    /// The flow's arguments as JSON, keyed by name.
    pub(super) args: BTreeMap<String, Value>,
    /// What happens to a task when its worker is lost, with the default applied.
    pub(super) when_lost: WhenLost,
}

impl Apps {
    /// Packs the file's apps and resolves its flows. Performs blocking IO.
    pub(super) fn pack(file: &ApplyFile, pull: &PullRequest, client: Option<&Client>) -> anyhow::Result<Self> {
        let mut apps = Self { archives: Vec::new(), resolved: BTreeMap::new() };
        let mut index_by_path = BTreeMap::new();
        for (name, flow) in &file.flows {
            let source = flow.app.get_ref();
            let offset = flow.app.span().start;
            let read_error = |error| file.error_at(offset, &format!("cannot read {}: {error}", source.display()));
            let canonical_path = source.canonicalize().map_err(read_error)?;
            let archive = *index_by_path.entry(canonical_path).or_insert(apps.archives.len());
            if archive == apps.archives.len() {
                let packed = Archive::read(source, pull, client);
                apps.archives.push(packed.map_err(|error| file.error_at(offset, &format!("{error:#}")))?);
            }
            let declared = find_declared_flow(file, flow, &apps.archives[archive].manifest)?.clone();
            let args = resolve_args(file, flow, &declared)?;
            let when_lost = resolve_when_lost(file, flow, &declared)?;
            if when_lost == WhenLost::Replace && declared.runtime == Some(Runtime::Compose) {
                let message = "a Compose project cannot fail over to another worker; remove when_lost";
                let span = flow.when_lost.as_ref().map_or(flow.on.span(), toml::Spanned::span);
                return Err(file.error_at(span.start, message).into());
            }
            if let Some(lease) = &flow.lease
                && when_lost == WhenLost::Wait
            {
                let message = "cannot set a lease: tasks on all workers, with when_lost = \"wait\" or with pinned data have no lease";
                return Err(file.error_at(lease.span().start, message).into());
            }
            if let Some(window) = &flow.window
                && when_lost == WhenLost::Replace
            {
                let message = "tasks with a lease cannot have a window; remove it, or set when_lost = \"wait\"";
                return Err(file.error_at(window.span().start, message).into());
            }
            apps.resolved.insert(name.clone(), ResolvedFlow { archive, declared, args, when_lost });
        }
        apps.check_pull(pull)?;
        Ok(apps)
    }

    /// Fails if `--pull` would miss an image that it was meant for.
    fn check_pull(&self, pull: &PullRequest) -> Result<(), CliError> {
        let known = BTreeSet::from_iter(self.archives.iter().flat_map(|archive| &archive.services));
        let has_images = |Archive { manifest, .. }: &&Archive| {
            manifest
                .flows
                .values()
                .any(|it| it.settings.image.is_some() || manifest.runtime_of(it) == &Runtime::Compose)
        };
        let file = self.archives.iter().filter(has_images).find(|archive| !archive.content.source.is_dir());
        let unknown = match pull {
            PullRequest::Services(names) => names.iter().find(|name| !known.contains(name)),
            PullRequest::All | PullRequest::None => None,
        };
        if let Some(Archive { content, .. }) = file.filter(|_| unknown.is_some() || *pull == PullRequest::All) {
            let file = content.source.display();
            return Err(CliError::usage(format!(
                "--pull cannot change {file}; set `app` to its directory, or change the tag"
            )));
        }
        let Some(name) = unknown else { return Ok(()) };
        let known = join_keys(&known.into_iter().map(|name| (name.clone(), ())).collect());
        Err(CliError::usage(format!("--pull: there is no service '{name}'; the services are: {known}")))
    }

    /// Returns the app name of the archive with this index in `archives`.
    pub(super) fn app_name(&self, archive: usize) -> String {
        self.archives[archive].manifest.name.clone()
    }

    /// Returns the app name and the flow declaration of each instance.
    pub fn flows(&self) -> impl Iterator<Item = (&str, &app::Flow)> {
        self.resolved
            .values()
            .map(|resolved| (self.archives[resolved.archive].manifest.name.as_str(), &resolved.declared))
    }

    /// Looks up which deployed versions are identical to each archive.
    pub(super) async fn find_versions(&mut self, client: &Client) -> anyhow::Result<()> {
        let deployed: BTreeSet<String> =
            client.call(apps::LIST, []).await?.into_iter().map(|summary| summary.app).collect();
        for archive in &mut self.archives {
            if let Some(sha256) = archive.content.find_digest(client).await? {
                archive.sha256 = sha256;
            }
            if !deployed.contains(&archive.manifest.name) {
                continue;
            }
            archive.content.check_name(client).await?;
            let versions = details_without_files(client, &archive.manifest.name).await?.versions.into_iter();
            archive.versions =
                versions.filter(|entry| entry.sha256 == archive.sha256).map(|entry| entry.version).collect();
        }
        Ok(())
    }

    /// Deploys the archives whose indexes are in `new`. Returns the newest version of every archive, by index.
    pub(super) async fn deploy(
        &mut self,
        client: &Client,
        new: &[usize],
        note: Option<&String>,
    ) -> anyhow::Result<BTreeMap<usize, u32>> {
        let deployed =
            self.archives.iter().enumerate().filter_map(|(index, entry)| Some((index, *entry.versions.last()?)));
        let mut versions: BTreeMap<usize, u32> = deployed.collect();
        if note.is_some() && new.is_empty() {
            self.archives.iter().for_each(|archive| warn_of_unstored_note(&archive.manifest.name));
        }
        for index in new {
            let Archive { content, details, .. } = &mut self.archives[*index];
            let details = VersionDetails { note: note.cloned(), ..details.clone() };
            versions.insert(*index, content.deploy(client, details).await?.version);
        }
        Ok(versions)
    }
}

impl Archive {
    /// Reads the manifest of an archive file, or packs a directory.
    fn read(source: &Path, pull: &PullRequest, client: Option<&Client>) -> anyhow::Result<Self> {
        let (mut details, mut services) = (VersionDetails::default(), BTreeSet::new());
        let (content, manifest, digest) = if source.is_dir() {
            details = read_commit(source);
            let (content, report) = AppArchive::pack(source, PackOptions { name: None, pull: pull.clone() }, client)?;
            services = report.services;
            details.mounts = report.mounts;
            (content, report.manifest, report.digest)
        } else {
            let content = AppArchive::open(source)?;
            let archive = longshore_archive::inspect(BufReader::new(&content.file), &Limits::default())
                .with_context(|| format!("{} is not a valid archive", source.display()))?;
            (content, archive.manifest, archive.digest)
        };
        Ok(Self { content, manifest, sha256: digest.to_string(), details, services, versions: BTreeSet::new() })
    }
}

/// Joins the keys with commas for an error message, or returns `none` if there are none.
fn join_keys<T>(map: &BTreeMap<String, T>) -> String {
    if map.is_empty() { "none".to_owned() } else { map.keys().map(String::as_str).collect::<Vec<_>>().join(", ") }
}

/// Returns the manifest's declaration of the flow that an instance of the apply file runs.
fn find_declared_flow<'a>(file: &ApplyFile, flow: &Flow, manifest: &'a Manifest) -> Result<&'a app::Flow, CliError> {
    let app = &manifest.name;
    let name = flow.flow.get_ref();
    let message = || {
        format!("the app '{app}' has no flow '{name}'; set `flow` to one of its flows: {}", join_keys(&manifest.flows))
    };
    let declared = manifest.flows.get(name).ok_or_else(|| file.error_at(flow.flow.span().start, &message()))?;
    match flow.topic().filter(|topic| !declared.topics.contains(*topic)) {
        Some(topic) => {
            let message = format!("the flow does not declare topic '{topic}'; add it to `topics` in app.toml");
            Err(file.error_at(flow.on.span().start, &message))
        }
        None => Ok(declared),
    }
}

/// Converts the instance's arguments to JSON. Fails if one is undeclared or a required one is missing.
fn resolve_args(file: &ApplyFile, flow: &Flow, declared: &app::Flow) -> Result<BTreeMap<String, Value>, CliError> {
    let mut args = BTreeMap::new();
    for (name, raw_value) in &flow.args {
        let invalid = |message: String| file.error_at(raw_value.span().start, &message);
        let unknown =
            || invalid(format!("unknown flow argument; the declared arguments are: {}", join_keys(&declared.args)));
        let value = match (declared.args.get(name).ok_or_else(unknown)?, raw_value.get_ref()) {
            // Use the source text, as `--arg` does, so that 1.10 does not become 1.1.
            (Value::String(_), toml::Value::Integer(_) | toml::Value::Float(_) | toml::Value::Boolean(_)) => {
                file.source_text(raw_value).into()
            }
            (_, value) => toml_to_json(value.clone()).map_err(|error| invalid(error.to_string()))?,
        };
        warn(check_type(name, &value, &declared.args[name]).map_err(invalid)?.as_deref());
        args.insert(name.clone(), value);
    }
    match declared.args.iter().find(|(name, default)| default.is_null() && !args.contains_key(*name)) {
        Some((name, _)) => {
            Err(file.error_at(flow.offset, &format!("a required flow argument is missing; add args.{name} = …")))
        }
        None => Ok(args),
    }
}

/// Returns the instance's `when_lost` policy. The default is `wait` with `per`, for Compose or if its tasks cannot
/// move, and `replace` otherwise.
fn resolve_when_lost(file: &ApplyFile, flow: &Flow, declared: &app::Flow) -> Result<WhenLost, CliError> {
    let on = flow.on.get_ref();
    let is_pinned = declared.data == DataPolicy::Pinned;
    if is_pinned && on.is_partitioned() {
        return Err(file.error_at(
            flow.on.span().start,
            "cannot partition a flow with data = \"pinned\": partitions move between workers",
        ));
    }
    let cannot_move = is_pinned || *on == PlacementSpec::ALL;
    match &flow.when_lost {
        Some(raw_value) if cannot_move && *raw_value.get_ref() == WhenLost::Replace => Err(file.error_at(
            raw_value.span().start,
            "when_lost must be \"wait\": tasks on all workers, or with data = \"pinned\", cannot move",
        )),
        Some(raw_value) if *raw_value.get_ref() != WhenLost::Auto => Ok(*raw_value.get_ref()),
        _ if cannot_move || flow.per.is_some() || declared.runtime == Some(Runtime::Compose) => Ok(WhenLost::Wait),
        _ => Ok(WhenLost::Replace),
    }
}
