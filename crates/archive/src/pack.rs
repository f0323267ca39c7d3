//! Packs an app's directory into an archive.

mod build_context;
mod checkout;
mod collect;
mod compose;
mod docker;
mod ignored;
mod images;
mod largest;
mod private;
mod pulls;
mod refusal;
mod screen;
mod size;
mod warnings;

pub use collect::is_metadata;
pub use compose::ProjectError;
pub use pulls::{BaseImages, PullRequest};

use crate::app_toml::{self, APP_TOML, AppToml};
use crate::digest::buffered;
use crate::parts::StoredImage;
use crate::troy::{self, Libraries, MAIN_TROY};
use crate::{ArchiveError, Hashing, Limits, layout, link, manifest, template, timetable};
use collect::Selection;
use compose::Projects;
use images::Images;
use longshore_wire::Digest;
use longshore_wire::Runtime;
use longshore_wire::app::{
    FileEntry, HUGE_FORMAT, LARGE_FORMAT, LINKS_FORMAT, MANIFEST_FORMAT, MAX_SMALL_ARCHIVE_BYTES,
    MAX_SMALL_MANIFEST_BYTES, Manifest, check_name,
};
use longshore_wire::level::SAFE_CHANGES;
use longshore_wire::version::DataMounts;
use refusal::Findings;
use screen::Screen;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead as _, ErrorKind, Read, Seek, Write};
use std::path::Path;
use std::process::Command;

/// File name prefix of an archive that is still being written. Such files are excluded, because the output may be
/// inside the directory that is being packed.
pub const TEMP_FILE_PREFIX: &str = ".longshore-pack-";

/// Options for [`pack`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PackOptions {
    /// Overrides the app name in `app.toml`.
    pub name: Option<String>,
    pub pull: PullRequest,
}

/// What is known of the cluster that will get an archive.
#[derive(Debug, Default)]
pub struct Destination {
    /// The CPUs of the workers that can run projects, as images name them.
    pub architectures: BTreeSet<String>,
}

/// Asks the cluster that will get an archive. Packing does so only for an app with images, and at most once.
pub struct Cluster<'a> {
    /// The error is a message for users.
    pub destination: &'a dyn Fn() -> Result<Destination, String>,
    /// Returns the images of this app that an upload can refer to.
    pub images: &'a dyn Fn(&str) -> Vec<StoredImage>,
    /// Returns the images that this app's next version keeps. The error is a message for users.
    pub base_images: &'a dyn Fn(&str) -> Result<BaseImages, String>,
}

/// The caller's side of one packing.
struct Session<'a> {
    on_progress: &'a mut dyn FnMut(PackProgress),
    cluster: &'a Cluster<'a>,
    app: &'a str,
    destination: OnceCell<Result<Destination, String>>,
    stored_images: OnceCell<Vec<StoredImage>>,
    base_images: OnceCell<Result<BaseImages, String>>,
    pull: &'a PullRequest,
    /// See [`PackReport::services`].
    services: BTreeSet<String>,
}

impl<'a> Session<'a> {
    fn new(
        app: &'a str,
        pull: &'a PullRequest,
        cluster: &'a Cluster<'a>,
        on_progress: &'a mut dyn FnMut(PackProgress),
    ) -> Self {
        let (destination, stored_images, base_images, services) = Default::default();
        Self { on_progress, cluster, app, destination, stored_images, base_images, pull, services }
    }

    fn destination(&self) -> Result<&Destination, ProjectError> {
        self.destination
            .get_or_init(self.cluster.destination)
            .as_ref()
            .map_err(|message| ProjectError::Destination(message.clone()))
    }

    fn stored_images(&self) -> &[StoredImage] {
        self.stored_images.get_or_init(|| (self.cluster.images)(self.app))
    }
}

/// The result of a successful [`pack`].
#[derive(Debug, Clone, PartialEq)]
pub struct PackReport {
    /// The manifest in the archive.
    pub manifest: Manifest,
    /// SHA-256 of the archive, unless images are omitted.
    pub digest: Digest,
    /// The digests of the image files that the cluster has. The output has holes in their place.
    pub omitted_images: BTreeSet<Digest>,
    /// Size of the archive in bytes.
    pub size: u64,
    /// Whether the app has its name only from its directory.
    pub is_named_after_dir: bool,
    /// Warnings to display to the user.
    pub warnings: Vec<String>,
    /// Other messages for the user: when each scheduled flow would run, and what was left out.
    pub notes: Vec<String>,
    /// Where the project of each Compose flow keeps data.
    pub mounts: BTreeMap<String, DataMounts>,
    /// The names that [`PackOptions::pull`] can have: the Compose services, and the flows of the runtime `docker`.
    pub services: BTreeSet<String>,
}

/// A step of packing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PackPhase {
    /// Docker is saving an image. Progress is counted in bytes, and the total is not known.
    Saving,
    /// That image's layers are being decompressed and checked. Progress is counted in bytes.
    Checking,
    /// The directory is being listed. Progress is counted in files, and the total is not known yet.
    Listing,
    /// The files are being hashed for the manifest. Progress is counted in bytes.
    Hashing,
    /// The files are being written to the archive. Progress is counted in bytes.
    Writing,
}

/// How far packing has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PackProgress {
    pub phase: PackPhase,
    pub done: u64,
    /// The value of `done` at the end of the phase, or 0 if it is not known.
    pub total: u64,
}

/// Reports the progress of one phase to the caller of [`pack_with_progress`].
struct Meter<'a> {
    progress: PackProgress,
    on_progress: &'a mut dyn FnMut(PackProgress),
}

impl<'a> Meter<'a> {
    fn new(phase: PackPhase, total: u64, on_progress: &'a mut dyn FnMut(PackProgress)) -> Self {
        Self { progress: PackProgress { phase, done: 0, total }, on_progress }
    }

    fn add(&mut self, amount: u64) {
        self.progress.done += amount;
        (self.on_progress)(self.progress);
    }

    /// Copies about `size` bytes from `reader` to `out`, and counts them as progress. Returns their number.
    fn copy(&mut self, reader: impl Read, size: u64, out: &mut impl Write) -> io::Result<u64> {
        let (mut reader, mut total) = (buffered(reader, size), 0);
        while let bytes @ [_, ..] = reader.fill_buf()? {
            out.write_all(bytes)?;
            let count = bytes.len();
            reader.consume(count);
            total += count as u64;
            self.add(count as u64);
        }
        Ok(total)
    }

    /// Like [`Meter::copy`], and also returns the digest.
    fn copy_hashing(&mut self, reader: impl Read, size: u64, out: &mut impl Write) -> io::Result<(Digest, u64)> {
        let mut reader = Hashing::new(reader);
        self.copy(&mut reader, size, out)?;
        Ok(reader.finish())
    }
}

/// Runs the app's build command, if it has one, and packs the directory `dir` into `out`.
///
/// The archive contains the paths listed in `include`, or by default all files, including hidden ones. It excludes
/// `.git` at any depth, and packing's own output at the top level: `app.json`, `NAME.tar`, and names that start with
/// [`TEMP_FILE_PREFIX`], and what git ignores below a writable mount. A Troy app also gets the libraries that it uses, and a Compose project its images. The output
/// depends only on file names, contents and executable bits.
///
/// # Errors
/// Fails if the directory is not an app, contains a private or special file or a link that points outside it, exceeds the default
/// [`Limits`], or cannot be read.
pub fn pack(dir: &Path, options: &PackOptions, out: &mut impl Write) -> Result<PackReport, ArchiveError> {
    let cluster = Cluster {
        destination: &|| Ok(Destination::default()),
        images: &|_| Vec::new(),
        base_images: &|_| Ok(BaseImages::default()),
    };
    let io_error = |source| ArchiveError::io("archive", source);
    let mut file = io::BufWriter::new(tempfile::tempfile().map_err(io_error)?);
    let report = pack_with_progress(dir, options, &mut file, &cluster, &mut |_| {})?;
    file.rewind().and_then(|()| io::copy(file.get_mut(), out)).and_then(|_| out.flush()).map_err(io_error)?;
    Ok(report)
}

/// Like [`pack`], and calls `on_progress` as it goes. The first call follows the build command.
///
/// # Errors
/// As [`pack`].
pub fn pack_with_progress(
    dir: &Path,
    options: &PackOptions,
    out: &mut (impl Write + Seek),
    cluster: &Cluster<'_>,
    on_progress: &mut dyn FnMut(PackProgress),
) -> Result<PackReport, ArchiveError> {
    let mut app = read_app_toml(dir)?;
    let name = app_name(dir, options, &app)?;
    app.normalize_secrets(&name)?;
    app.resolve_services(&name)?;
    run_build_command(dir, &app.build)?;
    let has_troy =
        app.runtime == Runtime::Troy || app.flows.values().any(|flow| app.runtime_of(flow) == &Runtime::Troy);
    let mut warnings = Vec::new();
    let libraries = if has_troy { troy::add_flows(dir, &mut app, &mut warnings)? } else { Libraries::new() };
    app.check_pitfalls()?;
    warnings.extend(app.warnings());
    warnings.extend(check_syntax(dir, &mut app)?);
    let mut notes = app.describe_schedules(jiff::Timestamp::now().as_millisecond().unsigned_abs());
    let limits = Limits::default();

    let selection = Selection::new(dir, &name, &app)?;
    let mut session = Session::new(&name, &options.pull, cluster, on_progress);
    session.add_container_pulls(&mut app)?;
    let projects = compose::add_projects(&selection, &name, &mut app, &mut session)?;
    let (mut files, findings) = collect_files(&selection, &mut app, &projects, session.on_progress)?;
    notes.extend(findings.describe_left_out());
    let Projects { mut images, mounts, warnings: of_projects, .. } = projects;
    warnings.extend(of_projects);
    // `pack_images` needs the same feature level as a huge archive.
    warnings.extend(size::fit(&files, &mut images)?);
    let services = session.services;
    files.extend(images.entries());
    // A module under a symlinked directory replaces the file that its path resolves to.
    let by_path = files.iter().map(|file| (file.path.as_str(), file)).collect();
    let libraries: Libraries =
        libraries.into_iter().map(|(path, text)| (link::resolve(&by_path, &path).unwrap_or(path), text)).collect();
    files.retain(|file| !libraries.contains_key(&file.path));
    files.extend(libraries.iter().map(|(path, text)| manifest::entry(path, text.as_bytes())));
    files.sort_by(|one, other| one.path.cmp(&other.path));
    app.set_watch_digests(&files)?;
    let sha256 = manifest::index_digest(&files);
    let is_named_after_dir = options.name.is_none() && app.name.is_none();
    let AppToml { runtime, flows, requests, .. } = app;
    let fits_format_1 = |file: &FileEntry| file.link.is_none() && layout::fits_ustar(&file.path);
    let format = if files.iter().all(fits_format_1) { MANIFEST_FORMAT } else { LINKS_FORMAT };
    let mut manifest = Manifest { format, name: name.clone(), sha256, runtime, flows, requests, files };
    manifest::check(&manifest, &limits)?;
    manifest::check_templated_executables(&manifest)?;
    let (json, size) = encode_for_size(&mut manifest, &limits)?;
    let meter = Meter::new(PackPhase::Writing, manifest.files.iter().map(layout::content_len).sum(), on_progress);
    let digest = write_archive(dir, (&libraries, &images), (&json, &manifest.files), meter, out)?;
    warnings.extend(warnings::find(&selection.root, &manifest));
    Ok(PackReport {
        manifest,
        digest,
        omitted_images: images.omitted(),
        size,
        is_named_after_dir,
        warnings,
        notes,
        mounts,
        services,
    })
}

/// Hashes the files that were meant to ship, and adapts the flows to what was left out or is private.
fn collect_files(
    selection: &Selection,
    app: &mut AppToml,
    projects: &Projects,
    on_progress: &mut dyn FnMut(PackProgress),
) -> Result<(Vec<FileEntry>, Findings), ArchiveError> {
    let mut screen = Screen::new(selection, app, projects);
    let files = selection.collect(&Limits::default(), &mut screen, on_progress)?;
    screen.verdict()?;
    build_context::check(&projects.build_contexts, &projects.images, &screen)?;
    checkout::check(&selection.root, &files)?;
    let findings = screen.into_findings();
    projects.keep_modes(app, &findings.private_files)?;
    for watched in app.watch.values_mut() {
        watched.retain(|path| !Path::new(path).ancestors().any(|it| findings.left_out.contains(it)));
    }
    Ok((files, findings))
}

pub(crate) fn read_app_toml(dir: &Path) -> Result<AppToml, ArchiveError> {
    if dir.is_file() {
        let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        return Err(ArchiveError::NotADirectory { file: dir.to_owned(), dir: parent.to_owned() });
    }
    let path = dir.join(APP_TOML);
    match longshore_input::read_text(&path) {
        Ok(text) => app_toml::parse(&path, &text.replace("\r\n", "\n")),
        Err(error) if error.kind() == ErrorKind::NotFound && dir.join(MAIN_TROY).exists() => {
            Ok(AppToml { runtime: Runtime::Troy, ..AppToml::default() })
        }
        Err(error) if error.kind() == ErrorKind::NotFound && crate::compose::has_default_file(dir) => {
            Ok(AppToml::for_compose_file())
        }
        Err(error) if error.kind() == ErrorKind::NotFound && dir.is_dir() => {
            Err(ArchiveError::NoAppToml(dir.to_owned()))
        }
        Err(error) => Err(ArchiveError::io(path.display(), error)),
    }
}

/// Checks the templates of each flow, and records the syntax level that they and its schedule need. Returns warnings.
fn check_syntax(dir: &Path, app: &mut AppToml) -> Result<Vec<String>, ArchiveError> {
    let mut warnings = Vec::new();
    for (name, flow) in &mut app.flows {
        let invalid = |reason| ArchiveError::ManifestInvalid(format!("flow '{name}': {reason}"));
        template::check_names(&flow.settings.env, &flow.settings.files).map_err(invalid)?;
        let is_exec = *flow.runtime.as_ref().unwrap_or(&app.runtime) == Runtime::Exec;
        let executable = if is_exec { flow.settings.entry.first().map(String::as_str) } else { None };
        let probe = flow.settings.health.as_ref().map(|health| &health.probe);
        let templates = template::Templates {
            dir,
            flow: name,
            executable,
            probe,
            env: &flow.settings.env,
            files: &flow.settings.files,
            serves: &flow.settings.serves,
            adopt: flow.settings.adopt.as_deref(),
            syntax_level: SAFE_CHANGES,
        };
        let secrets: Vec<&str> = flow.secrets.iter().map(|declared| template::secret_name(declared)).collect();
        let uses: Vec<&String> = flow.settings.uses.keys().collect();
        let findings = template::check_templates(&templates, &flow.args, &secrets, &uses)?;
        if findings.needs_extended_syntax
            || flow.settings.schedule.as_ref().is_some_and(timetable::needs_extended_syntax)
        {
            flow.settings.syntax_level = SAFE_CHANGES;
        }
        if let Some(mistake) = findings.mistakes.into_iter().next() {
            return Err(ArchiveError::Refused(mistake));
        }
        warnings.extend(findings.warnings);
    }
    Ok(warnings)
}

fn run_build_command(dir: &Path, command: &[String]) -> Result<(), ArchiveError> {
    let Some((executable, args)) = command.split_first() else { return Ok(()) };
    let failed = |reason: String| ArchiveError::Build { command: command.join(" "), reason };
    // Redirect to stderr, because stdout is reserved for the caller's output.
    match Command::new(executable).args(args).current_dir(dir).stdout(io::stderr()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(failed(status.to_string())),
        Err(error) => Err(failed(error.to_string())),
    }
}

/// Returns the validated app name from the options, or else from `app.toml`, or else from the directory's name.
pub(crate) fn app_name(dir: &Path, options: &PackOptions, app: &AppToml) -> Result<String, ArchiveError> {
    let invalid = |reason| ArchiveError::AppToml { file: dir.join(APP_TOML), line: 1, reason };
    let name = match options.name.as_ref().or(app.name.as_ref()) {
        Some(name) => name.clone(),
        None => app_name_from_dir(dir)?,
    };
    check_name("app", &name).map_err(invalid)?;
    Ok(name)
}

fn app_name_from_dir(dir: &Path) -> Result<String, ArchiveError> {
    let canonical = dir.canonicalize().map_err(|error| ArchiveError::io(dir.display(), error))?;
    let name = canonical.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let name = name.replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_', "-");
    let name = name.trim_matches(['-', '_']);
    check_name("app", name).map_err(|_| ArchiveError::NoAppName(canonical))?;
    Ok(name.to_owned())
}

/// Returns `app.json` and the size of the archive, which may raise its format.
fn encode_for_size(manifest: &mut Manifest, limits: &Limits) -> Result<(Vec<u8>, u64), ArchiveError> {
    let mut json = encode_manifest(manifest, limits)?;
    let size = size::of_archive(json.len(), &manifest.files);
    if size > limits.max_bytes {
        return Err(collect::too_many_bytes(manifest.files.iter().map(|file| (file.path.as_str(), file.size)), limits));
    }
    if size > MAX_SMALL_ARCHIVE_BYTES {
        manifest.format = HUGE_FORMAT;
        json = encode_manifest(manifest, limits)?;
    }
    Ok((json, size))
}

/// Returns the content of `app.json`: indented if that fits the small formats, and otherwise compact. Raises the
/// manifest's format if the compact form does not fit either.
fn encode_manifest(manifest: &mut Manifest, limits: &Limits) -> Result<Vec<u8>, ArchiveError> {
    let encode = |manifest: &Manifest, to_json: fn(&Manifest) -> serde_json::Result<Vec<u8>>| {
        let mut json = to_json(manifest).expect("a manifest can always be written as JSON");
        json.push(b'\n');
        json
    };
    // No entry is shorter than its digest, so a long list need not be encoded to know that it does not fit.
    if (manifest.files.len() * size_of::<Digest>()) as u64 <= MAX_SMALL_MANIFEST_BYTES {
        for to_json in [serde_json::to_vec_pretty::<Manifest>, serde_json::to_vec::<Manifest>] {
            let json = encode(manifest, to_json);
            if json.len() as u64 <= MAX_SMALL_MANIFEST_BYTES {
                return Ok(json);
            }
        }
    }
    manifest.format = manifest.format.max(LARGE_FORMAT);
    let json = encode(manifest, serde_json::to_vec::<Manifest>);
    if json.len() as u64 > limits.max_manifest_bytes {
        return Err(ArchiveError::AppTooLarge {
            problem: format!("has a list of file paths that exceeds {} MiB", limits.max_manifest_bytes >> 20),
            largest: largest::by_file_count(manifest.files.iter().map(|file| file.path.as_str())),
        });
    }
    Ok(json)
}

/// Writes the manifest `json` and its `files` to `out`. Returns the digest of what it has written.
fn write_archive(
    dir: &Path,
    (libraries, images): (&Libraries, &Images),
    (json, files): (&[u8], &[FileEntry]),
    mut meter: Meter<'_>,
    out: impl Write + Seek,
) -> Result<Digest, ArchiveError> {
    let write_error = |source| ArchiveError::io("archive", source);
    let mut out = Hashing::new(out);
    let omitted = images.omitted();
    let json_size = json.len() as u64;
    for part in [&layout::manifest_header(json_size).map_err(write_error)?, json, layout::padding(json_size)] {
        out.write_all(part).map_err(write_error)?;
    }
    for file in files {
        out.write_all(&layout::header(file).map_err(write_error)?).map_err(write_error)?;
        if let Some(text) = libraries.get(&file.path) {
            meter.copy(text.as_bytes(), file.size, &mut out).map_err(write_error)?;
        } else if file.path.starts_with(crate::compose::IMAGES_DIR) && omitted.contains(&file.sha256) {
            out.get_mut().seek_relative(file.size.cast_signed()).map_err(write_error)?;
            meter.add(file.size);
        } else if let Some(image) = images.open(&file.path) {
            // Its file has no name, so nothing has changed it.
            image.and_then(|image| meter.copy(image, file.size, &mut out)).map_err(write_error)?;
        } else if layout::content_len(file) > 0 {
            let path = dir.join(&file.path);
            let file_error = |source| ArchiveError::io(path.display(), source);
            // Reading one extra byte is enough to detect that the file has grown.
            let content = File::open(&path).map_err(file_error)?.take(file.size + 1);
            if meter.copy_hashing(content, file.size, &mut out).map_err(file_error)?.0 != file.sha256 {
                return Err(ArchiveError::Changed(file.path.clone()));
            }
        }
        out.write_all(layout::padding(layout::content_len(file))).map_err(write_error)?;
    }
    out.write_all(&layout::END).and_then(|()| out.flush()).map_err(write_error)?;
    Ok(out.finish().0)
}
