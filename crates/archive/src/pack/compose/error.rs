//! Why a flow's Compose project cannot be packed.

use crate::compose::{ComposeError, PROVIDER_REFUSAL};
use crate::pack::docker::DockerError;
use std::io;

/// Continues "cannot pack the Compose project of flow 'NAME': ".
#[derive(Debug, thiserror::Error)]
pub enum ProjectError {
    #[error("the app has no compose.yaml; add one, or name the flow's files in `compose`")]
    NoComposeFile,
    #[error(transparent)]
    Compose(#[from] ComposeError),
    /// For a file such as one with the mount `${CONF:-./conf}:/etc/x:ro`, which Compose 2 splits at the variable's colon.
    #[error(
        "{0}; this release of Compose reads the file only with its variables filled in, which workers do; pack with Compose 5, or use the long syntax, such as `source:` and `target:` for a mount"
    )]
    NeedsInterpolation(ComposeError),
    #[error("the Compose file has no services")]
    NoServices,
    #[error("service '{0}' {PROVIDER_REFUSAL}")]
    Provider(String),
    #[error("the Compose file uses `{}`, which a worker cannot run yet; write it as a service", .0.replace('/', "."))]
    Unadapted(String),
    #[error("{0}: {1}")]
    Yaml(String, longshore_input::yaml::YamlError),
    #[error("'{0}' is outside the app's directory; move it inside, or use an absolute path on the workers")]
    PathOutside(String),
    #[error("the project uses '{0}', which is not packed; add it to `include`, or take it out of `exclude`")]
    PathNotPacked(String),
    #[error(
        "the project uses '{0}', which only that site gets; a site's file replaces the app's file at the same path, so use that path"
    )]
    PathOfOneSite(String),
    #[error(
        "service '{service}' needs the env_file '{path}', which the app lacks; add it, empty if `longshore app import` is to fetch each site's values, or set its variables in app.toml and list them under `environment`"
    )]
    MissingEnvFile { service: String, path: String },
    #[error("`permissions` names '{0}', which is neither a file that the project mounts, nor in `files`")]
    UnusedPermissions(String),
    #[error("cannot build: {0}")]
    BuildVariables(ComposeError),
    #[error("cannot build its images: {0}")]
    Build(ComposeError),
    #[error("`pack_images` names '{name}', which is not a service; the project has {}", known.join(", "))]
    UnknownService { name: String, known: Vec<String> },
    #[error(
        "the image of service '{0}' depends on the worker, so it cannot be packed; list the other services in `pack_images`"
    )]
    ImageOfWorker(String),
    #[error("the workers are {}, and an image is packed for one of them; set `platform` for service '{service}'", platforms.join(" and "))]
    SeveralPlatforms { service: String, platforms: Vec<String> },
    #[error("cannot pack the image '{0}': {1}")]
    Image(String, DockerError),
    #[error("cannot write a temporary file: {0}")]
    Temporary(io::Error),
    /// The message of the caller's `find_destination`.
    #[error("{0}")]
    Destination(String),
    /// The message for a site directory.
    #[error("{0}")]
    Site(String),
}

/// The check of a site works on the text, in which it replaces the paths of its temporary view.
impl From<ProjectError> for String {
    fn from(error: ProjectError) -> Self {
        error.to_string()
    }
}
