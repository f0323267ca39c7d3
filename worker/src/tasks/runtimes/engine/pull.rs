//! Pulls images for the versions of apps, and removes those that it has pulled once no version needs them.
//!
//! A [`Record`] in the worker's `images` directory says what a version has pulled, and whether that image is the worker's
//! own. An image that the machine had before never is. A [`Choice`] beside it holds the id that a name stands for in one version.

mod resolve;

pub(crate) use resolve::recorded_claims;

use super::choice::{self, Choice, record_path, records_dir};
use super::image::{ARCHIVE_IMAGE_PREFIX, archive_tag, tags};
use super::pull_error::{failure_of, keep_cause};
use super::retention::{is_remembered, mark_used};
use super::transfer::Transfer;
use super::{Engine, Error, PinClient, RegistryLogin, display_name, elements};
use crate::data_dir::{create_private_dir, replace_file};
use hyper::Method;
use longshore_archive::image::architecture_of;
use longshore_archive::registry::PullFailure;
use longshore_archive::registry::{is_same_repository, with_tag};
use longshore_wire::Digest;
use longshore_wire::image::split_reference;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// A pull fails after this long without a progress message. The engine sends one for every 512 KiB, so this still
/// allows a link of 10 kbit/s.
const PULL_STALL_TIMEOUT: Duration = Duration::from_secs(600);

/// How long a registry may take to say whether it has an image.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);

/// When an image's name is resolved at its registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PullPolicy {
    Never,
    /// If no version has pinned it, and the engine lacks the image.
    Missing,
    /// Once for each version.
    Always,
}

/// An image that the worker has pulled, and the archive that uses it.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Record {
    archive: String,
    name: String,
    /// The tag by which the version refers to it.
    pin: String,
    /// `None` if the machine had the image before, and once the image has been removed.
    id: Option<String>,
    /// Whether the machine had another image of this name before. The name then stays, with the image that has it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    keeps_name: bool,
    /// `REPOSITORY@DIGEST`, by which the same image can be pulled again.
    reference: Option<String>,
    /// Set if it is the image that the cluster has pinned, to [`ImagePin::pull`](longshore_wire::image::ImagePin::pull).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pull: Option<u32>,
    /// Whether it only makes the image the worker's own. The version may get another one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_download: bool,
}

impl Record {
    /// The pin that [`share_images`] gives this record's copy for another archive.
    fn shared_pin(&self, archive: &Path) -> String {
        archive_tag(archive, &format!("{:?} {}", self.reference, self.name))
    }

    pub(super) fn is_shared(&self, archives: &Path) -> bool {
        self.pin == self.shared_pin(&archives.join(&self.archive))
    }

    const fn is_from_registry(&self) -> bool {
        self.id.is_some() || self.pull.is_some()
    }

    fn digest(&self) -> Option<Digest> {
        Some(split_reference(self.reference.as_ref()?)?.1)
    }

    fn read_all(archives: &Path) -> Vec<Self> {
        let files = fs::read_dir(records_dir(archives)).into_iter().flatten().flatten();
        files.filter_map(|file| serde_json::from_slice(&fs::read(file.path()).ok()?).ok()).collect()
    }

    fn write(&self, archives: &Path) -> std::io::Result<()> {
        create_private_dir(&records_dir(archives))?;
        replace_file(&record_path(archives, &self.pin), &serde_json::to_vec(self)?)
    }
}

/// A request for the image that a name stands for in one archive.
#[derive(Clone, Copy)]
pub(crate) struct Pull<'a> {
    pub(crate) engine: &'a Engine,
    pub(crate) archive: &'a Path,
    pub(crate) name: &'a str,
    pub(crate) policy: PullPolicy,
    pub(crate) platform: Option<&'a str>,
    pub(crate) login: Option<&'a RegistryLogin>,
    pub(crate) pins: Option<&'a PinClient>,
    /// The number of the latest `apply --pull` of a service that uses the name, or 0.
    pub(crate) pull: u32,
    /// Counts the engine's progress messages.
    pub(crate) progress: &'a AtomicU64,
}

/// An image, as the engine describes it.
pub(crate) struct Provided {
    pub(crate) image: Value,
    /// Whether the site keeps it, although its version has another one elsewhere.
    pub(crate) differs: bool,
}

impl Provided {
    pub(crate) fn describe_difference(&self, name: &str) -> Option<String> {
        self.differs.then(|| format!("it keeps another '{name}' than other sites have, until `longshore apply --pull`"))
    }
}

impl Engine {
    /// Asks an image's registry whether this machine could pull it. Downloads no layer.
    async fn look_up(&self, name: &str, login: Option<&RegistryLogin>) -> Result<Value, Error> {
        let ask = async |login: Option<&RegistryLogin>| {
            let request = self.get(&format!("/distribution/{}/json", with_tag(name))).timeout(LOOKUP_TIMEOUT);
            login
                .into_iter()
                .fold(request, |request, login| request.header("x-registry-auth", &login.header()))
                .call()
                .await
        };
        let may_be_for_other = login.is_some_and(|login| login.may_be_for_other);
        match ask(login.filter(|login| !login.may_be_for_other)).await {
            Err(error) if may_be_for_other && failure_of(&error) == PullFailure::Unauthorized => ask(login).await,
            result => result,
        }
    }

    /// Says why this machine could not pull an image, if that is so.
    pub(crate) async fn find_pull_obstacle(&self, name: &str, login: Option<&RegistryLogin>) -> Option<&'static str> {
        let error = self.look_up(name, login).await.err()?;
        // Podman does not have that route.
        let version = self.get("/version").call().await.ok()?;
        if elements(&version["Components"]).iter().any(|it| it["Name"] == "Podman Engine") {
            return None;
        }
        Some(match failure_of(&error) {
            _ if matches!(error, Error::NoResponse(_)) => "its registry did not answer",
            PullFailure::Unreachable => "its registry did not answer",
            PullFailure::Unauthorized if login.is_some() => "its registry refuses the `registry_login`",
            PullFailure::Unauthorized => "it needs a `registry_login`, or is in no registry",
            PullFailure::Other | PullFailure::NoSpace => "its registry does not offer it",
        })
    }
}

impl Pull<'_> {
    /// Returns the image that this archive got first, even if its tag has moved or a prune has taken its names.
    pub(crate) async fn pin(&self) -> Result<Provided, Error> {
        let pin = self.pin_name();
        let path = choice::choice_path(self.archives(), &pin);
        let earlier = Choice::read(&path);
        let Provided { image, differs } = match (self.find(&pin).await?, self.find_choice(earlier.as_ref()).await?) {
            (Some(image), _) | (_, Some(image)) => {
                Provided { image, differs: earlier.as_ref().is_some_and(|it| it.differs) }
            }
            _ => Box::pin(self.resolve()).await?,
        };
        let id = image["Id"].as_str().unwrap_or_default();
        let choice = Choice { id: id.to_owned(), differs };
        if earlier.as_ref() != Some(&choice) {
            // A full disk must not keep a task from starting.
            let _ = choice.write(&path);
        }
        mark_used(self.archives(), &self.archive_name());
        // The pin keeps an image whose tag has moved. But removing it would delete one that has no other name.
        let has_name = !tags(&image).is_empty() || !elements(&image["RepoDigests"]).is_empty();
        if has_name && !tags(&image).contains(&pin) {
            self.engine.tag(id, &pin).await?;
        }
        Ok(Provided { image, differs })
    }

    async fn find_choice(&self, choice: Option<&Choice>) -> Result<Option<Value>, Error> {
        match choice {
            Some(choice) => self.find(&choice.id).await,
            None => Ok(None),
        }
    }

    /// Makes sure that the engine has an image of this name, and records it if the worker has pulled it.
    async fn fetch(&self, name: &str, policy: PullPolicy) -> Result<Value, Error> {
        let records = Record::read_all(self.archives());
        let existing = self.find(name).await?.filter(|image| self.has_platform(image));
        let is_foreign = existing.as_ref().is_some_and(|image| !is_recorded(&records, image));
        let (image, is_new) = match (existing, policy) {
            (Some(image), _) if is_from_archive(&image) => {
                return Err(Error::other("the image was loaded from a different app archive and cannot be used"));
            }
            (None, PullPolicy::Never) => return Err(Error::other("this machine lacks it, and `pull_policy` is never")),
            (None, _) | (_, PullPolicy::Always) => self.download(name).await?,
            (Some(image), _) => return Ok(image),
        };
        if is_new || is_recorded(&records, &image) {
            let mut record = self.new_record(&records);
            record.id = image["Id"].as_str().map(str::to_owned);
            record.pin = archive_tag(self.archive, &format!("{} {}", self.name, image["Id"]));
            record.keeps_name |= is_foreign;
            record.reference = self.digests_of(&image).first().map(|digest| self.reference(*digest));
            // A full disk must not keep a task from starting. The image then stays on the machine.
            let _ = Record { is_download: true, ..record }.write(self.archives());
        }
        Ok(image)
    }

    fn new_record(&self, records: &[Record]) -> Record {
        let name = with_tag(self.name);
        Record {
            archive: self.archive_name(),
            pin: self.pin_name(),
            id: None,
            keeps_name: records.iter().any(|record| record.keeps_name && record.name == name),
            name,
            reference: None,
            pull: None,
            is_download: false,
        }
    }

    /// The containerd image store may describe an image as empty.
    fn has_platform(&self, image: &Value) -> bool {
        self.platform
            .and_then(architecture_of)
            .is_none_or(|it| image["Architecture"] == it || image["Architecture"] == "")
    }

    /// Pulls an image. Also returns whether the engine lacked it before, or had it only under names that a worker gives.
    async fn download(&self, name: &str) -> Result<(Value, bool), Error> {
        let before = self.engine.get("/images/json").call().await?;
        let is_unauthorized =
            |result: &Result<(), Error>| result.as_ref().is_err_and(|it| failure_of(it) == PullFailure::Unauthorized);
        let mut pulled = self.send(name, self.login.filter(|login| !login.may_be_for_other)).await;
        if is_unauthorized(&pulled) && self.login.is_some_and(|login| login.may_be_for_other) {
            pulled = self.send(name, self.login).await;
        }
        if is_unauthorized(&pulled) {
            let advice = if self.login.is_some() {
                "check the secret of `registry_login`"
            } else {
                "if it is private, set `registry_login` for its registry"
            };
            pulled = pulled.map_err(|error| Error::other(&format!("{advice}: {error}")));
        }
        pulled?;
        let image = self.engine.image(name).await?;
        let is_new = !elements(&before).iter().any(|other| other["Id"] == image["Id"] && !is_from_archive(other));
        Ok((image, is_new))
    }

    async fn send(&self, name: &str, login: Option<&RegistryLogin>) -> Result<(), Error> {
        let mut request = self.engine.post("/images/create").query("fromImage", name);
        if let Some(platform) = self.platform {
            request = request.query("platform", platform);
        }
        if let Some(login) = login {
            request = request.header("x-registry-auth", &login.header());
        }
        let stalled = "the pull has stalled; check this machine's connection to the registry";
        let pull = async {
            let response = request.send().await.map_err(keep_cause)?;
            response.follow_progress(PULL_STALL_TIMEOUT, stalled, self.progress).await
        };
        let Self { engine, progress, .. } = *self;
        Transfer { engine, archives: self.archives(), pin: &self.pin_name(), progress, size: 0 }
            .run(Box::pin(pull))
            .await
    }

    async fn find(&self, name: &str) -> Result<Option<Value>, Error> {
        match self.engine.image(name).await {
            Err(error) if error.is_not_found() => Ok(None),
            image => image.map(Some),
        }
    }

    fn full_name(&self) -> Result<String, Error> {
        let name = self.name;
        // The name becomes part of a URL.
        if name.contains("..") || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/:@".contains(&byte)) {
            return Err(Error::other("invalid image name"));
        }
        // Without a tag the engine would pull all tags.
        Ok(with_tag(name))
    }

    fn pin_name(&self) -> String {
        archive_tag(self.archive, &format!("{} {}", self.name, self.platform.unwrap_or_default()))
    }

    fn archive_name(&self) -> String {
        self.archive.file_name().unwrap_or_default().display().to_string()
    }

    fn archives(&self) -> &Path {
        self.archive.parent().unwrap_or(self.archive)
    }
}

fn is_recorded(records: &[Record], image: &Value) -> bool {
    records.iter().any(|record| image["Id"].as_str() == record.id.as_deref())
}

fn is_from_archive(image: &Value) -> bool {
    let tags = tags(image);
    // Podman gives a loaded image a digest under each of its names.
    let mut names =
        tags.iter().map(String::as_str).chain(elements(&image["RepoDigests"]).iter().filter_map(Value::as_str));
    !tags.is_empty()
        && names.all(|name| name.starts_with(ARCHIVE_IMAGE_PREFIX) || name.starts_with(display_name::PREFIX))
}

/// Gives the archive `to` the images of `from`, for a version that takes over without being prepared. Blocks.
pub(crate) fn share_images(archives: &Path, from: Digest, to: Digest) -> std::io::Result<()> {
    let (from, archive) = (from.to_string(), to.to_string());
    choice::share(archives, &from, &archive)?;
    mark_used(archives, &archive);
    let mut records = Record::read_all(archives).into_iter().filter(|it| it.archive == from && !it.is_download);
    records.try_for_each(|record| {
        let pin = record.shared_pin(&archives.join(&archive));
        Record { archive: archive.clone(), pin, ..record }.write(archives)
    })
}

/// Removes the pulled images that no archive in `needed` uses, and no container.
pub(crate) async fn remove_unneeded(engine: &Engine, archives: &Path, needed: &BTreeSet<Digest>) -> Result<(), Error> {
    let is_needed = |record: &Record| needed.iter().any(|digest| digest.to_string() == record.archive);
    let (kept, unneeded): (Vec<_>, Vec<_>) = Record::read_all(archives).into_iter().partition(is_needed);
    let mut result = Ok(());
    for mut record in unneeded {
        if let Some(id) = record.id.take() {
            let is_shared = kept.iter().any(|other| other.id.as_ref() == Some(&id) && other.name == record.name);
            let removed = if is_shared { Ok(true) } else { remove(engine, &record, &id).await };
            if !matches!(removed, Ok(true)) {
                result = result.and(removed.map(drop));
                continue;
            }
            // The version's pin goes last, because the engine deletes an image with its last name.
            let _ = engine.request(Method::DELETE, &format!("/images/{}", record.pin)).call().await;
            record.write(archives)?;
        }
        if !is_remembered(archives, &record.archive) {
            crate::reserve::remove_file(&record_path(archives, &record.pin))?;
        }
    }
    choice::remove_orphans(archives, |digest| is_remembered(archives, digest))?;
    result
}

/// Removes the names that a pull has given to the image `id`. Returns false if the machine still uses it.
async fn remove(engine: &Engine, record: &Record, id: &str) -> Result<bool, Error> {
    let containers = engine.get("/containers/json?all=true").call().await?;
    if elements(&containers).iter().any(|container| container["ImageID"] == id) {
        return Ok(false);
    }
    if record.keeps_name && engine.image(&record.name).await.is_ok_and(|image| image["Id"] == id) {
        return Ok(false);
    }
    for name in std::iter::once(&record.name).chain(&record.reference) {
        let Ok(image) = engine.image(name).await else { continue };
        // With a digest, the containerd image store also removes the image's tags in that repository.
        // That store also lists the digest itself among the tags.
        let is_sibling = |tag: &String| {
            !tag.starts_with(display_name::PREFIX) && !tag.contains('@') && is_same_repository(tag, name)
        };
        let takes_tags = name.contains('@') && tags(&image).iter().any(is_sibling);
        if image["Id"] == id && !takes_tags {
            engine.request(Method::DELETE, &format!("/images/{name}")).call().await?;
        }
    }
    Ok(true)
}
