//! An archive on its way to the cluster: as a difference if possible, and otherwise whole.

use super::difference::{self, Difference};
use super::{check_size, origin, pack_into, warn_of_outdated_templates};
use crate::client::progress_reader;
use crate::common::source;
use crate::output::Progress;
use anyhow::Context as _;
use longshore_api::Client;
use longshore_api::apps::{self, DeployQuery, Deployed};
use longshore_api::uploads::SendQuery;
use longshore_archive::{PackOptions, PackReport};
use longshore_wire::Digest;
use longshore_wire::app::Manifest;
use longshore_wire::version::VersionDetails;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Seek as _;
use std::path::{Path, PathBuf};

/// A smaller archive is sent whole, which takes fewer round trips.
const MIN_DIFFERENCE_BYTES: u64 = 64 * 1024;

pub(crate) struct AppArchive {
    /// The directory or archive that the user has named.
    pub(crate) source: PathBuf,
    /// `source` itself, or the unnamed temporary file that it was packed into.
    pub(crate) file: File,
    /// The bytes that were sent so far.
    pub(crate) uploaded_bytes: u64,
    /// Set if the file has holes in place of images that the cluster has.
    omitted: Option<(Manifest, BTreeSet<Digest>)>,
    /// How it was packed.
    options: PackOptions,
    difference: Option<Difference>,
    /// Empty for an archive file.
    origins: BTreeSet<String>,
    /// The app's name and the archive's digest, if that name is only its directory's.
    derived_name: Option<(String, Digest)>,
}

impl AppArchive {
    pub(crate) fn open(source: &Path) -> std::io::Result<Self> {
        Ok(Self::new(source, File::open(source)?))
    }

    /// Packs a directory, with all its images. Blocks.
    pub(crate) fn pack_whole(
        dir: &Path,
        options: PackOptions,
        client: Option<&Client>,
    ) -> anyhow::Result<(Self, PackReport)> {
        Self::pack_omitting(dir, options, client, None)
    }

    /// Packs a directory, without the images that the cluster has. Blocks.
    pub(crate) fn pack(
        dir: &Path,
        options: PackOptions,
        client: Option<&Client>,
    ) -> anyhow::Result<(Self, PackReport)> {
        Self::pack_omitting(dir, options, client, client)
    }

    fn pack_omitting(
        dir: &Path,
        options: PackOptions,
        client: Option<&Client>,
        holder: Option<&Client>,
    ) -> anyhow::Result<(Self, PackReport)> {
        let mut file = tempfile::tempfile().context("cannot create the temporary app archive")?;
        let stored_images = |app: &str| holder.map(|client| difference::stored_images(client, app)).unwrap_or_default();
        let report = pack_into(dir, &options, client, &mut file, &stored_images)?;
        file.rewind()?;
        let omitted =
            (!report.omitted_images.is_empty()).then(|| (report.manifest.clone(), report.omitted_images.clone()));
        let derived_name = report.is_named_after_dir.then(|| (report.manifest.name.clone(), report.digest));
        Ok((Self { omitted, options, origins: origin::read(dir), derived_name, ..Self::new(dir, file) }, report))
    }

    fn new(source: &Path, file: File) -> Self {
        Self {
            source: source.to_owned(),
            file,
            uploaded_bytes: 0,
            omitted: None,
            options: PackOptions::default(),
            difference: None,
            origins: BTreeSet::new(),
            derived_name: None,
        }
    }

    /// Fails if the app is named after its directory, and another project has that name.
    pub(crate) async fn check_name(&self, client: &Client) -> anyhow::Result<()> {
        let Some((app, digest)) = &self.derived_name else { return Ok(()) };
        origin::check(client, app, &digest.to_string(), &self.origins).await
    }

    /// Returns the SHA-256 of an archive with holes, which only the cluster can compute. `None` for any other.
    pub(crate) async fn find_digest(&mut self, client: &Client) -> anyhow::Result<Option<String>> {
        if self.omitted.is_none() {
            return Ok(None);
        }
        match self.send_difference(client, SendQuery { dry_run: true, ..SendQuery::default() }).await? {
            Some(measured) => Ok(Some(measured.sha256)),
            None => Ok(self.fill_holes(client).await?.map(|digest| digest.to_string())),
        }
    }

    /// Uploads the archive, and makes it a version of its app.
    pub(crate) async fn deploy(&mut self, client: &Client, details: VersionDetails) -> anyhow::Result<Deployed> {
        let context = format!("cannot deploy {}", self.source.display());
        self.file.rewind()?;
        longshore_archive::sniff(&self.file).with_context(|| context.clone())?;
        if !self.source.is_dir() {
            self.file.rewind()?;
            warn_of_outdated_templates(&self.file);
        }
        check_size(self.file.metadata()?.len()).context(context)?;
        self.check_name(client).await?;
        let query = source::to_query(client, VersionDetails { origins: self.origins.clone(), ..details }).await?;
        self.send(client, query).await
    }

    async fn send(&mut self, client: &Client, query: DeployQuery) -> anyhow::Result<Deployed> {
        if (self.file.metadata()?.len() >= MIN_DIFFERENCE_BYTES || self.omitted.is_some())
            && let Some(deployed) = self.send_difference(client, query.clone().into()).await?
        {
            return Ok(deployed);
        }
        self.fill_holes(client).await?;
        let bytes = self.file.metadata()?.len();
        let progress = Progress::new(format!("deploying {}", self.source.display()), bytes);
        let content = progress_reader(self.file.try_clone()?.into(), 0, progress);
        let deployed = client.call(apps::DEPLOY, []).query(&query).upload(content, bytes).await?;
        self.uploaded_bytes += bytes;
        Ok(deployed)
    }

    /// Returns `None` if the cluster needs the whole archive.
    async fn send_difference(&mut self, client: &Client, query: SendQuery) -> anyhow::Result<Option<Deployed>> {
        if self.difference.is_none() {
            let omitted = self.omitted.as_ref().map(|(_, images)| images.clone()).unwrap_or_default();
            self.difference = Difference::encode(client, &self.source, &self.file, omitted).await?;
        }
        let Some(difference) = &self.difference else { return Ok(None) };
        let deployed = difference.send(client, query, &mut self.uploaded_bytes).await?;
        self.difference.take_if(|_| deployed.is_none());
        Ok(deployed)
    }

    /// Packs the directory again if the file has holes, and then returns the archive's digest.
    async fn fill_holes(&mut self, client: &Client) -> anyhow::Result<Option<Digest>> {
        let Some((manifest, _)) = self.omitted.take() else { return Ok(None) };
        let (dir, options, client) = (self.source.clone(), self.options.clone(), client.clone());
        let packing = longshore_spawn::spawn_blocking(move || Self::pack_whole(&dir, options, Some(&client)));
        let (whole, report) = packing.await??;
        let source = self.source.display();
        anyhow::ensure!(report.manifest == manifest, "{source} or one of its images has changed meanwhile; try again");
        self.file = whole.file;
        Ok(Some(report.digest))
    }
}
