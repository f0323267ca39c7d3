//! Parses and validates the manifest, `app.json`.

use crate::settings_error::SettingsError;
use crate::{ArchiveError, Limits, link, path, service, template};
use longshore_wire::Digest;
use longshore_wire::Runtime;
use longshore_wire::app::{
    FileEntry, HUGE_FORMAT, LARGE_FORMAT, LINKS_FORMAT, MANIFEST_FORMAT, MANIFEST_NAME, MAX_SMALL_MANIFEST_BYTES,
    Manifest, check_name, is_installed, is_template,
};
use longshore_wire::health::Probe;
use longshore_wire::secret;
use longshore_wire::site_dir::SiteDir;
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeSet, HashMap};
use std::fmt::Write;

/// An empty file with this name represents an empty directory, and is not unpacked. Unlike a tar directory entry, it is
/// valid in format 1.
pub(crate) const EMPTY_DIR_MARKER: &str = ".longshore-empty";

/// Whether this entry is the placeholder file that represents an empty directory.
pub fn is_empty_marker(file: &FileEntry) -> bool {
    file.size == 0 && file.path.rsplit('/').next() == Some(EMPTY_DIR_MARKER)
}

/// Returns the manifest entry for a regular file with this content.
pub(crate) fn entry(path: &str, content: &[u8]) -> FileEntry {
    let sha256 = Digest(Sha256::digest(content).into());
    FileEntry { path: path.to_owned(), size: content.len() as u64, sha256, executable: false, link: None }
}

/// SHA-256 over the files index: a line `path NUL size NUL l|x|- NUL sha256 LF` for each file, in order.
pub(crate) fn index_digest<'a>(files: impl IntoIterator<Item = &'a FileEntry>) -> Digest {
    let mut index = Sha256::new();
    let mut line = String::new();
    for FileEntry { path, size, sha256, executable, link } in files {
        let mode = if link.is_some() {
            'l'
        } else if *executable {
            'x'
        } else {
            '-'
        };
        line.clear();
        writeln!(line, "{path}\0{size}\0{mode}\0{sha256}").expect("writing to a String cannot fail");
        index.update(&line);
    }
    Digest(index.finalize().into())
}

/// Parses and validates `app.json`.
///
/// # Errors
/// Returns the first validation error.
pub fn parse(json: &[u8], limits: &Limits) -> Result<Manifest, ArchiveError> {
    let invalid = ArchiveError::ManifestInvalid;
    let manifest: Manifest = serde_json::from_slice(json).map_err(|error| invalid(error.to_string()))?;
    if !(MANIFEST_FORMAT..=HUGE_FORMAT).contains(&manifest.format) {
        return Err(invalid(format!(
            "format {} is unknown; this release supports formats up to {HUGE_FORMAT}",
            manifest.format
        )));
    }
    // The format decides which workers get the archive, and older ones cannot read a larger manifest.
    if manifest.format < LARGE_FORMAT && json.len() as u64 > MAX_SMALL_MANIFEST_BYTES {
        return Err(ArchiveError::TooLarge { what: MANIFEST_NAME.to_owned(), limit: MAX_SMALL_MANIFEST_BYTES });
    }
    check(&manifest, limits)?;
    if manifest.sha256 != index_digest(&manifest.files) {
        return Err(invalid("the manifest's sha256 does not match its file list".to_owned()));
    }
    Ok(manifest)
}

/// Validates everything except the index digest.
pub(crate) fn check(manifest: &Manifest, limits: &Limits) -> Result<(), ArchiveError> {
    check_name("app", &manifest.name).map_err(ArchiveError::ManifestInvalid)?;
    check_name("runtime", manifest.runtime.name()).map_err(ArchiveError::ManifestInvalid)?;
    let files = check_files(&manifest.files, limits)?;
    manifest.files.iter().try_for_each(|file| check_link(file, manifest.format))?;
    if manifest.flows.is_empty() && manifest.requests.is_empty() {
        return Err(ArchiveError::ManifestInvalid("the app defines no flows and no requests".to_owned()));
    }
    for (name, flow) in &manifest.flows {
        check_name("flow", name).map_err(ArchiveError::ManifestInvalid)?;
        for topic in &flow.topics {
            longshore_wire::topic::check_name(topic).map_err(ArchiveError::ManifestInvalid)?;
        }
        check_name("runtime", manifest.runtime_of(flow).name()).map_err(ArchiveError::ManifestInvalid)?;
        let invalid = |reason: &str| Err(ArchiveError::ManifestInvalid(format!("flow '{name}' {reason}")));
        let check_source = |source: &String| check_name("instance", source).map_err(SettingsError::Name);
        template::check_names(&flow.settings.env, &flow.settings.files)
            .and_then(|()| check_secrets(&flow.secrets))
            .and_then(|()| service::check(&flow.settings))
            .and_then(|()| flow.settings.data_from.iter().try_for_each(check_source))
            .or_else(|reason| invalid(&format!("is invalid: {reason}")))?;
        if let Some(Err(reason)) = flow.settings.site_dir.as_deref().map(str::parse::<SiteDir>) {
            return invalid(&format!("is invalid: {reason}"));
        }
        if let Some(path) = flow.settings.files.values().find(|path| find_file(&files, path).is_none()) {
            return invalid(&format!("uses the template '{path}', which is not in the archive; add it to `include`"));
        }
        if let Some(path) = flow.settings.compose.iter().find(|path| find_file(&files, path).is_none()) {
            return invalid(&format!("uses the Compose file '{path}', which is not in the archive"));
        }
        if let Some(Probe::Command(words)) = flow.settings.health.as_ref().map(|health| &health.probe)
            && let Some(executable) =
                words.first().filter(|executable| executable.starts_with("./") && !is_template(executable))
        {
            check_executable(format!("the health check of flow '{name}'"), executable, &files)?;
        }
        match (manifest.runtime_of(flow), flow.settings.entry.first(), &flow.settings.image) {
            (Runtime::Exec, None, _) => return invalid("has an empty entry"),
            // Templates are evaluated only during packing and on workers.
            (Runtime::Exec, Some(executable), _) if is_template(executable) => {}
            (Runtime::Exec, Some(executable), _) => check_executable(format!("flow '{name}'"), executable, &files)?,
            (Runtime::Docker, _, None) => return invalid("has no image"),
            (Runtime::Docker, _, Some(image))
                if image.strip_prefix("./").is_some_and(|file| find_file(&files, file).is_none()) =>
            {
                return Err(ArchiveError::ImageMissing { flow: name.clone(), image: image.clone() });
            }
            _ => {}
        }
    }
    for (name, request) in &manifest.requests {
        check_name("request", name).map_err(ArchiveError::ManifestInvalid)?;
        if let Some(flow) = request.flow.as_ref().filter(|flow| !manifest.flows.contains_key(*flow)) {
            return Err(ArchiveError::Refused(format!("requests.{name}.flow: the app has no flow {flow:?}")));
        }
        if manifest.runtime == Runtime::Exec
            && let Some(executable) = request.entry.first()
        {
            check_executable(format!("request '{name}'"), executable, &files)?;
        }
    }
    Ok(())
}

/// Checks that the references to other apps' secrets are well formed, and that templates can tell all secrets apart.
pub(crate) fn check_secrets(declared: &BTreeSet<String>) -> Result<(), SettingsError> {
    let mut by_name = HashMap::new();
    for secret in declared {
        if secret.contains('/') {
            check_declared_secret(secret).map_err(|rule| SettingsError::Name(rule.to_owned()))?;
        }
        let name = template::secret_name(secret);
        if let Some(other) = by_name.insert(name, secret) {
            let (first, second) = (other.clone(), secret.clone());
            return Err(SettingsError::ConflictingSecrets { first, second, name: name.to_owned() });
        }
    }
    Ok(())
}

/// Validates `NAME` or `APP/NAME`. The error omits the text, which may be a secret value typed in the wrong place.
pub(crate) fn check_declared_secret(declared: &str) -> Result<(), &'static str> {
    if declared.split_once('/').is_some_and(|(app, _)| check_name("app", app).is_err()) {
        return Err("a secret must be NAME or APP/NAME, where APP has 1 to 64 of the characters a-z 0-9 - _ .");
    }
    secret::check_name(template::secret_name(declared))
}

/// Checks that a symbolic link's entry is consistent and that its target stays inside the archive.
fn check_link(file: &FileEntry, format: u32) -> Result<(), ArchiveError> {
    let Some(target) = &file.link else { return Ok(()) };
    if format < LINKS_FORMAT || *file != (FileEntry { link: file.link.clone(), ..entry(&file.path, target.as_bytes()) })
    {
        return Err(ArchiveError::Symlink(file.path.clone()));
    }
    let outside = || ArchiveError::LinkOutside { path: file.path.clone(), target: target.chars().take(255).collect() };
    link::destination(&file.path, target).map(drop).ok_or_else(outside)
}

/// Finds the regular file that a path resolves to.
fn find_file<'a>(files: &HashMap<&str, &'a FileEntry>, path: &str) -> Option<&'a FileEntry> {
    files.get(link::resolve(files, path::check(path.as_bytes()).ok()?)?.as_str()).copied()
}

/// Checks templated entries: the file must exist for at least one architecture, and be executable wherever it exists.
pub(crate) fn check_templated_executables(manifest: &Manifest) -> Result<(), ArchiveError> {
    let files = manifest.files.iter().map(|file| (file.path.as_str(), file)).collect();
    for (name, flow) in manifest.flows.iter().filter(|(_, flow)| manifest.runtime_of(flow) == &Runtime::Exec) {
        let Some(source) = flow.settings.entry.first().filter(|executable| is_template(executable)) else { continue };
        let check = |executable: &String| check_executable(format!("flow '{name}'"), executable, &files);
        let mut results: Vec<_> = template::render_per_architecture(source).iter().map(check).collect();
        let has_candidates = !results.is_empty();
        results.retain(|result| !matches!(result, Err(ArchiveError::EntryMissing { .. })));
        if has_candidates && results.is_empty() {
            check(source)?;
        }
        results.into_iter().try_for_each(|result| result)?;
    }
    Ok(())
}

/// Checks that an `exec` entry is an executable file in the archive, or an absolute path.
fn check_executable(
    declared_by: String,
    executable: &str,
    files: &HashMap<&str, &FileEntry>,
) -> Result<(), ArchiveError> {
    let entry = executable.to_owned();
    match find_file(files, executable.strip_prefix("./").unwrap_or(executable)) {
        None if is_installed(executable) => Ok(()),
        None => Err(ArchiveError::EntryMissing { declared_by, entry }),
        Some(file) if !file.executable => Err(ArchiveError::EntryNotExecutable { declared_by, entry }),
        Some(_) => Ok(()),
    }
}

/// Validates the paths and sizes of a manifest's files, and returns the files indexed by path.
fn check_files<'a>(files: &'a [FileEntry], limits: &Limits) -> Result<HashMap<&'a str, &'a FileEntry>, ArchiveError> {
    if files.len() as u64 > limits.max_files {
        return Err(ArchiveError::TooManyFiles(limits.max_files));
    }
    let mut by_path = HashMap::with_capacity(files.len());
    let mut total = 0_u64;
    for file in files {
        path::check(file.path.as_bytes())?;
        if file.path == MANIFEST_NAME || by_path.insert(file.path.as_str(), file).is_some() {
            return Err(ArchiveError::Duplicate(file.path.clone()));
        }
        if file.size > limits.max_file_bytes {
            return Err(ArchiveError::TooLarge { what: format!("file '{}'", file.path), limit: limits.max_file_bytes });
        }
        total = total.saturating_add(file.size);
        if total > limits.max_bytes {
            return Err(ArchiveError::TooLarge { what: "the archive".to_owned(), limit: limits.max_bytes });
        }
    }
    let is_also_a_file = |parent: &&str| by_path.contains_key(parent) || *parent == MANIFEST_NAME;
    match files.iter().flat_map(|file| path::parents(&file.path)).find(is_also_a_file) {
        Some(parent) => Err(ArchiveError::FileAndDir(parent.to_owned())),
        None => Ok(by_path),
    }
}
