//! Writes what has been imported: secrets to the cluster, and files to the app. It overwrites nothing but `app.toml`.

use super::app_toml::AppToml;
use super::collect::Site;
use super::site::{File, Form, SiteFiles, UNUSED_VALUE};
use anyhow::{Context as _, ensure};
use longshore_api::Client;
use longshore_api::secrets::{self, SecretScope, SecretStored, SecretsQuery};
use longshore_archive::site::{SITE_ENV, SITE_FILE};
use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

pub(super) struct Store<'a> {
    client: &'a Client,
    app: &'a str,
    root: &'a Path,
    /// The name and the selector of each secret that has a value.
    stored: BTreeSet<(String, Option<String>)>,
}

/// What one site lacks so far. It holds passwords, and so lacks `Debug`.
#[derive(Default)]
pub(super) struct Writes {
    /// By their path in the app.
    pub(super) files: Vec<(String, File)>,
    /// Set if the site has secrets.
    pub(super) selector: Option<String>,
    /// The name and the value of each secret.
    pub(super) secrets: Vec<(String, String)>,
    /// The secrets that only some sites use.
    optional: BTreeSet<String>,
    /// The files and secrets that exist with other content.
    pub(super) kept: Vec<String>,
}

impl Writes {
    /// Creates a site's directory, for a site that has no settings of its own.
    pub(super) fn empty_site(dir: &str) -> Self {
        Self { files: vec![(format!("{dir}/{SITE_ENV}"), File::site_env(""))], ..Self::default() }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.files.is_empty() && self.secrets.is_empty() && self.kept.is_empty()
    }
}

impl<'a> Store<'a> {
    pub(super) async fn open(client: &'a Client, app: &'a str, root: &'a Path) -> anyhow::Result<Self> {
        let query = SecretsQuery { app: Some(app.to_owned()), ..SecretsQuery::default() };
        let stored = client.call(secrets::LIST, []).query(&query).await?.into_iter().map(|it| (it.name, it.selector));
        Ok(Self { client, app, root, stored: stored.collect() })
    }

    /// Whether the cluster has a value of this secret for all sites.
    pub(super) fn has_default(&self, name: &str) -> bool {
        self.stored.contains(&(name.to_owned(), None))
    }

    pub(super) fn has_dir(&self, dir: &str) -> bool {
        self.root.join(dir).exists()
    }

    /// Compares a site with what exists, and checks that the rest can be written.
    pub(super) async fn check(
        &self,
        site: &Site,
        selector: Option<String>,
        wanted: &SiteFiles,
    ) -> anyhow::Result<Writes> {
        let mut writes = Writes { selector, ..Writes::default() };
        for (name, file) in &wanted.files {
            let path = format!("{}/{name}", site.dir);
            // It might lead out of the site's directory.
            let link =
                Path::new(&path).ancestors().find(|it| !it.as_os_str().is_empty() && self.root.join(it).is_symlink());
            let is_inside_file =
                Path::new(name).ancestors().skip(1).any(|dir| wanted.files.contains_key(&*dir.to_string_lossy()));
            ensure!(!is_inside_file, "the worker has sent {name}, which is inside another file");
            match (fs::read(self.root.join(&path)), link) {
                (Ok(existing), _) if is_same_text(&existing, &file.content) => {}
                (Ok(_), _) => writes.kept.push(path),
                (_, Some(link)) => {
                    anyhow::bail!("{} is a symbolic link, through which nothing is written", link.display())
                }
                (Err(error), _) if error.kind() == ErrorKind::NotFound => writes.files.push((path, file.clone())),
                (Err(error), _) => return Err(error).with_context(|| format!("cannot write {path}")),
            }
        }
        // The Compose file comes last, so that a site which has it has everything.
        writes.files.sort_by_key(|(path, _)| path.ends_with(SITE_FILE));
        for (name, secret) in &wanted.secrets {
            let scope = SecretScope { selector: writes.selector.clone(), dry_run: true, ..SecretScope::default() };
            let planned = self.put(name, &scope, &secret.value).await?;
            if !self.stored.contains(&(name.clone(), planned.secret.selector)) {
                writes.secrets.push((name.clone(), secret.value.clone()));
                writes.optional.extend((!matches!(secret.form, Form::FlowVariable(_))).then(|| name.clone()));
            } else if planned.changed {
                writes.kept.push(format!("the secret {}/{name}", self.app));
            }
        }
        Ok(writes)
    }

    /// Writes each thing before whatever refers to it. All files are staged first, so a full disk changes nothing.
    pub(super) async fn write(mut self, pending: &[Writes], app_toml: &AppToml) -> anyhow::Result<()> {
        let templates = app_toml.templates.iter().filter(|(path, _)| !self.root.join(path).exists());
        let mut files = Vec::from_iter(templates.map(|(path, text)| (self.root.join(path), text.as_bytes(), 0o644)));
        let text = app_toml.text();
        if !app_toml.additions().is_empty() {
            files.push((
                app_toml.path.canonicalize()?,
                text.as_bytes(),
                app_toml.path.metadata()?.permissions().mode(),
            ));
        }
        for (path, file) in pending.iter().flat_map(|writes| &writes.files) {
            files.push((self.root.join(path), &file.content, if file.executable { 0o755 } else { 0o644 }));
        }
        let staged = files.into_iter().map(|(path, content, mode)| {
            Ok((self.stage(content, mode).with_context(|| format!("cannot write {}", path.display()))?, path))
        });
        let staged: Vec<(_, PathBuf)> = staged.collect::<anyhow::Result<_>>()?;
        for Writes { selector, secrets, optional, .. } in pending {
            for (name, value) in secrets {
                if optional.contains(name) && self.stored.insert((name.clone(), None)) {
                    self.put(name, &SecretScope::default(), UNUSED_VALUE).await?;
                }
                self.put(name, &SecretScope { selector: selector.clone(), ..SecretScope::default() }, value).await?;
            }
        }
        for (temp, path) in staged {
            let moved = fs::create_dir_all(path.parent().unwrap_or(self.root)).and_then(|()| Ok(temp.persist(&path)?));
            moved.with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }

    /// Writes a temporary file, which packing ignores.
    fn stage(&self, content: &[u8], mode: u32) -> io::Result<tempfile::TempPath> {
        let mut file = tempfile::Builder::new().prefix(longshore_archive::TEMP_FILE_PREFIX).tempfile_in(self.root)?;
        file.write_all(content)?;
        file.as_file().set_permissions(Permissions::from_mode(mode))?;
        file.as_file().sync_all().map(|()| file.into_temp_path())
    }

    async fn put(&self, name: &str, scope: &SecretScope, value: &str) -> anyhow::Result<SecretStored> {
        let call = self.client.call(secrets::PUT, [self.app, name]).query(scope).bytes(value.to_owned());
        call.await.with_context(|| format!("cannot store the secret {}/{name}", self.app))
    }
}

/// git may have checked a file out with other line endings.
fn is_same_text(existing: &[u8], wanted: &[u8]) -> bool {
    existing == wanted || str::from_utf8(existing).is_ok_and(|text| text.replace("\r\n", "\n").as_bytes() == wanted)
}
