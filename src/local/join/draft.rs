//! The configuration that `join` is about to install: either a new one, or the existing one updated with the
//! command-line options.

use super::write_private_file;
use crate::run;
use anyhow::Context as _;
use longshore_cli::args::token::Join;
use longshore_cli::error::CliError;
use longshore_cli::output::sanitize;
use longshore_config::{Config, ProxyUrl};
use serde::Serialize;
use std::fs;
use std::path::{Path, PathBuf, absolute};
use toml::{Table, Value};

/// File name of the copy of `--ca-file`, next to the configuration.
const CA_FILE: &str = "worker-ca.pem";

/// A draft configuration file next to its final path. The file is removed on drop.
pub(super) struct Draft {
    path: PathBuf,
    /// The configuration text before any changes.
    original: String,
    /// The parsed configuration, including the changes so far.
    table: Table,
    /// The certificates from `--ca-file`, if they are to be copied next to the configuration.
    ca_copy: Option<String>,
    /// The keys that were set. The overlay of `node configure` gives them up, or it would override them.
    keys: Vec<String>,
}

impl Draft {
    pub(super) fn new(file: &Path, original: String) -> anyhow::Result<Self> {
        // Discard the parser's error, because it quotes the line, which may contain a password.
        let table = original.parse().ok().with_context(|| format!("{} is not valid TOML", file.display()))?;
        Ok(Self { path: file.with_extension("toml.new"), original, table, ca_copy: None, keys: Vec::new() })
    }

    /// Applies the command-line options, and returns the resulting configuration including environment overrides.
    pub(super) fn apply(&mut self, args: &Join) -> anyhow::Result<Config> {
        self.set("cluster", "discovery", &args.uris)?;
        self.set("node", "name", args.name.as_deref().unwrap_or_default())?;
        self.set("node", "labels", args.labels.to_string())?;
        self.set("worker", "exec", super::exec_setting(args))?;
        self.set("worker", "forward", &args.forward)?;
        self.set("worker", "files", &args.files)?;
        if let Some(url) = &args.proxy {
            let full_url = if url.contains("://") { url.clone() } else { format!("http://{url}") };
            let url: ProxyUrl = full_url.parse().map_err(|error| CliError::usage(format!("--proxy: {error}")))?;
            self.set("proxy", "url", url.with_password())?;
        }
        if let Some(file) = &args.ca_file {
            self.set_ca_file(args, file)?;
        }
        for (key, text) in &args.settings {
            if key == "tls.ca_file" && args.ca_file.is_some() {
                return Err(CliError::usage("--ca-file and --set tls.ca_file cannot be used together").into());
            }
            let set = longshore_config::set_key(&mut self.table, key, text);
            set.map_err(|reason| CliError::usage(sanitize(&format!("--set {key}: {reason}"))))?;
            self.keys.push(key.clone());
        }
        write_private_file(&self.path, &self.render()?)?;
        let config = run::load_files(&self.path)?;
        // Persist proxy settings from the environment, because the systemd service does not inherit it.
        if let Some(url) = &config.proxy.url
            && config.proxy != longshore_config::load(&self.path, std::iter::empty())?.proxy
        {
            self.set("proxy", "url", url.with_password())?;
            self.set("proxy", "no_proxy", &config.proxy.no_proxy)?;
        }
        let mut overlay = run::read_overlay(&config.node.data_dir)?;
        self.keys.iter().for_each(|key| _ = overlay.remove(key));
        Ok(overlay.apply(config)?)
    }

    /// Makes the worker trust the CA in `file`. The draft refers to the original file, so that a failed join leaves an
    /// earlier copy intact.
    fn set_ca_file(&mut self, args: &Join, file: &Path) -> anyhow::Result<()> {
        let read_error = || format!("--ca-file: cannot read {}", file.display());
        let pem = longshore_input::read_certificates(file).with_context(read_error)?;
        let file = absolute(file).with_context(read_error)?;
        // The operator maintains a file in the configuration directory, so a copy would miss its renewal.
        if !file.starts_with(absolute(&args.dir)?) {
            self.ca_copy = Some(pem);
        }
        self.set("tls", "ca_file", file)?;
        if args.uris.iter().any(|uri| uri.tls_verify.is_none()) {
            self.set("tls", "verify", "ca")?;
        }
        Ok(())
    }

    /// Sets a key. An empty value means that the option was not given, and is ignored.
    pub(super) fn set(&mut self, section: &str, key: &str, value: impl Serialize) -> anyhow::Result<()> {
        let value = Value::try_from(value)?;
        if value.as_str() != Some("") && value.as_array().is_none_or(|items| !items.is_empty()) {
            let keys = self.table.entry(section).or_insert_with(|| Table::new().into()).as_table_mut();
            keys.with_context(|| format!("`{section}` in the configuration file is not a TOML table"))?
                .insert(key.to_owned(), value);
            self.keys.push(format!("{section}.{key}"));
        }
        Ok(())
    }

    /// Writes the final file and backs up the previous one as `.old`. Returns whether the settings changed.
    pub(super) fn install(mut self, file: &Path, data_dir: &Path) -> anyhow::Result<bool> {
        if let Some(pem) = self.ca_copy.take() {
            write_private_file(&file.with_file_name(CA_FILE), &pem)?;
            self.set("tls", "ca_file", CA_FILE)?;
        }
        let text = self.render()?;
        let is_changed = !file.exists() || text != self.original;
        if is_changed {
            if file.exists() {
                write_private_file(&file.with_extension("toml.old"), &self.original)?;
            }
            write_private_file(file, &text)?;
        }
        Ok(run::remove_from_overlay(data_dir, &self.keys)? || is_changed)
    }

    /// Renders the draft. If sections were only added, the original text and its comments are preserved.
    fn render(&self) -> anyhow::Result<String> {
        let before: Table = self.original.parse()?;
        let mut added = self.table.clone();
        if before.iter().any(|(section, keys)| added.remove(section).as_ref() != Some(keys)) {
            return Ok(format!("# Written by `longshore join`.\n{}", self.table));
        }
        Ok(if added.is_empty() { self.original.clone() } else { format!("{}\n{added}", self.original) })
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.path));
    }
}
