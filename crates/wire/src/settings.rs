//! The settings that a flow declares and its tasks inherit unchanged: their fields, feature levels and encodings.

use crate::Runtime;
use crate::app::Flow;
use crate::data::{DataPolicy, DataSpec, is_default};
use crate::health::HealthCheck;
use crate::resources::Resources;
use crate::rights::{KeyScope, TopicRight};
use crate::schedule::Schedule;
use crate::service::{ServedPort, Upstream};
use crate::task::{Limits, Ready, RestartPolicy, StopSignal, TaskSpec};
use crate::{Digest, TaskId, level};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The settings that a [`Flow`] and a [`TaskSpec`] share. They are encoded as fields of those two types.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TaskSettings {
    /// The command line, relative to the unpacked archive. Empty if the runtime needs none.
    pub entry: Vec<String>,
    /// Whether the task is restarted after it exits.
    pub restart: RestartPolicy,
    /// The task's resource limits.
    pub limits: Limits,
    /// The condition under which a started task counts as ready.
    pub ready: Ready,
    pub health: Option<HealthCheck>,
    /// The cron schedule; `None` for a task that runs continuously.
    pub schedule: Option<Schedule>,
    /// For the runtime `docker`: an image name, or `./FILE` for a `docker save` file in the archive.
    pub image: Option<String>,
    /// A Unix user to run as, instead of the app's own. The worker's configuration must allow that user.
    pub user: Option<String>,
    /// Milliseconds from the stop signal to SIGKILL; `None` for the runtime's default.
    pub stop_timeout_ms: Option<u64>,
    /// The signal that requests a graceful shutdown.
    pub stop_signal: StopSignal,
    /// The template of each environment variable, by variable name.
    pub env: BTreeMap<String, String>,
    /// The archive path of each rendered file's template, by file name.
    pub files: BTreeMap<String, String>,
    /// The name of the secret that holds `USER:PASSWORD` for the image's registry.
    pub registry_login: Option<String>,
    /// The digest of the archive files that the flow lists under `watch` in its manifest; `None` without `watch`. A new
    /// app version that changes only other files does not restart the flow's tasks.
    pub watch_digest: Option<Digest>,
    /// The feature level whose template and schedule syntax the flow needs, or 0 for that of [`level::TASK_CONFIG`]. It
    /// also selects how templates are evaluated, so that upgrading a worker never changes their output.
    pub syntax_level: u32,
    /// The ports that the flow offers as services, by name.
    pub serves: BTreeMap<String, ServedPort>,
    /// The services that the flow connects to, by the name that its templates use.
    pub uses: BTreeMap<String, Upstream>,
    /// For the runtime `compose`: the archive paths of its files, in order. If empty, Compose finds them itself.
    pub compose: Vec<String>,
    /// The rights on those of [`Flow::topics`] that list them. The flow has every right on the others.
    pub topic_rights: BTreeMap<String, BTreeSet<TopicRight>>,
    pub keys: KeyScope,
    /// The instance of the same app whose data the task may read. A flow may also name that instance's flow.
    pub data_from: Option<String>,
    /// For the runtime `compose`: the template of the name of the hand-run project to take over.
    pub adopt: Option<String>,
    /// The names of what an adoption may lose.
    pub adopt_accept: Vec<String>,
    /// For the runtime `compose`: by the archive path of a mounted file, or the name of a rendered one.
    pub permissions: BTreeMap<String, FilePermissions>,
    /// For the runtime `compose`: the name and the digest of each image that `pack_images` has packed, by service.
    pub packed_images: BTreeMap<String, String>,
    /// In place of `registry_login`: the name of the secret for each registry, by host.
    pub registry_logins: BTreeMap<String, String>,
    /// For the runtime `compose`: the text of a [`SiteDir`](crate::site_dir::SiteDir).
    pub site_dir: Option<String>,
    /// Which of the images that workers pull were requested anew. A higher number resolves the tag again.
    pub pulls: crate::image::Pulls,
    /// With `site_dir`: whether a worker without a directory runs the plain app. It is `None` for an app that was packed
    /// before 0.10.0, where such a worker does, and `site.env` is an ordinary file.
    pub site_dir_optional: Option<bool>,
}

/// The mode and the owner of a mounted file. What is not set keeps its default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilePermissions {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
}

fn deserialize_labels<'de, 'a, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Cow<'a, Option<crate::Labels>>, D::Error> {
    crate::labels::deserialize_merged(deserializer).map(Cow::Owned)
}

impl TaskSettings {
    /// The time that the flow asks for to become ready, which is added to every deadline.
    pub fn start_allowance_ms(&self) -> u64 {
        let ready_delay_ms = match self.ready {
            Ready::After(millis) => millis,
            Ready::Socket => 0,
        };
        ready_delay_ms.saturating_add(self.health.as_ref().and_then(|health| health.start_timeout_ms).unwrap_or(0))
    }

    /// Whether a right on a declared topic is granted.
    pub fn allows(&self, topic: &str, right: TopicRight) -> bool {
        self.topic_rights.get(topic).is_none_or(|rights| rights.contains(&right))
    }

    /// Returns the parsed `site_dir`. An archive with an invalid one is refused.
    pub fn site_pattern(&self) -> Option<crate::site_dir::SiteDir> {
        self.site_dir.as_ref()?.parse().ok()
    }

    /// Whether a task starts only on a worker for which the app has a site directory.
    pub fn needs_site_dir(&self) -> bool {
        self.site_dir_optional == Some(false)
    }

    /// Iterates over the names of the secrets that hold the login for a registry.
    pub fn login_secrets(&self) -> impl Iterator<Item = &String> {
        self.registry_login.iter().chain(self.registry_logins.values())
    }

    /// The lowest feature level that supports these settings. A new field does not compile until it is handled here.
    #[deny(unused_variables)]
    pub(crate) fn level(&self) -> u32 {
        let Self {
            // The level of `entry` depends on the runtime, so `Manifest::level` and `TaskSpec::level` determine it.
            entry: _,
            restart: _,
            limits: Limits { memory: _, cpu: _, open_files: _ },
            ready: _,
            health,
            schedule,
            image: _,
            user: _,
            stop_timeout_ms,
            stop_signal,
            env,
            files,
            registry_login,
            watch_digest,
            syntax_level,
            serves,
            uses,
            compose,
            topic_rights,
            keys,
            data_from,
            adopt,
            adopt_accept,
            permissions,
            packed_images,
            registry_logins,
            site_dir,
            pulls,
            site_dir_optional,
        } = self;
        level::required([
            (stop_timeout_ms.is_some(), level::TOPICS),
            (health.is_some(), level::TASK_CONFIG),
            (schedule.is_some(), level::TASK_CONFIG),
            (!is_default(stop_signal), level::TASK_CONFIG),
            (!env.is_empty(), level::TASK_CONFIG),
            (!files.is_empty(), level::TASK_CONFIG),
            (registry_login.is_some(), level::TASK_CONFIG),
            (watch_digest.is_some(), level::SAFE_CHANGES),
            (true, *syntax_level),
            (!compose.is_empty(), level::COMPOSE),
            (!topic_rights.is_empty() || !is_default(keys), level::RIGHTS),
            (!adopt_accept.is_empty() || !permissions.is_empty(), level::ADOPTION_WAVES),
            (!packed_images.is_empty(), level::IMAGES),
            (site_dir.is_some(), level::SITE_DIRS),
            (!pulls.is_empty() || site_dir_optional.is_some(), level::SAFE_DEFAULTS),
            (data_from.is_some(), level::BACKUPS),
            (adopt.is_some() || !registry_logins.is_empty(), level::ADOPTION),
            (schedule.as_ref().is_some_and(|schedule| schedule.overdue_ms.is_some()), level::BACKUPS),
            (!serves.is_empty() || !uses.is_empty(), level::SAFE_CHANGES),
        ])
    }
}

/// Implements `Serialize` and `Deserialize` for a struct with a `settings` field, as one flat map.
///
/// The input lists every field in encoding order, in alternating groups of the struct's own fields and its settings.
/// A missing field is a compile error. Serializing borrows the fields and clones nothing.
///
/// `#[serde(flatten)]` cannot replace this macro: it conflicts with `deny_unknown_fields`, and cannot interleave the
/// fields in the released order, on which archive digests depend.
macro_rules! impl_flat_serde {
    ($(#[$attr:meta])* $name:ident {$(
        own { $($(#[$own_attr:meta])* $own:ident: $own_type:ty,)* }
        settings { $($(#[$setting_attr:meta])* $setting:ident: $setting_type:ty,)* }
    )*}) => {
        const _: () = {
            // The flat struct shadows the public one, so that decoding errors show the public name.
            #[derive(Serialize, Deserialize)]
            $(#[$attr])*
            #[allow(clippy::owned_cow, reason = "the macro wraps every field type in the same way")]
            struct $name<'a> {$(
                $($(#[$own_attr])* $own: Cow<'a, $own_type>,)*
                $($(#[$setting_attr])* $setting: Cow<'a, $setting_type>,)*
            )*}

            impl Serialize for self::$name {
                fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                    let flat = $name {$(
                        $($own: Cow::Borrowed(&self.$own),)*
                        $($setting: Cow::Borrowed(&self.settings.$setting),)*
                    )*};
                    flat.serialize(serializer)
                }
            }

            impl<'de> Deserialize<'de> for self::$name {
                fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                    let flat = $name::deserialize(deserializer)?;
                    // These two literals are exhaustive: they reject a field that the input does not list.
                    let settings = TaskSettings { $($($setting: flat.$setting.into_owned(),)*)* };
                    Ok(Self { $($($own: flat.$own.into_owned(),)*)* settings })
                }
            }
        };
    };
}

// Never reorder these two lists. Append a new field, with `default` and `skip_serializing_if`.

impl_flat_serde! {
    #[serde(deny_unknown_fields)]
    Flow {
        own {}
        settings {
            #[serde(default)]
            entry: Vec<String>,
        }
        own {
            args: BTreeMap<String, Value>,
        }
        settings {
            #[serde(default)]
            restart: RestartPolicy,
            #[serde(default)]
            limits: Limits,
            #[serde(default)]
            ready: Ready,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            health: Option<HealthCheck>,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            schedule: Option<Schedule>,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            image: Option<String>,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            user: Option<String>,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            stop_timeout_ms: Option<u64>,
            #[serde(default, skip_serializing_if = "is_default")]
            stop_signal: StopSignal,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            env: BTreeMap<String, String>,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            files: BTreeMap<String, String>,
        }
        own {
            #[serde(default, skip_serializing_if = "is_default")]
            data: DataPolicy,
            #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
            topics: BTreeSet<String>,
            #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
            secrets: BTreeSet<String>,
        }
        settings {
            #[serde(default, skip_serializing_if = "Option::is_none")]
            registry_login: Option<String>,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            watch_digest: Option<Digest>,
            #[serde(default, skip_serializing_if = "is_default")]
            syntax_level: u32,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            serves: BTreeMap<String, ServedPort>,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            uses: BTreeMap<String, Upstream>,
        }
        own {
            #[serde(default, skip_serializing_if = "is_default")]
            reserve: Resources,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            runtime: Option<Runtime>,
        }
        settings {
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            compose: Vec<String>,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            topic_rights: BTreeMap<String, BTreeSet<TopicRight>>,
            #[serde(default, skip_serializing_if = "is_default")]
            keys: KeyScope,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            data_from: Option<String>,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            adopt: Option<String>,
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            adopt_accept: Vec<String>,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            permissions: BTreeMap<String, FilePermissions>,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            packed_images: BTreeMap<String, String>,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            registry_logins: BTreeMap<String, String>,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            site_dir: Option<String>,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            pulls: crate::image::Pulls,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            site_dir_optional: Option<bool>,
        }
    }
}

impl_flat_serde! {
    TaskSpec {
        own {
            task: TaskId,
            revision: u64,
            #[serde(default)]
            update: u64,
            instance: String,
            app: String,
            version: u32,
            digest: Digest,
            flow: String,
            runtime: Runtime,
        }
        settings {
            entry: Vec<String>,
        }
        own {
            args: BTreeMap<String, Value>,
        }
        settings {
            restart: RestartPolicy,
            limits: Limits,
            ready: Ready,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            health: Option<HealthCheck>,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            schedule: Option<Schedule>,
        }
        own {
            #[serde(default, skip_serializing_if = "is_default")]
            run_request: u64,
        }
        settings {
            #[serde(default, skip_serializing_if = "Option::is_none")]
            image: Option<String>,
        }
        own {
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            secrets: BTreeMap<String, u64>,
        }
        settings {
            #[serde(default, skip_serializing_if = "Option::is_none")]
            registry_login: Option<String>,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            user: Option<String>,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            stop_timeout_ms: Option<u64>,
            #[serde(default, skip_serializing_if = "is_default")]
            stop_signal: StopSignal,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            env: BTreeMap<String, String>,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            files: BTreeMap<String, String>,
        }
        own {
            #[serde(default, skip_serializing_if = "is_default")]
            data: DataSpec,
            #[serde(default)]
            paused: bool,
            #[serde(default)]
            exclusive: bool,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            partitions: BTreeMap<u32, u64>,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            topic: Option<String>,
            #[serde(default, skip_serializing_if = "is_default")]
            long_running: bool,
            #[serde(default, skip_serializing_if = "is_default")]
            was_long_running: bool,
        }
        settings {
            #[serde(default, skip_serializing_if = "Option::is_none")]
            watch_digest: Option<Digest>,
            #[serde(default, skip_serializing_if = "is_default")]
            syntax_level: u32,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            serves: BTreeMap<String, ServedPort>,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            uses: BTreeMap<String, Upstream>,
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            compose: Vec<String>,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            topic_rights: BTreeMap<String, BTreeSet<TopicRight>>,
            #[serde(default, skip_serializing_if = "is_default")]
            keys: KeyScope,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            data_from: Option<String>,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            adopt: Option<String>,
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            adopt_accept: Vec<String>,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            permissions: BTreeMap<String, FilePermissions>,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            packed_images: BTreeMap<String, String>,
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            registry_logins: BTreeMap<String, String>,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            site_dir: Option<String>,
        }
        own {
            #[serde(default, skip_serializing_if = "Option::is_none")]
            site_digest: Option<String>,
            #[serde(default, skip_serializing_if = "is_default")]
            restarts: u32,
            #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "deserialize_labels")]
            labels: Option<crate::Labels>,
        }
        settings {
            #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
            pulls: crate::image::Pulls,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            site_dir_optional: Option<bool>,
        }
    }
}

#[cfg(test)]
mod tests;
