//! Why a project cannot be prepared, adopted or started. The messages are for users.

use crate::tasks::runtimes::engine;
use longshore_archive::compose::PROVIDER_REFUSAL;
use std::io;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ProjectError {
    #[error(transparent)]
    Engine(#[from] engine::Error),
    #[error("{0}")]
    UnsuitableEngine(String),
    /// In Compose's own words, which may quote a secret.
    #[error("{0}")]
    Compose(String),
    #[error("cannot {action}: {source}")]
    Io { action: String, source: io::Error },
    #[error("service '{name}': {source}")]
    Service { name: String, source: Box<Self> },
    #[error("cannot adopt '{project}': {source}")]
    Adoption { project: String, source: Box<Self> },

    #[error("cannot read the model of this release of Docker Compose: {0}")]
    Model(serde_json::Error),
    #[error("a rendered file has a `$`, which Compose reads as a variable; put the value in single quotes")]
    DollarInRenderedFile,
    #[error("this version has no site directory {0}; apply one that has it, or correct the worker's labels or name")]
    NoSiteDir(String),
    #[error("this version has no site directory {0}; `longshore app import` creates it from the running project")]
    NotImported(String),
    #[error("service '{0}' {PROVIDER_REFUSAL}")]
    Provider(String),
    #[error(
        "service '{0}' has `network_mode: host`, which a flow with `uses` cannot have: its connections cannot be told from those of other users"
    )]
    HostNetworkWithUses(String),
    #[error(
        "serves.{name} has port {port}, which no service publishes; add \"127.0.0.1:{port}:{port}\" to a service's `ports`"
    )]
    UnpublishedPort { name: String, port: u16 },

    #[error("service '{0}' was not built when the app was packed; check its `profiles`")]
    NotBuilt(String),
    #[error("cannot get the image '{name}': {source}")]
    Image { name: String, source: engine::Error },
    #[error("the images are from {}; name the login's registry, as in registry_login = {{ \"HOST\" = \"SECRET\" }}", .0.join(", "))]
    AmbiguousLogin(Vec<String>),
    #[error("service '{0}' has no command, and neither has its image")]
    NoCommand(String),
    #[error("its image is for {other}, but this worker is {own}; set `platform: linux/{own}`")]
    Platform { own: &'static str, other: &'static str },

    #[error(
        "it would start empty beside the data of project '{project}'{cause}; set adopt = \"{project}\" to use that data, or give the app and its instance another name"
    )]
    BesideData { project: String, cause: String },
    #[error(
        "a service would get an empty volume instead of {0} in its data; list the old path in its `volumes` to keep that mounted, or put a named volume at the new path to start empty"
    )]
    ReplacedVolume(PathBuf),
    #[error("its adoption is not finished; start the worker, and let it finish or undo the adoption first")]
    ExportDuringAdoption,
    #[error("{} has files; choose a new or empty directory", .0.display())]
    ExportOverFiles(PathBuf),
    #[error("a project '{0}' is running beside it, and the export would get the same name")]
    ExportBesideProject(String),
    #[error("it was exported, and the project '{0}' of plain Compose has the newer data")]
    Exported(String),
    #[error("it was exported, and {0} has newer data; to go back to the older data, rename that directory")]
    ExportIsNewer(String),
    #[error(
        "its data was exported to {dir}; run `docker compose up -d` there first, or `docker volume rm {mark}` if the export is gone"
    )]
    ExportIsDown { dir: String, mark: String },

    #[error("the worker must run as root, to {0}")]
    NeedsRoot(&'static str),
    #[error("{kind}.{key} is external, but this machine's engine has no '{name}'")]
    MissingExternal { kind: &'static str, key: String, name: String },
    #[error("the file of {kind}.{key} does not exist")]
    MissingFile { kind: &'static str, key: String },
    #[error("this machine has no device {0}")]
    MissingDevice(String),
    #[error("the mount source {0} does not exist")]
    MissingSource(PathBuf),
    #[error("{resource} is in use by {holder}")]
    InUse { resource: String, holder: String },
    #[error(
        "{resource} is in use by {holder} of project '{project}'; to take it over with its data, set adopt = \"{project}\" in app.toml"
    )]
    InUseByHand { resource: String, holder: String, project: String },
    #[error("the {kind} {name} has changed, but container '{user}' still uses it")]
    OutdatedInUse { kind: &'static str, name: String, user: String },
    #[error("container '{container}' writes {storage} too; {advice}")]
    SecondWriter { container: String, storage: String, advice: String },
    #[error(
        "{network}: the subnet {subnet} would hide {address}, which this worker needs to reach its control nodes; {advice}"
    )]
    HiddenAddress { network: String, subnet: ipnet::IpNet, address: std::net::IpAddr, advice: &'static str },

    #[error("its replicas would share the volume at {0}; mount a named volume or a tmpfs there")]
    SharedAnonymousVolume(String),
    #[error("a mount's source is outside the app's directory; use a path without '..'")]
    SourceOutsideApp,
    #[error("the mount source '{0}' is a symbolic link; mount its target instead")]
    SourceIsLink(PathBuf),
    #[error("{0}; make the two equal, or add `:ro` to the mount to use the app's")]
    ConflictingFiles(String),

    #[error("{0}")]
    Refused(super::difference::Refusal),
    #[error(
        "{0} is too large to import, because the files of one machine may have 1 MiB; copy it into the site's directory yourself, or name it in `adopt_accept`"
    )]
    TooLargeToImport(String),
    #[error(
        "this version lacks the settings of the project that the task has adopted, and was refused for that; apply a version with this site's directory, or add `adopt_accept = true` to app.toml"
    )]
    BeforeImport,
    #[error(
        "`longshore dev` refuses to, because it deletes its data on exit; remove `adopt` from app.toml, or keep the data with `longshore dev --data DIR`"
    )]
    TemporaryWorker,
    #[error("Compose cannot read {0}; `docker compose config` in its directory says why")]
    UnreadableDotenv(PathBuf),
    #[error("this worker cannot see {0}")]
    InvisibleData(PathBuf),
    #[error("volume {0} has a driver, so it cannot be copied; keep its definition")]
    VolumeWithDriver(String),
    #[error("it has no container that says where './{0}' is; run `docker compose create` in its directory")]
    UnknownDirectory(PathBuf),
    #[error(
        "the new Compose file lacks {0}; mount it there, as `longshore app import` would, or remove it from the old project"
    )]
    DataLeftBehind(String),
    #[error("networks.{key}: its network {name} has the subnet {subnet}; set `name: {name}` to keep using that")]
    SubnetTaken { key: String, name: String, subnet: String },
    #[error("someone has started project '{0}' during its adoption")]
    OriginalStarted(String),
    #[error("someone has removed project '{0}' during its adoption")]
    OriginalRemoved(String),
    #[error("the machine went down while an earlier failure was being undone")]
    UndoInterrupted,
}

impl ProjectError {
    /// `action` continues a sentence after "cannot".
    pub(super) fn io(action: impl Into<String>, source: io::Error) -> Self {
        Self::Io { action: action.into(), source }
    }

    pub(super) fn in_service(self, name: &str) -> Self {
        Self::Service { name: name.to_owned(), source: Box::new(self) }
    }
}
