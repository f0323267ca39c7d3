//! Parses the keys of a flow with the runtime `compose`.

use super::{AppToml, RawFlow, Source};
use crate::ArchiveError;
use longshore_wire::Runtime;
use longshore_wire::adoption::{ACCEPT_ALL, check_project_name};
use longshore_wire::app::Flow;
use longshore_wire::data::DataPolicy;
use longshore_wire::settings::{FilePermissions, TaskSettings};
use longshore_wire::site_dir::SiteDir;
use longshore_wire::task::Ready;
use serde::Deserialize;
use std::collections::BTreeMap;
use toml::{Spanned, Value};

/// The services whose images travel in the archive.
#[derive(Deserialize)]
#[serde(untagged)]
pub(crate) enum PackImages {
    All(bool),
    Services(Vec<String>),
}

impl PackImages {
    pub(crate) fn contains(&self, service: &str) -> bool {
        match self {
            Self::All(is_on) => *is_on,
            Self::Services(names) => names.iter().any(|name| name == service),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table such as { mode = \"600\", owner = \"999\" }")]
pub(super) struct RawPermissions {
    mode: Option<String>,
    owner: Option<String>,
}

impl RawPermissions {
    fn parse(&self, invalid: &impl Fn(String) -> ArchiveError) -> Result<FilePermissions, ArchiveError> {
        let parse_mode = |text: &str| {
            let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777 && text.len() >= 3);
            mode.ok_or_else(|| invalid(format!("'{text}' is not a mode; use three octal digits, such as \"600\"")))
        };
        let parse_id = |text: &str| {
            let id = text.parse().ok().filter(|id| *id < u32::MAX);
            id.ok_or_else(|| {
                invalid(format!("'{text}' is not an id; the owner is UID or UID:GID, as the container sees them"))
            })
        };
        let mut ids = self.owner.iter().flat_map(|owner| owner.splitn(2, ':')).map(parse_id);
        let (uid, gid) = (ids.next().transpose()?, ids.next().transpose()?);
        Ok(FilePermissions { mode: self.mode.as_deref().map(parse_mode).transpose()?, uid, gid })
    }
}

/// Returns the settings of a Compose flow that sets none. It is ready as soon as its services are. Packing derives
/// its stop timeout from the project.
pub(super) fn default_settings() -> TaskSettings {
    TaskSettings { ready: Ready::After(0), ..TaskSettings::default() }
}

impl AppToml {
    /// Describes a directory that has only a Compose file.
    pub(crate) fn for_compose_file() -> Self {
        let runtime = Runtime::Compose;
        let flow = Flow { settings: default_settings(), runtime: Some(runtime.clone()), ..Flow::default() };
        Self { runtime, flows: [("main".to_owned(), flow)].into(), ..Self::default() }
    }
}

impl Source<'_> {
    /// Rejects the keys that describe one process. A project has those settings for each service.
    pub(super) fn check_compose_keys(&self, raw: &RawFlow) -> Result<(), ArchiveError> {
        let replacements = [
            (raw.entry.as_ref().map(Spanned::span), "command"),
            (raw.image.as_ref().map(Spanned::span), "image"),
            (raw.user.as_ref().map(Spanned::span), "user"),
            (raw.stop.signal.as_ref().map(Spanned::span), "stop_signal"),
            (raw.limits.memory.as_ref().map(Spanned::span), "mem_limit"),
            (raw.limits.cpu.as_ref().map(Spanned::span), "cpus"),
            (raw.limits.open_files.as_ref().map(Spanned::span), "ulimits"),
            (raw.health.as_ref().and_then(|health| health.command.as_ref()).map(Spanned::span), "healthcheck"),
        ];
        match replacements.into_iter().find_map(|(span, key)| Some((span?.start, key))) {
            Some((offset, key)) => Err(self.error_at(
                offset,
                format!("this does not apply to a whole project; set `{key}` for a service in the Compose file"),
            )),
            None => Ok(()),
        }
    }

    /// Validates a flow's `adopt`. A template is checked later, with the others.
    pub(super) fn adopt(&self, runtime: &Runtime, raw: &RawFlow) -> Result<Option<String>, ArchiveError> {
        let Some(adopt) = &raw.adopt else { return Ok(None) };
        let name = adopt.get_ref();
        let checked = if *runtime != Runtime::Compose {
            Err("`adopt` needs runtime = \"compose\"".to_owned())
        } else if raw.schedule.is_some() {
            Err("a scheduled flow cannot adopt a project".to_owned())
        } else if raw.data == DataPolicy::Scratch {
            Err("adopted data would be deleted under data = \"scratch\"; remove one of the two".to_owned())
        } else if name.contains('{') {
            Ok(())
        } else {
            check_project_name(name)
        };
        checked.map(|()| Some(name.clone())).map_err(|reason| self.error_at(adopt.span().start, reason))
    }

    /// Returns `site_dir` and `site_dir_optional`.
    pub(super) fn site_dir(&self, runtime: &Runtime, raw: &RawFlow) -> Result<Option<(String, bool)>, ArchiveError> {
        let template = match (&raw.site_dir, &raw.site_dir_optional) {
            (Some(template), _) => template,
            (None, Some(optional)) => {
                return Err(self.error_at(optional.span().start, "`site_dir_optional` needs `site_dir`".to_owned()));
            }
            (None, None) => return Ok(None),
        };
        let error = |reason: String| self.error_at(template.span().start, reason);
        if *runtime != Runtime::Compose {
            let advice = "another program can read its site's directory itself";
            return Err(error(format!("`site_dir` needs runtime = \"compose\"; {advice}")));
        }
        template.get_ref().parse::<SiteDir>().map_err(|reason| error(reason.to_string()))?;
        Ok(Some((template.get_ref().clone(), raw.site_dir_optional.as_ref().is_some_and(|it| *it.get_ref()))))
    }

    pub(super) fn adopt_accept(&self, raw: &RawFlow) -> Result<Vec<String>, ArchiveError> {
        let Some(accepted) = &raw.adopt_accept else { return Ok(Vec::new()) };
        let error = |reason: &str| self.error_at(accepted.span().start, reason.to_owned());
        let name = |value: &Value| value.as_str().map(str::to_owned).or_else(|| Some(value.as_integer()?.to_string()));
        let names = match accepted.get_ref() {
            _ if raw.adopt.is_none() => return Err(error("`adopt_accept` needs `adopt`")),
            Value::Boolean(all) => Some(Vec::from_iter(all.then(|| ACCEPT_ALL.to_owned()))),
            Value::Array(values) => values.iter().map(name).collect(),
            _ => None,
        };
        names.ok_or_else(|| error("`adopt_accept` is true, or a list of names such as [\"web:VAT\", \"8081\"]"))
    }

    /// Parses `pack_images` of each flow that has it. Packing checks the names.
    pub(super) fn pack_images(
        &self,
        app_runtime: &Runtime,
        flows: &BTreeMap<String, Spanned<RawFlow>>,
    ) -> Result<BTreeMap<String, PackImages>, ArchiveError> {
        let mut selected = BTreeMap::new();
        for (name, flow) in flows {
            let RawFlow { pack_images: Some(raw), runtime, .. } = flow.get_ref() else { continue };
            let error = |reason: &str| self.error_at(raw.span().start, reason);
            if runtime.as_ref().map_or_else(|| app_runtime.clone(), |own| own.get_ref().as_str().into())
                != Runtime::Compose
            {
                return Err(error("`pack_images` needs runtime = \"compose\""));
            }
            let invalid = |_| error("`pack_images` is true, or a list of services such as [\"web\"]");
            selected.insert(name.clone(), raw.get_ref().clone().try_into().map_err(invalid)?);
        }
        Ok(selected)
    }

    /// Parses a flow's `permissions`. Packing checks that the project mounts each file.
    pub(super) fn permissions(
        &self,
        runtime: &Runtime,
        raw: &RawFlow,
    ) -> Result<BTreeMap<String, FilePermissions>, ArchiveError> {
        let parse = |(path, permissions): (&Spanned<String>, &RawPermissions)| {
            let invalid = |reason| self.error_at(path.span().start, reason);
            if *runtime != Runtime::Compose {
                return Err(invalid("`permissions` needs runtime = \"compose\"".to_owned()));
            }
            Ok((self.archive_path(path)?, permissions.parse(&invalid)?))
        };
        raw.permissions.iter().map(parse).collect()
    }

    /// Converts a flow's `compose` key to archive paths.
    pub(super) fn compose_files(
        &self,
        raw: Option<Spanned<Vec<Spanned<String>>>>,
    ) -> Result<Vec<String>, ArchiveError> {
        let Some(files) = raw else { return Ok(Vec::new()) };
        if files.get_ref().is_empty() {
            return Err(self.error_at(files.span().start, "name at least one file, such as \"compose.yaml\""));
        }
        files.get_ref().iter().map(|path| self.archive_path(path)).collect()
    }
}
