//! Merges the layers: defaults, files, environment.

mod example;
mod unknown;

use crate::check::complete_and_validate;
use crate::{Config, ConfigError};
use ::config::{Config as Layers, File, FileFormat};
use longshore_wire::Role;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};

/// Subdirectories of `conf.d` for keys that older releases would reject. A release that adds keys adds its directory
/// here.
const RELEASE_DIRS: [&str; 6] = ["0.2", "0.3", "0.5", "0.6", "0.7", "0.9"];

/// Loads the configuration from these sources, in order: the file at `path`, `conf.d/*.toml` next to it sorted by name,
/// `conf.d/MAJOR.MINOR/*.toml` for this and earlier releases, and the `LONGSHORE_…` variables in `environment`. A
/// worker also reads `HTTPS_PROXY` and `NO_PROXY` from `environment`.
///
/// # Errors
/// The first error found, with its location.
pub fn load(path: &Path, environment: impl Iterator<Item = (String, String)>) -> Result<Config, ConfigError> {
    merge(path, read_files(path)?, environment.collect())
}

/// Like [`load`], but skips unknown keys with a warning: after a failed upgrade the files may be meant for the newer
/// binary.
///
/// # Errors
/// The first error other than an unknown key.
pub fn load_ignoring_unknown(
    path: &Path,
    environment: impl Iterator<Item = (String, String)>,
) -> Result<Config, ConfigError> {
    merge(path, read_known_keys(path)?, environment.collect())
}

/// Reads all configuration files, and removes the keys that this release does not know.
fn read_known_keys(path: &Path) -> Result<Vec<(PathBuf, String)>, ConfigError> {
    let mut files = read_files(path)?;
    for (file, text) in &mut files {
        while let Err(error) = toml::from_str::<Config>(text)
            && unknown::is_unknown_key(&error)
            && let Some(cleaned) = error.span().and_then(|span| unknown::remove_key(text, span.start))
        {
            tracing::warn!(file = %file.display(), error = error.message(), "ignoring an unknown configuration key");
            *text = cleaned;
        }
    }
    Ok(files)
}

/// Reads only `node.data_dir`. The installed binary needs it to find an upgraded binary, and a worker its last good
/// configuration, so no other line can make this fail.
pub fn read_data_dir(path: &Path, mut environment: impl Iterator<Item = (String, String)>) -> Option<PathBuf> {
    let mut dir = Config::default().node.data_dir;
    for (_, text) in read_what_is_readable(path) {
        let table: toml::Table = without_invalid_lines::<toml::Table>(text).parse().ok()?;
        if let Some(value) = table.get("node").and_then(|node| node.get("data_dir")) {
            dir = value.as_str()?.into();
        }
    }
    if let Some((_, value)) = environment.find(|(name, _)| name == "LONGSHORE_NODE__DATA_DIR") {
        dir = value.into();
    }
    Some(path.parent()?.join(dir))
}

/// Removes the line of each error from a TOML text, until the rest is a valid `T`.
pub(crate) fn without_invalid_lines<T: DeserializeOwned>(mut text: String) -> String {
    while let Err(error) = toml::from_str::<T>(&text) {
        // An error at the end of the text is about its last line.
        let Some(last) = text.trim_end().len().checked_sub(1) else { return String::new() };
        let at = text.floor_char_boundary(error.span().map_or(0, |span| span.start).min(last));
        let start = text[..at].rfind('\n').map_or(0, |newline| newline + 1);
        let end = text[at..].find('\n').map_or(text.len(), |newline| at + newline + 1);
        text.replace_range(start..end, "");
    }
    text
}

/// Lists all configuration files, in the order in which they apply.
fn list_files(path: &Path) -> Result<Vec<PathBuf>, ConfigError> {
    let conf_d = path.with_file_name("conf.d");
    let mut files = [vec![path.to_owned()], list_drop_ins(&conf_d)?].concat();
    for release in RELEASE_DIRS {
        files.extend(list_drop_ins(&conf_d.join(release))?);
    }
    Ok(files)
}

fn read_files(path: &Path) -> Result<Vec<(PathBuf, String)>, ConfigError> {
    let read = |path: PathBuf| match longshore_input::read_text(&path) {
        Ok(text) => Ok((path, text)),
        Err(source) => Err(ConfigError::Read { path, source }),
    };
    list_files(path)?.into_iter().map(read).collect()
}

/// Like [`read_files`], but replaces invalid characters. A file that cannot be read is listed, and sets nothing.
pub(crate) fn read_what_is_readable(path: &Path) -> Vec<(PathBuf, String)> {
    let read = |path: PathBuf| {
        let bytes = fs::read(&path).unwrap_or_default();
        (path, longshore_input::decode_lossy(&bytes).into_owned())
    };
    list_files(path).unwrap_or_else(|_| vec![path.to_owned()]).into_iter().map(read).collect()
}

/// Merges the files and the environment variables into one validated configuration.
pub(crate) fn merge(
    path: &Path,
    files: Vec<(PathBuf, String)>,
    environment: HashMap<String, String>,
) -> Result<Config, ConfigError> {
    let mut layers = Layers::builder();
    let mut logins = Vec::new();
    for (file, text) in files {
        // Parse each file separately first, because only then do errors have a line number.
        logins.extend(toml::from_str::<Config>(&text).map_err(|error| file_error(&file, &text, &error))?.login);
        layers = layers.add_source(File::from_str(&text, FileFormat::Toml));
    }
    for (key, value) in overrides(&environment)? {
        layers = layers.set_override(key, value.as_str()).map_err(ConfigError::Environment)?;
    }
    // The files are valid, so any error from here on comes from the environment.
    let merged = layers.build().and_then(Layers::try_deserialize);
    let mut config: Config = merged.map_err(ConfigError::Environment)?;
    // Each provider may have a file of its own.
    config.login = logins;
    config.node.roles.sort();
    config.node.roles.dedup();
    if config.node.roles == [Role::Worker] {
        apply_proxy_variables(&environment, &mut config)?;
    }
    complete_and_validate(path, &mut config)?;
    Ok(config)
}

/// Lists the TOML files in a drop-in directory, sorted. A missing directory counts as empty.
fn list_drop_ins(dir: &Path) -> Result<Vec<PathBuf>, ConfigError> {
    let read_error = |source| ConfigError::Read { path: dir.to_owned(), source };
    if !dir.is_dir() {
        return Ok(Vec::new());
    }
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).map_err(read_error)? {
        let path = entry.map_err(read_error)?.path();
        let hidden = path.file_name().is_none_or(|name| name.as_encoded_bytes().starts_with(b"."));
        if !hidden && path.extension().is_some_and(|extension| extension == "toml") {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

/// Converts a TOML error to a `ConfigError`. Uses only the message and the line number, because the parser's full text
/// quotes the line, which may hold a password.
fn file_error(path: &Path, text: &str, error: &toml::de::Error) -> ConfigError {
    let before = text.get(..error.span().map_or(0, |span| span.start)).unwrap_or_default();
    let mut message = error.message().trim().replace('\n', ", ");
    // The message quotes a value of the wrong type, such as a proxy's URL in place of its section.
    if let (Some(scheme_end), Some(at)) = (message.find("://"), message.rfind('@'))
        && scheme_end < at
    {
        message.replace_range(scheme_end + "://".len()..at, "***");
    }
    if let Some(advice) = example::advice(text, before.len()) {
        message = format!("{message}; {advice}");
    }
    ConfigError::File { path: path.to_owned(), line: 1 + before.matches('\n').count(), message }
}

/// Maps each environment variable to its key, such as `LONGSHORE_NODE__NAME` to `node.name`.
fn keys_by_variable() -> BTreeMap<String, String> {
    let defaults = serde_json::to_value(Config::default()).expect("the configuration is representable in JSON");
    let mut variables = BTreeMap::new();
    for (section, value) in defaults.as_object().into_iter().flatten() {
        let keys: Vec<&str> = match value.as_object() {
            Some(table) => table.keys().map(String::as_str).collect(),
            // `listen` is a list, and is empty by default.
            None => vec!["uri", "advertise"],
        };
        for key in keys {
            variables.insert(format!("LONGSHORE_{section}__{key}").to_ascii_uppercase(), format!("{section}.{key}"));
        }
    }
    variables
}

/// Returns the keys that environment variables set. An unknown variable causes at most a warning, because other
/// software may have set it. For example, Kubernetes sets `LONGSHORE_PORT` and others, without `__`, for a Service of
/// that name.
fn overrides(environment: &HashMap<String, String>) -> Result<Vec<(String, &String)>, ConfigError> {
    let known = keys_by_variable();
    let mut values = Vec::new();
    for (name, value) in environment.iter().filter(|(name, _)| name.starts_with("LONGSHORE_")) {
        if let Some(key) = known.get(name) {
            if value.trim().is_empty() {
                tracing::warn!(
                    "environment variable {name} is empty, and overrides {key} (is a shell variable unset?)"
                );
            }
            values.push((key.clone(), value));
        } else if let Some(suggestion) = known.keys().find(|known| known.replace("__", "_") == *name) {
            // Ignoring it could start the node under another name, or on an empty data directory.
            let message = format!("{name} needs two underscores after its section; rename it to {suggestion}");
            return Err(ConfigError::Environment(config::ConfigError::Message(message)));
        } else if name.contains("__") {
            tracing::warn!("environment variable {name} is ignored: it matches no configuration key");
        }
    }
    Ok(values)
}

/// Fills unset proxy keys from `HTTPS_PROXY` and `NO_PROXY`. As in curl, lower case wins and empty means unset.
fn apply_proxy_variables(environment: &HashMap<String, String>, config: &mut Config) -> Result<(), ConfigError> {
    let get = |name: &str| {
        let values = [name.to_ascii_lowercase(), name.to_owned()].map(|name| environment.get(&name));
        values.into_iter().flatten().map(|value| value.trim()).find(|value| !value.is_empty())
    };
    if config.proxy.url.is_none()
        && let Some(url) = get("HTTPS_PROXY")
    {
        let full_url = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
        config.proxy.url = Some(full_url.parse().map_err(ConfigError::ProxyVariable)?);
    }
    if config.proxy.no_proxy.is_empty()
        && let Some(list) = get("NO_PROXY")
    {
        config.proxy.no_proxy = list.split(',').map(str::to_owned).collect();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_release_that_has_added_keys_has_a_directory() {
        let page = include_str!("../../docs/reference/compatibility.md");
        let table = page.split_once("| key | first release |").unwrap().1.split("\n\n").next().unwrap();
        let releases = Vec::from_iter(table.lines().filter_map(|row| row.strip_suffix(".0 |")?.rsplit(' ').next()));
        assert!(!releases.is_empty() && releases.iter().all(|it| RELEASE_DIRS.contains(it)), "{releases:?}");
    }
}
