//! Packs an app's directory into an archive.

mod collect;
mod warnings;

use crate::app_toml::{self, APP_TOML, AppToml};
use crate::troy::{self, Libraries, MAIN_TROY, TROY};
use crate::{ArchiveError, Hashing, Limits, link, manifest, template, timetable};
use collect::Selection;
use longshore_wire::Digest;
use longshore_wire::app::{FileEntry, LINKS_FORMAT, MANIFEST_FORMAT, MANIFEST_NAME, Manifest, check_name};
use longshore_wire::level::SAFE_CHANGES;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;
use std::process::Command;
use tar::{Builder, EntryType, Header};

/// File name prefix of an archive that is still being written. Such files are excluded, because the output may be
/// inside the directory that is being packed.
pub const TEMP_FILE_PREFIX: &str = ".longshore-pack-";

/// Options for [`pack`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PackOptions {
    /// Overrides the app name in `app.toml`.
    pub name: Option<String>,
}

/// The result of a successful [`pack`].
#[derive(Debug, Clone, PartialEq)]
pub struct PackReport {
    /// The manifest in the archive.
    pub manifest: Manifest,
    /// SHA-256 of the archive.
    pub digest: Digest,
    /// Size of the archive in bytes.
    pub size: u64,
    /// Warnings to display to the user.
    pub warnings: Vec<String>,
    /// Other messages for the user: when each scheduled flow would run.
    pub notes: Vec<String>,
}

/// Runs the app's build command, if it has one, and packs the directory `dir` into `out`.
///
/// The archive contains the paths listed in `include`, or by default all files, including hidden ones. It excludes
/// `.git` at any depth, and packing's own output at the top level: `app.json`, `NAME.tar`, and names that start with
/// [`TEMP_FILE_PREFIX`]. A Troy app also gets the libraries that it uses. The output depends only on file names,
/// contents and executable bits.
///
/// # Errors
/// Fails if the directory is not an app, contains a special file or a link that points outside it, exceeds the default
/// [`Limits`], or cannot be read.
pub fn pack(dir: &Path, options: &PackOptions, out: &mut impl Write) -> Result<PackReport, ArchiveError> {
    let mut app = read_app_toml(dir)?;
    let name = app_name(dir, options, &app)?;
    app.normalize_secrets(&name)?;
    run_build_command(dir, &app.build)?;
    let libraries = if app.runtime == TROY { troy::add_flows(dir, &mut app)? } else { Libraries::new() };
    let mut warnings = app.warnings();
    warnings.extend(check_syntax(dir, &mut app)?);
    let notes = app.describe_schedules(jiff::Timestamp::now().as_millisecond().unsigned_abs());
    let limits = Limits::default();
    let mut files = Vec::new();
    let selection = Selection::new(dir, &name, &app.include)?;
    selection.collect("", &limits, &mut files)?;
    // A module under a symlinked directory replaces the file that its path resolves to.
    let by_path = files.iter().map(|file| (file.path.as_str(), file)).collect();
    let libraries: Libraries =
        libraries.into_iter().map(|(path, text)| (link::resolve(&by_path, &path).unwrap_or(path), text)).collect();
    files.retain(|file| !libraries.contains_key(&file.path));
    files.extend(libraries.iter().map(|(path, text)| manifest::entry(path, text.as_bytes())));
    files.sort_by(|one, other| one.path.cmp(&other.path));
    app.set_watch_digests(&files)?;
    let sha256 = manifest::index_digest(&files);
    let AppToml { runtime, flows, requests, .. } = app;
    let fits_format_1 = |file: &FileEntry| file.link.is_none() && fits_ustar(&file.path);
    let format = if files.iter().all(fits_format_1) { MANIFEST_FORMAT } else { LINKS_FORMAT };
    let manifest = Manifest { format, name, sha256, runtime, flows, requests, files };
    manifest::check(&manifest, &limits)?;
    manifest::check_templated_executables(&manifest)?;
    let (digest, size) = write_archive(dir, &libraries, &manifest, &limits, out)?;
    warnings.extend(warnings::find(&selection, &manifest.files));
    Ok(PackReport { manifest, digest, size, warnings, notes })
}

fn read_app_toml(dir: &Path) -> Result<AppToml, ArchiveError> {
    let path = dir.join(APP_TOML);
    match longshore_input::read_text(&path) {
        Ok(text) => app_toml::parse(&path, &text.replace("\r\n", "\n")),
        Err(error) if error.kind() == ErrorKind::NotFound && dir.join(MAIN_TROY).exists() => {
            Ok(AppToml { runtime: TROY.to_owned(), ..AppToml::default() })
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
        let executable =
            if app.runtime == manifest::EXEC { flow.settings.entry.first().map(String::as_str) } else { None };
        let probe = flow.settings.health.as_ref().map(|health| &health.probe);
        let templates = template::Templates {
            dir,
            flow: name,
            executable,
            probe,
            env: &flow.settings.env,
            files: &flow.settings.files,
            syntax_level: SAFE_CHANGES,
        };
        let secrets: Vec<&str> = flow.secrets.iter().map(|declared| template::secret_name(declared)).collect();
        let findings = template::check_templates(&templates, &flow.args, &secrets)?;
        if findings.needs_extended_syntax
            || flow.settings.schedule.as_ref().is_some_and(timetable::needs_extended_syntax)
        {
            flow.settings.syntax_level = SAFE_CHANGES;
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
fn app_name(dir: &Path, options: &PackOptions, app: &AppToml) -> Result<String, ArchiveError> {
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
    Ok(name.trim_matches(['-', '_']).to_owned())
}

fn write_archive(
    dir: &Path,
    libraries: &Libraries,
    manifest: &Manifest,
    limits: &Limits,
    out: impl Write,
) -> Result<(Digest, u64), ArchiveError> {
    let mut json = serde_json::to_vec_pretty(manifest).expect("a manifest can always be written as JSON");
    if json.len() as u64 >= limits.max_manifest_bytes {
        json = serde_json::to_vec(manifest).expect("a manifest can always be written as JSON");
    }
    json.push(b'\n');
    let size = json.len() as u64;
    if size > limits.max_manifest_bytes {
        let what = format!("the list of the app's {} files ({MANIFEST_NAME})", manifest.files.len());
        return Err(ArchiveError::TooLarge { what, limit: limits.max_manifest_bytes });
    }
    let write_error = |source| ArchiveError::io("archive", source);
    let mut archive = Builder::new(Hashing::new(out));
    append(&mut archive, &manifest::entry(MANIFEST_NAME, &json), json.as_slice()).map_err(write_error)?;
    for file in &manifest.files {
        if let Some(text) = libraries.get(&file.path) {
            append(&mut archive, file, text.as_bytes()).map_err(write_error)?;
            continue;
        }
        if file.link.is_some() || manifest::is_empty_marker(file) {
            append(&mut archive, file, io::empty()).map_err(write_error)?;
            continue;
        }
        let path = dir.join(&file.path);
        let file_error = |source| ArchiveError::io(path.display(), source);
        // Reading one extra byte is enough to detect that the file has grown.
        let mut content = Hashing::new(File::open(&path).map_err(file_error)?.take(file.size + 1));
        append(&mut archive, file, &mut content).map_err(file_error)?;
        if content.finish().0 != file.sha256 {
            return Err(ArchiveError::Changed(file.path.clone()));
        }
    }
    let mut out = archive.into_inner().map_err(write_error)?;
    out.flush().map_err(write_error)?;
    let (digest, size) = out.finish();
    if size > limits.max_bytes {
        return Err(ArchiveError::TooLarge { what: "the archive".to_owned(), limit: limits.max_bytes });
    }
    Ok((digest, size))
}

/// Whether the path fits in a ustar header without a GNU long-name extension.
fn fits_ustar(path: &str) -> bool {
    Header::new_ustar().set_path(path).is_ok()
}

/// Appends an entry with normalized metadata: uid, gid and mtime are 0, and the mode is 0644 or 0755.
fn append(archive: &mut Builder<impl Write>, file: &FileEntry, content: impl Read) -> io::Result<()> {
    let mut header = if fits_ustar(&file.path) { Header::new_ustar() } else { Header::new_gnu() };
    header.set_mode(if file.executable { 0o755 } else { 0o644 });
    header.set_mtime(0);
    header.set_uid(0);
    header.set_gid(0);
    if let Some(target) = &file.link {
        header.set_entry_type(EntryType::Symlink);
        header.set_size(0);
        return archive.append_link(&mut header, &file.path, target);
    }
    header.set_entry_type(EntryType::Regular);
    header.set_size(file.size);
    archive.append_data(&mut header, &file.path, content)
}
