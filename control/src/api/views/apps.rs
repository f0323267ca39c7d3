//! Converts stored apps to the API's types.

use super::enums;
use super::services::{describe_served_port, describe_upstream};
use longshore_api::apps as api;
use longshore_archive::workload_digest;
use longshore_state::{App, AppVersion};
use longshore_wire::app::{FileEntry, Flow, RequestEntry};
use longshore_wire::data::DataPolicy;
use longshore_wire::health::{HealthCheck, Probe};
use longshore_wire::resources::Resources;
use longshore_wire::rights::KeyScope;
use longshore_wire::schedule::Schedule;
use longshore_wire::settings::FilePermissions;
use longshore_wire::settings::TaskSettings;
use longshore_wire::site_dir::SiteDigests;
use longshore_wire::task::{Limits, Ready, StopSignal};
use longshore_wire::version::VersionDetails;

/// Describes the newest version of an app for the app list. Returns `None` if the app has no versions.
pub(crate) fn app(app: &App) -> Option<api::App> {
    let AppVersion { version, digest, size, ref manifest, .. } = *app.newest()?;
    let flows = manifest.flows.keys().cloned().collect();
    Some(api::App { app: app.name.clone(), version, sha256: digest.to_string(), size, flows })
}

/// Describes an app with its flows and versions, but without its files. Returns `None` if the app has no versions.
pub(crate) fn details(app: &App) -> Option<api::AppDetails> {
    let AppVersion { version, digest, size, ref manifest, .. } = *app.newest()?;
    let request = |(name, RequestEntry { entry, timeout_ms, slots, flow })| {
        (name, api::RequestHandler { entry, timeout_ms, slots: slots.map(|slots| slots.get()), flow })
    };
    Some(api::AppDetails {
        app: app.name.clone(),
        version,
        sha256: digest.to_string(),
        size,
        flows: manifest.flows.iter().map(|(name, definition)| (name.clone(), flow(definition.clone()))).collect(),
        runtime: manifest.runtime.to_string(),
        requests: manifest.requests.clone().into_iter().map(request).collect(),
        files: Vec::new(),
        files_error: None,
        versions: app.versions.values().map(app_version).collect(),
    })
}

/// Converts a stored app version to the API's type.
fn app_version(version: &AppVersion) -> api::AppVersion {
    let workload = |name: &String| Some((name.clone(), workload_digest(&version.manifest, name)?.to_string()));
    let sites = |(flow, dirs): (&String, &SiteDigests)| {
        let site_dir = version.manifest.flows.get(flow)?.settings.site_dir.clone()?;
        Some((flow.clone(), api::SiteDirs { site_dir, dirs: dirs.clone() }))
    };
    api::AppVersion {
        version: version.version,
        sha256: version.digest.to_string(),
        size: version.size,
        installed: version.installed_ms,
        args: version.manifest.flows.iter().map(|(name, flow)| (name.clone(), flow.args.clone())).collect(),
        workloads: version.manifest.flows.keys().filter_map(workload).collect(),
        warning: version.warning.map(enums::version_warning),
        source: version_source(&version.details),
        origins: version.details.origins.iter().cloned().collect(),
        images: version.details.images.clone(),
        mounts: version.details.mounts.clone(),
        sites: version.details.sites.iter().filter_map(sites).collect(),
    }
}

pub(crate) fn version_source(details: &VersionDetails) -> Option<api::VersionSource> {
    let source =
        api::VersionSource { commit: details.commit.clone(), dirty: details.dirty, note: details.note.clone() };
    (source.commit.is_some() || source.note.is_some()).then_some(source)
}

const fn ready_when(ready: Ready) -> api::ReadyWhen {
    match ready {
        Ready::After(millis) => api::ReadyWhen::After(millis),
        Ready::Socket => api::ReadyWhen::Socket,
    }
}

/// Converts a flow definition to the API's type.
#[deny(unused_variables)]
fn flow(Flow { settings, args, data, topics, secrets, reserve, runtime }: Flow) -> api::Flow {
    let TaskSettings {
        entry,
        restart,
        limits,
        ready,
        health,
        schedule,
        image,
        user,
        stop_timeout_ms,
        stop_signal,
        env,
        files,
        registry_login,
        watch_digest,
        // It follows from the templates and the schedule.
        syntax_level: _,
        serves,
        uses,
        compose,
        topic_rights,
        keys,
        data_from,
        adopt,
        adopt_accept,
        packed_images,
        permissions,
        registry_logins,
        site_dir,
        // The plan of a change names them.
        pulls: _,
        site_dir_optional,
    } = settings;
    let Limits { memory, cpu, open_files } = limits;
    let rights = topic_rights.into_iter().map(|(topic, it)| (topic, it.iter().map(ToString::to_string).collect()));
    api::Flow {
        runtime: runtime.as_ref().map(ToString::to_string),
        compose,
        data_from,
        adopt,
        adopt_accept,
        site_dir_optional: site_dir.is_some() && site_dir_optional != Some(false),
        site_dir,
        packed_images,
        permissions: permissions.into_iter().map(|(path, it)| (path, describe_permissions(it))).collect(),
        registry_logins,
        entry,
        args,
        restart: enums::restart_policy(restart),
        limits: api::TaskLimits { memory, cpu, open_files },
        reserve: reservation(reserve),
        ready: ready_when(ready),
        health: health.map(health_check),
        schedule: schedule.map(describe_schedule),
        image,
        user,
        data: (data != DataPolicy::Keep).then(|| enums::data_policy(data)),
        stop_timeout_ms,
        stop_signal: (stop_signal != StopSignal::Term).then(|| stop_signal.name().to_owned()),
        env,
        files,
        topics: topics.into_iter().collect(),
        topic_rights: rights.collect(),
        keys: (keys == KeyScope::Site).then(|| "site".to_owned()),
        secrets: secrets.into_iter().collect(),
        registry_login,
        watch_digest: watch_digest.map(|digest| digest.to_string()),
        serves: serves.into_iter().map(|(name, port)| (name, describe_served_port(port))).collect(),
        uses: uses.into_iter().map(|(name, upstream)| (name, describe_upstream(upstream))).collect(),
    }
}

/// Converts a health check definition to the API's type.
fn health_check(
    HealthCheck { probe, interval_ms, timeout_ms, failures, start_timeout_ms }: HealthCheck,
) -> api::HealthCheck {
    let (http, tcp, command) = match probe {
        Probe::Http(url) => (Some(url), None, None),
        Probe::Tcp(address) => (None, Some(address), None),
        Probe::Command(argv) => (None, None, Some(argv)),
    };
    api::HealthCheck { http, tcp, command, interval_ms, timeout_ms, failures, start_timeout_ms }
}

/// Converts a file entry of an app's manifest to the API's type.
pub(crate) fn file(FileEntry { path, size, sha256, executable, link }: FileEntry) -> api::AppFile {
    api::AppFile { path, size, sha256: sha256.to_string(), executable, link }
}

/// Converts a flow's reservation to the API's type; `None` if it reserves nothing.
pub(crate) fn reservation(reserve: Resources) -> Option<api::Reservation> {
    let memory = (reserve.memory > 0).then_some(reserve.memory);
    let cpu = (reserve.cpu > 0).then_some(reserve.cpu);
    (!reserve.is_zero()).then_some(api::Reservation { memory, cpu })
}

pub(crate) fn describe_permissions(FilePermissions { mode, uid, gid }: FilePermissions) -> api::FilePermissions {
    api::FilePermissions { mode: mode.map(|mode| format!("{mode:03o}")), uid, gid }
}

fn describe_schedule(Schedule { cron, time_zone, timeout_ms, overdue_ms }: Schedule) -> api::Schedule {
    api::Schedule { cron, time_zone, timeout_ms, overdue_ms }
}
