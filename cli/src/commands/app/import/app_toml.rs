//! Adds to `app.toml` what the imported sites need, and keeps its comments and its layout.

use super::collect::Site;
use super::site::{Form, SiteFiles, UNUSED_VALUE, variable_of};
use anyhow::{Context as _, ensure};
use longshore_archive::AppDir;
use longshore_archive::credential::{find_in_site_file, readable_text};
use longshore_wire::settings::FilePermissions;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use toml_edit::{Array, DocumentMut, InlineTable, Item, Table, TableLike, Value};

/// The directory of the app with the templates that render a secret into a file.
const TEMPLATES_DIR: &str = "secret-files";

#[derive(Clone)]
pub(super) struct AppToml {
    pub(super) path: PathBuf,
    document: DocumentMut,
    has_crlf: bool,
    additions: Vec<String>,
    /// The content of each template that the app needs, by its path.
    pub(super) templates: BTreeMap<String, String>,
}

impl AppToml {
    pub(super) fn read(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join("app.toml");
        let text = longshore_input::read_text(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let (document, has_crlf) = (text.replace("\r\n", "\n").parse()?, text.contains("\r\n"));
        Ok(Self { path, document, has_crlf, additions: Vec::new(), templates: BTreeMap::new() })
    }

    /// Names the keys and the items of lists that have been added.
    pub(super) fn additions(&self) -> &[String] {
        &self.additions
    }

    pub(super) fn text(&self) -> String {
        let text = self.document.to_string();
        if self.has_crlf { text.replace('\n', "\r\n") } else { text }
    }

    /// Returns a copy that declares what a site needs. Fails if the app could then not be packed.
    pub(super) fn with_site(&self, site: &Site, files: &SiteFiles) -> anyhow::Result<Self> {
        let (mut new, flow) = (self.clone(), site.flow.as_str());
        if !files.files.is_empty() || !files.permissions.is_empty() {
            new.set_site_dir(flow, &site.template)?;
        }
        // What has not become a secret is meant for all sites, but packing would take it for a mistake.
        for (path, file) in files.files.iter().filter(|(_, file)| !file.content.is_empty()) {
            for found in find_in_site_file(&format!("{}/{path}", site.dir), &readable_text(&file.content)) {
                new.append(&["plain"], &found.name)?;
            }
        }
        for (path, permissions) in &files.permissions {
            new.set(&["flows", flow, "permissions", &format!("{}/{path}", site.dir)], describe(permissions))?;
        }
        for (name, secret) in &files.secrets {
            new.append(&["flows", flow, "secrets"], name)?;
            if let Form::FlowVariable(variable) = &secret.form {
                new.set(&["flows", flow, "env", variable], format!("{{{{ secrets.{name} }}}}").into())?;
                continue;
            }
            let mut value = format!("secrets.{name}");
            if secret.form == Form::File {
                let template = format!("{TEMPLATES_DIR}/{name}");
                new.set(&["flows", flow, "files", name], template.as_str().into())?;
                new.templates.insert(template, format!("{{{{ {value} }}}}"));
                new.include(TEMPLATES_DIR)?;
                value = format!("'{name}'");
            }
            // The site's Compose file refuses an empty value, so a site never starts with the placeholder.
            let template = format!("{{{{ {value} if secrets.{name} != '{UNUSED_VALUE}' else '' }}}}");
            new.set(&["flows", flow, "env", &variable_of(name)], template.into())?;
        }
        AppDir::check_app_toml(&new.path, &new.document.to_string())
            .context("app.toml cannot take what this site needs")?;
        Ok(new)
    }

    fn set_site_dir(&mut self, flow: &str, template: &str) -> anyhow::Result<()> {
        self.set(&["flows", flow, "site_dir"], template.into())?;
        self.include(template.trim_start_matches("./").split('/').next().unwrap_or_default())
    }

    pub(super) fn has_site_dir(&self, flow: &str) -> bool {
        self.document.get("flows").and_then(|flows| flows.get(flow)?.get("site_dir")).is_some()
    }

    /// Adds a directory to `include`, if the app lists the files to pack.
    fn include(&mut self, dir: &str) -> anyhow::Result<()> {
        let listed = self.document.get("include").and_then(Item::as_array);
        let covers = |item: &Value| {
            item.as_str().is_some_and(|it| ["", ".", dir].contains(&it.trim_start_matches("./").trim_end_matches('/')))
        };
        if listed.is_some_and(|list| !list.is_empty() && !list.iter().any(covers)) {
            self.append(&["include"], dir)
        } else {
            Ok(())
        }
    }

    /// Sets a key, unless it has a value.
    fn set(&mut self, path: &[&str], value: Value) -> anyhow::Result<()> {
        let (table, key) = self.parent_of(path)?;
        if !table.contains_key(key) {
            table.insert(key, Item::Value(value));
            self.additions.push(path.iter().skip(2).copied().collect::<Vec<_>>().join("."));
        }
        Ok(())
    }

    /// Adds an item to a list, unless the list has it.
    fn append(&mut self, path: &[&str], item: &str) -> anyhow::Result<()> {
        let (table, key) = self.parent_of(path)?;
        if !table.contains_key(key) {
            table.insert(key, Item::Value(Array::new().into()));
        }
        let list = table.get_mut(key).and_then(Item::as_array_mut).with_context(|| format!("`{key}` is no list"))?;
        if list.iter().all(|other| other.as_str() != Some(item)) {
            list.push(item);
            self.additions.push(format!("{item} in {key}"));
        }
        Ok(())
    }

    /// Returns the table of a key, which is created with dotted keys if it is missing, and the key's own name.
    fn parent_of<'a>(&mut self, path: &[&'a str]) -> anyhow::Result<(&mut dyn TableLike, &'a str)> {
        let (key, parents) = path.split_last().context("a key has no name")?;
        let mut table: &mut dyn TableLike = self.document.as_table_mut();
        for name in parents {
            if !table.contains_key(name) {
                let mut dotted = Table::new();
                dotted.set_dotted(true);
                table.insert(name, Item::Table(dotted));
            }
            ensure!(table.get(name).is_some_and(Item::is_table_like), "`{name}` is no table");
            table = table.get_mut(name).and_then(Item::as_table_like_mut).expect("it was just checked");
        }
        Ok((table, key))
    }
}

fn describe(FilePermissions { mode, uid, gid }: &FilePermissions) -> Value {
    let owner = uid.map(|uid| gid.map_or_else(|| uid.to_string(), |gid| format!("{uid}:{gid}")));
    let keys = [("mode", mode.map(|mode| format!("{mode:03o}"))), ("owner", owner)];
    InlineTable::from_iter(keys.into_iter().filter_map(|(key, value)| Some((key, value?)))).into()
}
