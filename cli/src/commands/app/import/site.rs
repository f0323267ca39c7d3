//! Turns what a worker has found into a site's files and secrets. Does no IO but look at the app.
//!
//! A worker may have been stolen, so its answer is checked here: it can name only files in the site's directory, and only
//! keys that make Compose read nothing else.

use super::variables::{self, FlowSecrets, find_password, find_password_in};
use super::yaml;
use crate::error::CliError;
use anyhow::{Context as _, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use longshore_api::tasks::{ComposeEdit, Differences, MountedFile};
use longshore_archive::compose::project_dir;
use longshore_archive::credential::{
    contains_credential, is_credential, is_credential_argument, is_credential_name, readable_text,
};
use longshore_archive::site::{SITE_ENV, SITE_FILE};
use longshore_archive::{AppDir, Dotenv};
use longshore_wire::adoption::{TEXT_KEYS, is_importable_key, is_importable_variable};
use longshore_wire::secret::check_value;
use longshore_wire::settings::{FilePermissions, TaskSettings};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// A shorter password would be found in ordinary words.
const MIN_SOUGHT_BYTES: usize = 4;
/// The value of a secret at the sites that do not use it. A flow needs a value of each secret on every worker.
pub(super) const UNUSED_VALUE: &str = "unset";
const SITE_ENV_HEADING: &str = "# The variables in which this site differs from the app's .env\n";

/// The user's `--secret` and `--plain`.
#[derive(Default)]
pub(super) struct Choices {
    is_secret: BTreeMap<String, bool>,
}

impl Choices {
    pub(super) fn new(secret: &[String], plain: &[String]) -> Result<Self, CliError> {
        if let Some(name) = secret.iter().find(|name| plain.contains(name)) {
            return Err(CliError::usage(format!("'{name}' is given to both --secret and --plain")));
        }
        let choices = secret.iter().map(|name| (name, true)).chain(plain.iter().map(|name| (name, false)));
        let is_secret = choices.map(|(name, it)| (name.trim_start_matches("./").to_owned(), it)).collect();
        Ok(Self { is_secret })
    }

    pub(super) fn is_secret(&self, name: &str) -> Option<bool> {
        self.is_secret.get(name).copied()
    }

    /// Returns the options that name no text and no file in these answers.
    pub(super) fn unused<'a>(&self, answers: impl Iterator<Item = &'a Differences>) -> impl Iterator<Item = String> {
        let mut names = BTreeSet::new();
        for Differences { variables, edits, files, .. } in answers {
            names.extend(variables.keys().map(String::as_str));
            names.extend(edits.iter().filter(|edit| !texts(edit).is_empty()).map(name_of));
            names.extend(files.iter().filter(|file| file.content.is_some()).map(|file| file.path.as_str()));
        }
        let unused = self.is_secret.iter().filter(move |(name, _)| !names.contains(name.as_str()));
        unused.map(|(name, is_secret)| format!("{} {name}", if *is_secret { "--secret" } else { "--plain" }))
    }
}

/// What one site gets. It holds passwords, and so lacks `Debug`.
#[derive(Default)]
pub(super) struct SiteFiles {
    /// By their path in the site's directory.
    pub(super) files: BTreeMap<String, File>,
    pub(super) secrets: BTreeMap<String, Secret>,
    /// By the path of a file in the app, or the name of a rendered one.
    pub(super) permissions: BTreeMap<String, FilePermissions>,
    /// The variables that its `site.env` sets.
    pub(super) variables: Vec<String>,
    /// The variables that the flow takes from a secret, for which the site has no value.
    pub(super) lacking: Vec<String>,
    /// What the site's Compose file changes, as `SERVICE:NAME`.
    pub(super) settings: BTreeSet<String>,
    /// The entries that `adopt_accept` needs.
    pub(super) left: Vec<String>,
}

#[derive(Clone, Default)]
pub(super) struct File {
    pub(super) content: Vec<u8>,
    pub(super) executable: bool,
}

impl File {
    /// Returns a `site.env`. Even one without definitions makes the site's directory exist.
    pub(super) fn site_env(definitions: &str) -> Self {
        Self { content: format!("{SITE_ENV_HEADING}{definitions}").into_bytes(), executable: false }
    }
}

#[derive(PartialEq)]
pub(super) struct Secret {
    pub(super) value: String,
    pub(super) form: Form,
}

/// How a secret reaches its container.
#[derive(PartialEq)]
pub(super) enum Form {
    /// As this variable, at every site.
    FlowVariable(String),
    /// As a variable that only the site's own files read.
    Variable,
    File,
}

/// Returns the variable through which a site's Compose file reads a secret.
pub(super) fn variable_of(secret: &str) -> String {
    secret.replacen("site_", "site_secret_", 1).to_uppercase()
}

/// What is the same for all sites of a flow.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) app: &'a AppDir,
    pub(super) flow: &'a str,
    pub(super) choices: &'a Choices,
    pub(super) secrets: &'a FlowSecrets,
}

impl SiteFiles {
    pub(super) fn new(
        found: &Differences,
        Context { app, flow, choices, secrets }: Context<'_>,
    ) -> anyhow::Result<Self> {
        let site = Self { left: found.left.clone(), ..Self::default() };
        let mut builder = Builder { site, found, app, choices, passwords: Vec::new(), edits: Vec::new() };
        found.edits.iter().try_for_each(check_keys)?;
        if let Some(name) = found.variables.keys().find(|name| !is_importable_variable(name)) {
            bail!("the worker has sent the variable {name:.200}, which this release cannot import");
        }
        // A password that one variable gives away must not be written as part of another value.
        let passwords =
            found.variables.iter().filter(|(name, it)| it.differs && variables::is_secret(choices, name, &it.value));
        builder.passwords.extend(passwords.map(|(_, it)| it.value.clone()).filter(|it| it.len() >= MIN_SOUGHT_BYTES));
        for edit in &found.edits {
            let texts = texts(edit);
            let secrets = texts
                .iter()
                .enumerate()
                .filter(|(index, text)| builder.is_secret(name_of(edit), &texts[..*index], text));
            let passwords = Vec::from_iter(secrets.map(|(_, text)| (*text).to_owned()));
            builder.passwords.extend(passwords.into_iter().filter(|text| text.len() >= MIN_SOUGHT_BYTES));
        }
        let definitions = builder.add_variables(&app.flows[flow].settings, secrets)?;
        found.edits.iter().try_for_each(|edit| builder.add_edit(edit))?;
        for file in &found.files {
            builder.add_file(file, flow).with_context(|| format!("cannot import {:.200}", file.name))?;
        }
        let Builder { mut site, edits, .. } = builder;
        // A project that mounts its `.env` has got the site's whole file.
        let dotenv = project_dir(&app.flows[flow].settings.compose).join(".env");
        let has_dotenv = found.files.iter().any(|file| {
            dotenv == Path::new(&file.path)
                && site
                    .files
                    .get(&file.path)
                    .is_some_and(|it| file.content == Some(BASE64_STANDARD.encode(&it.content)))
        });
        if !definitions.is_empty() && !has_dotenv {
            site.files.insert(SITE_ENV.to_owned(), File::site_env(&definitions));
        }
        if !edits.is_empty() {
            site.files
                .insert(SITE_FILE.to_owned(), File { content: yaml::write(&edits)?.into_bytes(), executable: false });
        }
        Ok(site)
    }
}

struct Builder<'a> {
    site: SiteFiles,
    found: &'a Differences,
    app: &'a AppDir,
    choices: &'a Choices,
    passwords: Vec<String>,
    /// Their texts are as Compose reads them.
    edits: Vec<ComposeEdit>,
}

impl Builder<'_> {
    /// `earlier` are the words before the text in a command.
    fn is_secret(&self, name: &str, earlier: &[&str], text: &str) -> bool {
        let guess = is_credential_argument(earlier, text) || is_credential(name, text) || self.has_password(text);
        self.choices.is_secret(name).unwrap_or(guess) && !text.is_empty()
    }

    fn has_password(&self, text: &str) -> bool {
        self.passwords.iter().any(|password| text.contains(password))
    }

    /// Returns the definitions of the site's `site.env`.
    fn add_variables(&mut self, settings: &TaskSettings, of_flow: &FlowSecrets) -> anyhow::Result<String> {
        let found = self.found;
        let has_value = |name: &String| found.variables.get(name).is_some_and(|it| !it.value.is_empty());
        let is_new = |name: &&String| !settings.env.contains_key(*name);
        self.site.lacking = of_flow.by_variable.keys().filter(is_new).filter(|it| !has_value(it)).cloned().collect();
        // Those that read another come last.
        let (mut definitions, mut derived) = (String::new(), String::new());
        for (name, variable) in &found.variables {
            let (value, mut lines) = (&variable.value, &mut definitions);
            let template = if let Some(secret) = of_flow.by_variable.get(name).filter(|_| has_value(name)) {
                if !variable.is_set_by_flow {
                    check_value(value.as_bytes())
                        .map_err(anyhow::Error::msg)
                        .with_context(|| format!("cannot import {name}"))?;
                    self.site.secrets.insert(
                        secret.clone(),
                        Secret { value: value.clone(), form: Form::FlowVariable(name.clone()) },
                    );
                }
                *lines += &format!("# From the secret {}/{secret}\n", self.app.name);
                format!("${{{name}}}")
            } else if variable.differs && settings.env.contains_key(name) && !of_flow.by_variable.contains_key(name) {
                anyhow::bail!(
                    "the project runs with another {name} than `env.{name}` gives it; put the secrets that it reads for this site"
                );
            } else if !variable.differs || of_flow.by_variable.contains_key(name) {
                continue;
            } else if !self.is_secret(name, &[], value) {
                value.replace('$', "$$")
            } else if let Some(embedded) =
                find_password_in(name, value, found, self.choices).filter(|_| is_credential(name, value))
            {
                lines = &mut derived;
                embedded.to_template()
            } else {
                let secret = Secret { value: value.clone(), form: Form::Variable };
                let secret = self.add_secret(name, "", secret).with_context(|| format!("cannot import {name}"))?;
                self.reference(&secret)
            };
            *lines += &format!("{name}={}\n", Dotenv::quote(&template));
            self.site.variables.push(name.clone());
        }
        Ok(definitions + &derived)
    }

    fn add_edit(&mut self, edit: &ComposeEdit) -> anyhow::Result<()> {
        let (name, owner) = (name_of(edit), &edit.path[1]);
        let mut value = escape(&edit.value);
        let texts = texts(edit);
        for (index, &text) in texts.iter().enumerate() {
            if !self.is_secret(name, &texts[..index], text) {
                continue;
            }
            let looks_secret = is_credential_argument(&texts[..index], text) || is_credential(name, text);
            let template = match find_password(name, text, self.found, self.choices).filter(|_| looks_secret) {
                Some(embedded) => embedded.to_template(),
                None => {
                    let is_one_of_many = edit.value.is_array() || edit.path[0] == "configs";
                    let subject = if is_one_of_many { format!("{owner}_{name}") } else { name.to_owned() };
                    let secret = Secret { value: text.to_owned(), form: Form::Variable };
                    let secret = self.add_secret(&subject, owner, secret);
                    self.reference(&secret.with_context(|| format!("cannot import {name:.200}"))?)
                }
            };
            *if value.is_array() { &mut value[index] } else { &mut value } = json!(template);
        }
        self.site.settings.insert(if edit.path.len() == 2 { describe_whole(edit) } else { format!("{owner}:{name}") });
        self.edits.push(ComposeEdit { value, ..edit.clone() });
        Ok(())
    }

    /// Names a secret after its subject, and returns that name.
    fn add_secret(&mut self, subject: &str, service: &str, secret: Secret) -> anyhow::Result<String> {
        check_value(secret.value.as_bytes()).map_err(anyhow::Error::msg)?;
        ensure!(secret.value != UNUSED_VALUE, "its value stands for no value; use --plain");
        let word = |text: &str| text.to_ascii_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
        let numbered = (2..).map(|number| format!("{:.50}_{number}", word(subject)));
        let names = [word(subject), word(&format!("{service}_{subject}"))].into_iter().chain(numbered);
        let is_free = |name: &String| self.site.secrets.get(name).is_none_or(|other| *other == secret);
        let name = names.map(|name| format!("site_{name:.59}")).find(is_free).expect("the numbers do not end");
        self.site.secrets.insert(name.clone(), secret);
        Ok(name)
    }

    /// Returns what the Compose file writes for the variable of a secret.
    fn reference(&self, secret: &str) -> String {
        format!("${{{}:?this site has no value of the secret {}/{secret}}}", variable_of(secret), self.app.name)
    }

    fn add_file(&mut self, file: &MountedFile, flow: &str) -> anyhow::Result<()> {
        let MountedFile { service, target, path, name, executable, .. } = file;
        let private = file.private.as_ref().map(|api| {
            let mode = api.mode.as_deref().and_then(|mode| u32::from_str_radix(mode, 8).ok());
            FilePermissions { mode: mode.map(|mode| mode & 0o700), uid: api.uid, gid: api.gid }
        });
        longshore_archive::site::check_path(path)?;
        if self.app.is_definition(flow, path) {
            self.site.left.push(name.clone());
            return Ok(());
        }
        let Some(content) = &file.content else {
            ensure!(self.app.has_file(path), "the deployed version has this file, but the app's directory does not");
            self.site.permissions.extend(private.map(|permissions| (path.clone(), permissions)));
            return Ok(());
        };
        let content = BASE64_STANDARD.decode(content)?;
        let text = readable_text(&content);
        let file_name = path.rsplit('/').next().unwrap_or(path);
        let has_secret_name = is_credential_name(file_name) && file_name != ".gitkeep"
            || [".p12", ".pfx", ".jks"].iter().any(|extension| file_name.ends_with(extension))
            || target.starts_with("/run/secrets/");
        let has_secret_text = contains_credential(&text) || self.has_password(&text);
        let guess = private.is_some() || has_secret_name || has_secret_text;
        if content.is_empty() || !self.choices.is_secret(path).unwrap_or(guess) {
            self.site.files.insert(path.clone(), File { content, executable: *executable });
            self.site.permissions.extend(private.map(|permissions| (path.clone(), permissions)));
            return Ok(());
        }
        let Some(value) = String::from_utf8(content).ok().filter(|text| check_value(text.as_bytes()).is_ok()) else {
            bail!(
                "it looks private, but a secret is UTF-8 text of up to 64 KiB; use `--plain {path}` if every site may have it, or mount it by an absolute path"
            );
        };
        let executable = executable.then(|| FilePermissions { mode: Some(0o555), ..FilePermissions::default() });
        let secret = self.add_secret(&format!("file_{file_name}"), service, Secret { value, form: Form::File })?;
        let source = format!("${{LONGSHORE_CONFIG}}/{}", self.reference(&secret));
        // Inside a read-only directory, the engine cannot create a place for the mount.
        if !self.app.has_file(path) {
            let content =
                format!("# Longshore mounts {}/{secret} in place of this file.\n", self.app.name).into_bytes();
            self.site.files.insert(path.clone(), File { content, executable: false });
        }
        self.site.permissions.extend(private.or(executable).map(|permissions| (secret, permissions)));
        self.mount(
            service,
            json!({"type": "bind", "source": source, "target": escape(&json!(target)), "read_only": true}),
        );
        Ok(())
    }

    /// Adds a mount to a service, in place of one at the same target.
    fn mount(&mut self, service: &str, mount: Value) {
        let path = ["services", service, "volumes"].map(str::to_owned).to_vec();
        let earlier = self.edits.extract_if(.., |edit| edit.path == path).next().map(|edit| edit.value);
        let mut mounts = earlier.and_then(|list| list.as_array().cloned()).unwrap_or_default();
        mounts.retain(|other| other["target"] != mount["target"]);
        mounts.push(mount);
        self.edits.push(ComposeEdit { path, value: mounts.into(), replaces: false });
    }
}

fn check_keys(edit: &ComposeEdit) -> anyhow::Result<()> {
    let is_known = match &Vec::from_iter(edit.path.iter().map(String::as_str))[..] {
        ["services", _] => edit.value.is_null(),
        ["configs", _, "content"] => edit.value.is_string(),
        ["services", _, key, ..] => is_importable_key(key),
        ["networks" | "volumes", _] => true,
        _ => false,
    };
    ensure!(is_known, "the worker has sent the key {:.200}, which this release cannot import", edit.path.join("."));
    Ok(())
}

/// Returns the name by which `--secret` and `--plain` know an edit: that of its variable, its label or its key.
fn name_of(edit: &ComposeEdit) -> &str {
    match &edit.path[..] {
        [_, _, key, name] if ["annotations", "environment", "labels"].contains(&key.as_str()) => name,
        [_, _, key, ..] | [_, key] => key,
        _ => "",
    }
}

/// Describes an edit of a whole service, volume or network.
fn describe_whole(edit: &ComposeEdit) -> String {
    format!(
        "{}{} {}",
        if edit.value.is_null() { "the removal of " } else { "" },
        edit.path[0].trim_end_matches('s'),
        edit.path[1]
    )
}

/// Returns the texts of an edit that may be secrets.
fn texts(edit: &ComposeEdit) -> Vec<&str> {
    let words = edit.value.as_array().map_or(std::slice::from_ref(&edit.value), Vec::as_slice);
    let may_be_secret = edit.path.get(2).is_some_and(|key| TEXT_KEYS.contains(&key.as_str()) || key == "content");
    words.iter().filter(|_| may_be_secret).map(|word| word.as_str().unwrap_or_default()).collect()
}

/// Doubles each `$`, so that Compose takes all texts literally.
fn escape(value: &Value) -> Value {
    match value {
        Value::String(text) => text.replace('$', "$$").into(),
        Value::Array(items) => items.iter().map(escape).collect(),
        Value::Object(map) => Value::Object(map.iter().map(|(key, it)| (key.clone(), escape(it))).collect()),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests;
