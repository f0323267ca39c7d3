//! Pulls and saves images with the user's `docker` command, so that its context and its logins apply.

use super::{Meter, PackPhase, PackProgress};
use crate::Limits;
use crate::compose::{ComposeError, check, entries, items};
use crate::image::{ImageError, OWN_ARCHITECTURE, SavedImage, architecture_of};
use crate::parts::StoredImage;
use crate::registry::{self, DOCKER_HUB};
use longshore_wire::Digest;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::process::{Command, Output, Stdio};

/// What the classic builder has copied from its container into an image's configuration. Newer engines do not show it.
const CONTAINER_KEYS: [&str; 9] =
    ["Image", "Hostname", "Domainname", "AttachStdin", "AttachStdout", "AttachStderr", "Tty", "OpenStdin", "StdinOnce"];

/// Continues "cannot pack the image 'NAME': ".
#[derive(Debug, thiserror::Error)]
pub enum DockerError {
    #[error("cannot run `docker`: {0}")]
    NotInstalled(io::Error),
    #[error("{0}")]
    Failed(ComposeError),
    #[error("{0}; if it is private, run `docker login`")]
    Login(ComposeError),
    #[error(
        "Docker has this digest for another CPU, and its classic image store keeps only one; give each platform its own digest, or use the containerd image store ({0})"
    )]
    DigestOfOtherCpu(ComposeError),
    #[error("it is for {actual}, and not for {wanted}")]
    Platform { actual: String, wanted: String },
    #[error("it is larger than an archive may be, which is {} GiB", Limits::default().max_bytes >> 30)]
    TooLarge,
    #[error("{0}; remove it and the images that share its layers with `docker image rm`, and pack again")]
    Saved(ImageError),
    #[error("cannot write a temporary file: {0}; set TMPDIR to a directory with more room")]
    Temporary(#[from] io::Error),
}

impl From<ImageError> for DockerError {
    fn from(error: ImageError) -> Self {
        if let ImageError::Io(error) = error { Self::Temporary(error) } else { Self::Saved(error) }
    }
}

/// When packing pulls an image. Of the services that share one, the last in this order decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PullPolicy {
    Never,
    /// If neither the version before nor the engine has it.
    Missing,
    /// By `apply --pull`, which passes over local builds.
    Requested,
    Always,
}

/// An image in this machine's engine.
#[derive(PartialEq, Eq)]
pub(super) struct Image {
    /// With a tag, because the engine would otherwise save all tags.
    pub(super) name: String,
    pub(super) platform: Option<String>,
}

impl Image {
    /// Pulls the image as `policy` says. Returns a warning.
    pub(super) fn pull(&self, policy: PullPolicy) -> Result<Option<String>, DockerError> {
        let is_present = || self.is_present();
        let is_fixed = policy == PullPolicy::Missing || self.name.contains('@');
        if policy == PullPolicy::Never || (is_fixed && is_present()) {
            return Ok(None);
        }
        // stdout is reserved for the caller's output.
        match run(self.command(&["pull"], self.platform.as_deref()).stdout(io::stderr())) {
            // A name without a registry is often that of a local build.
            Err(cause) if policy == PullPolicy::Requested && self.is_local_build() => {
                Ok(Some(format!("this machine's '{}' is packed, because its pull has failed ({cause})", self.name)))
            }
            Err(DockerError::Failed(cause)) => Err(match registry::PullFailure::of(&cause.to_string()) {
                registry::PullFailure::Unauthorized => DockerError::Login(cause),
                registry::PullFailure::Other if self.name.contains('@') && self.inspect().is_ok() && !is_present() => {
                    DockerError::DigestOfOtherCpu(cause)
                }
                _ => DockerError::Failed(cause),
            }),
            pulled => pulled.map(|_| None),
        }
    }

    /// Returns the stored image that a pull would get, with its reference, if the engine lacks the image.
    pub(super) fn find_at_registry<'a>(
        &self,
        policy: PullPolicy,
        stored: &'a [StoredImage],
    ) -> Option<(String, &'a StoredImage)> {
        self.find_stored(stored, |reference| reference.starts_with(&self.name))?;
        if policy == PullPolicy::Never || self.is_present() {
            return None;
        }
        let reference = if self.name.contains('@') { self.name.clone() } else { self.resolve_tag()? };
        let image = self.find_stored(stored, |other| other == reference)?;
        Some((reference, image))
    }

    /// Returns a stored image of this platform that has a wanted reference.
    pub(super) fn find_stored<'a>(
        &self,
        stored: &'a [StoredImage],
        is_wanted: impl Fn(&str) -> bool,
    ) -> Option<&'a StoredImage> {
        stored.iter().find(|StoredImage { config, references, .. }| {
            self.fits(&json!({"Architecture": config["architecture"], "Variant": config["variant"]}))
                && references.iter().any(|reference| is_wanted(reference))
        })
    }

    /// Whether the engine has an image of this name that is from no registry. The containerd image store gives a digest
    /// to every image, so only the registry can tell.
    pub(super) fn is_local_build(&self) -> bool {
        let Some(reference) = self.reference().ok().filter(|_| self.is_present()) else { return false };
        let Some(exact) = self.at(&reference) else { return true };
        let Err(error) = run(&mut exact.command(&["pull", "--quiet"], self.platform.as_deref())) else { return false };
        let is_unreachable = registry::PullFailure::of(&error.to_string()) == registry::PullFailure::Unreachable;
        !is_unreachable || registry::host_of(&self.name) == DOCKER_HUB
    }

    /// Returns the image with the digest of a reference, if that has one.
    pub(super) fn at(&self, reference: &str) -> Option<Self> {
        let (name, digest) = reference.split_once('@')?;
        Some(Self { name: format!("{}@{digest}", registry::repository_of(name)), platform: self.platform.clone() })
    }

    fn is_present(&self) -> bool {
        self.inspect().is_ok_and(|image| self.fits(&image))
    }

    /// Returns `NAME@DIGEST` as the registry has it now. That needs the Buildx plugin.
    fn resolve_tag(&self) -> Option<String> {
        let output = run(&mut self.command(&["buildx", "imagetools", "inspect", "--raw"], None));
        Some(format!("{}@sha256:{}", self.name, Digest(Sha256::digest(output.ok()?.stdout).into())))
    }

    /// Returns the stored image that equals the engine's. The containerd image store does not tell the digest of an
    /// image's configuration, so this compares what is in it.
    pub(super) fn find_local_copy<'a>(&self, stored: &'a [StoredImage]) -> Option<&'a StoredImage> {
        let image = stored.first().and_then(|_| self.inspect().ok()).filter(|image| self.fits(image))?;
        let time = |time: &Value| time.as_str()?.parse::<jiff::Timestamp>().ok();
        let settings = |config: &Value| {
            let is_set = |value: &Value| ![json!(null), json!(""), json!(false), json!([]), json!({})].contains(value);
            let set = entries(config).filter(|(key, value)| is_set(value) && !CONTAINER_KEYS.contains(&key.as_str()));
            BTreeMap::from_iter(set.map(|(key, value)| (key.clone(), value.clone())))
        };
        stored.iter().find(|StoredImage { config, .. }| {
            image["RootFS"]["Layers"] == config["rootfs"]["diff_ids"]
                && image["Architecture"] == config["architecture"]
                && time(&image["Created"]) == time(&config["created"])
                && settings(&image["Config"]) == settings(&config["config"])
        })
    }

    /// Returns the name, followed by the image's digest at its registry if it has one.
    pub(super) fn reference(&self) -> Result<String, DockerError> {
        let image = self.inspect()?;
        let references = items(&image["RepoDigests"]).iter().filter_map(Value::as_str);
        let own = references.filter(|reference| registry::is_same_repository(reference, &self.name)).min();
        Ok(match own.and_then(|reference| reference.split_once('@')) {
            Some((_, digest)) if !self.name.contains('@') => format!("{}@{digest}", self.name),
            _ => self.name.clone(),
        })
    }

    pub(super) fn save(&self, on_progress: &mut dyn FnMut(PackProgress)) -> Result<SavedImage, DockerError> {
        let mut save = || {
            let file = self.for_platform(|platform| self.save_to_file(platform, on_progress))?;
            Ok(SavedImage::open(file, self.architecture().unwrap_or(OWN_ARCHITECTURE))?)
        };
        let saved = match save() {
            Err(DockerError::Saved(ImageError::Incomplete(_))) if self.fetch_layers().is_ok() => save()?,
            saved => saved?,
        };
        match self.architecture() {
            Some(wanted) if wanted != saved.architecture() => {
                Err(DockerError::Platform { actual: saved.architecture().to_owned(), wanted: wanted.to_owned() })
            }
            _ => Ok(saved),
        }
    }

    /// The containerd image store does not pull a layer that it has unpacked from another blob, and then cannot save
    /// it. A build that exports the image fetches such layers.
    fn fetch_layers(&self) -> Result<(), DockerError> {
        let mut dockerfile = tempfile::tempfile()?;
        writeln!(dockerfile, "FROM {}", self.name).and_then(|()| dockerfile.rewind())?;
        let mut command = Command::new("docker");
        command.args(["build", "--quiet", "--output=type=oci,dest=-"]);
        command.args(self.platform.iter().map(|it| format!("--platform={it}"))).arg("-");
        run(command.stdin(dockerfile).stdout(Stdio::null())).map(drop)
    }

    /// Whether the engine's description of an image is of the platform that a pull would get.
    fn fits(&self, image: &Value) -> bool {
        let variant = self.platform.as_ref().and_then(|platform| platform.split('/').nth(2));
        let actual_variant = image["Variant"].as_str().filter(|variant| !variant.is_empty());
        image["Architecture"] == self.architecture().unwrap_or(OWN_ARCHITECTURE)
            && variant.zip(actual_variant).is_none_or(|(wanted, actual)| wanted == actual)
    }

    fn save_to_file(
        &self,
        platform: Option<&str>,
        on_progress: &mut dyn FnMut(PackProgress),
    ) -> Result<File, DockerError> {
        let (mut file, mut messages) = (tempfile::tempfile()?, tempfile::tempfile()?);
        let spawned = self.command(&["save"], platform).stdout(Stdio::piped()).stderr(messages.try_clone()?).spawn();
        let mut docker = spawned.map_err(DockerError::NotInstalled)?;
        let max_bytes = Limits::default().max_bytes;
        let saved = docker.stdout.take().expect("stdout is a pipe").take(max_bytes);
        let copied = Meter::new(PackPhase::Saving, 0, on_progress).copy(saved, max_bytes, &mut file);
        // The pipe is closed now, so the command ends even if the copy has failed.
        let mut output = docker.wait_with_output()?;
        if copied? == max_bytes {
            return Err(DockerError::TooLarge);
        }
        messages.rewind().and_then(|()| messages.read_to_end(&mut output.stderr))?;
        check(Ok(output)).map_err(DockerError::Failed)?;
        Ok(file)
    }

    fn inspect(&self) -> Result<Value, DockerError> {
        let output = self.for_platform(|platform| run(&mut self.command(&["image", "inspect"], platform)))?;
        Ok(serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default()[0].clone())
    }

    /// The containerd image store may need `--platform`, which clients and engines before Docker 28 refuse.
    fn for_platform<T>(&self, mut call: impl FnMut(Option<&str>) -> Result<T, DockerError>) -> Result<T, DockerError> {
        match call(self.platform.as_deref()) {
            Err(DockerError::Failed(_)) if self.platform.is_some() => call(None),
            result => result,
        }
    }

    fn architecture(&self) -> Option<&str> {
        architecture_of(self.platform.as_ref()?)
    }

    fn command(&self, words: &[&str], platform: Option<&str>) -> Command {
        let mut command = Command::new("docker");
        command
            .args(words)
            .args(platform.map(|it| format!("--platform={it}")))
            .args(["--", &self.name])
            .stdin(Stdio::null());
        command
    }
}

fn run(command: &mut Command) -> Result<Output, DockerError> {
    check(Ok(command.output().map_err(DockerError::NotInstalled)?)).map_err(DockerError::Failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_for_another_platform_does_not_replace_a_pull() {
        let copy = json!({"Architecture": "arm", "Variant": "v7"});
        let fits =
            |platform: Option<&str>| Image { name: "a:1".into(), platform: platform.map(Into::into) }.fits(&copy);
        assert!(fits(Some("linux/arm/v7")) && fits(Some("linux/arm")));
        assert!(!fits(Some("linux/arm/v6")) && !fits(None));
    }
}
