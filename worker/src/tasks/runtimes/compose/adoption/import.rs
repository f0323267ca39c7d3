//! Describes the site directory with which the app would equal a hand-run project, for `app import`. Changes nothing.

use super::{Adoption, files, unrecorded};
use crate::budget::list_dir;
use crate::tasks::archives::view_dir;
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::compose::Project;
use crate::tasks::runtimes::compose::adapt::Adapted;
use crate::tasks::runtimes::compose::difference::{MountedPath, Remedy};
use crate::tasks::runtimes::compose::error::ProjectError;
use crate::tasks::runtimes::compose::hand_run::HandRun;
use crate::tasks::runtimes::plan::RunPlan;
use longshore_archive::Dotenv;
use longshore_archive::credential::is_credential;
use longshore_archive::site::{ProjectEnv, SITE_FILE, link_with_dotenv};
use longshore_wire::adoption::{Edit, Import, MAX_IMPORT_BYTES, MountedFile};
use longshore_wire::settings::FilePermissions;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::AtomicU64;

impl Project {
    /// Compares the project that the task would adopt with the app. The site's own Compose file and variables are left
    /// out, so that the result can take their place. An error has become a message without secrets.
    pub(crate) async fn import(&self, mut plan: RunPlan) -> Result<Import, String> {
        let mut plain = Self { needs_site_dir: false, ..self.clone() };
        plain.files.pop_if(|file| file == SITE_FILE);
        let described = Box::pin(plain.describe_site(&mut plan)).await;
        described.map_err(|error| plain.redact(&plan.launch, error.to_string()))
    }

    /// Gives the project and its plan the recovered variables, and then compares them.
    async fn describe_site(&mut self, plan: &mut RunPlan) -> Result<Import, ProjectError> {
        let is_adopting = Adoption::read(&self.dir).map_err(unrecorded)?.is_some();
        let Some(old) = self.find_adoptee(&plan.launch).await?.filter(|_| !is_adopting) else {
            return Ok(Import { has_adopted: is_adopting || self.has_adopted(), ..Import::default() });
        };
        let dotenv = self.use_dotenv_of_app(&mut plan.launch)?;
        let variables = self.recover_variables(&plan.launch, &old, &dotenv).await?;
        for (name, variable) in variables.iter().filter(|(_, variable)| variable.differs) {
            plan.launch.variables.0.insert(name.clone(), variable.value.clone());
            self.recovered.insert(name.clone());
            self.secret_variables.extend(is_credential(name, &variable.value).then(|| name.clone()));
        }
        self.use_dotenv_of_app(&mut plan.launch)?;
        let (new, activated) = self.model_with_running_profiles(plan, &old).await?;
        let copies = old.data_to_copy(&new, self.project_dir())?;
        let mut import = Import { project: Some(old.name.clone()), variables, ..Import::default() };
        import.edits.extend(activated.iter().map(|name| Edit::replace(&["services", name, "profiles"], Value::Null)));
        for remedy in self.compare(&plan.launch, &old, (&new, &copies)).await?.into_remedies() {
            match remedy {
                Remedy::Edit(edit) => add_edit(&mut import.edits, edit),
                Remedy::Copy(path) => add_files(&mut import, &path, &plan.launch.dir)?,
                Remedy::Accept(entry) => drop(import.left.insert(entry)),
            }
        }
        Ok(import)
    }

    /// Moves a launch to a view whose `.env` lacks the site's `site.env`, and takes the launch's variables in its place.
    /// So no recovered value is written to disk. Returns the `.env` without those. Blocks.
    fn use_dotenv_of_app(&self, launch: &mut LaunchSpec) -> Result<Dotenv, ProjectError> {
        let archive = launch.archive_dir();
        let ProjectEnv { path, content } = ProjectEnv::read(&archive, self.site_dir.as_deref(), &self.files);
        let defined = BTreeSet::from_iter(content.names());
        let inherited =
            launch.variables.0.keys().filter(|it| self.recovered.contains(*it) || defined.contains(it.as_str()));
        let merged = content.merge(&Dotenv::default(), inherited.map(String::as_str));
        let view = view_dir(&archive, &format!("import:{}:{:?}:{}", self.name, self.site_dir, merged.text()));
        link_with_dotenv(&launch.dir, ProjectEnv { path, content: merged }, &view)
            .map_err(|error| ProjectError::io("link the app's files", error))?;
        launch.dir = view;
        Ok(content)
    }

    /// Loads the project with those services of inactive profiles that the old project runs, and names them.
    async fn model_with_running_profiles(
        &self,
        plan: &RunPlan,
        old: &HandRun,
    ) -> Result<(Adapted, Vec<String>), ProjectError> {
        let progress = AtomicU64::default();
        let active = self.load_leniently(plan, &progress).await?;
        let runs = old.containers.iter().filter(|it| it.is_replica() && (it.may_run() || !old.is_running()));
        let others = Vec::from_iter(runs.filter(|it| !active.model.services.contains_key(it.service())));
        if others.is_empty() {
            return Ok((active, Vec::new()));
        }
        let (mut model, _) = Self { has_all_profiles: true, ..self.clone() }.interpolate(&plan.launch).await?;
        let mut activated = Vec::new();
        model.services.retain(|name, service| {
            let Some(container) = others.iter().find(|it| it.service() == name) else {
                return active.model.services.contains_key(name);
            };
            // An app without site directories builds only the active services.
            if service.build.take().is_some() && self.image_file(&plan.launch, name).is_none() {
                (service.image.0, service.pull_policy) = (container.config.image.clone(), "never".to_owned());
            }
            activated.push(name.clone());
            true
        });
        Ok((self.adapt(plan, model, &progress).await?, activated))
    }
}

/// Several differences, and the replicas of a service, may need the same key. Mounts and the keys of a map add up.
fn add_edit(edits: &mut Vec<Edit>, edit: Edit) {
    let Some(earlier) = edits.iter_mut().find(|earlier| earlier.path == edit.path) else { return edits.push(edit) };
    match (&mut earlier.value, edit.value) {
        (Value::Object(map), Value::Object(added)) => map.extend(added),
        (Value::Array(mounts), Value::Array(mut added)) if edit.path.last().is_some_and(|key| key == "volumes") => {
            added.retain(|mount| !mounts.contains(mount));
            mounts.extend(added);
        }
        _ => {}
    }
}

/// Adds a mounted file, or all files below a directory. `app` is the app's directory. Blocks.
fn add_files(import: &mut Import, mounted: &MountedPath, app: &Path) -> Result<(), ProjectError> {
    let MountedPath { service, name, on_machine: path, .. } = mounted;
    let unreadable = |error| ProjectError::io(format!("read {name}"), error);
    // A link may lead to any file of the machine, whereas the container resolves it among its own.
    let metadata = if mounted.is_whole_mount { path.metadata() } else { path.symlink_metadata() };
    let metadata = metadata.map_err(unreadable)?;
    let children = Vec::from_iter(list_dir(path).filter(|child| metadata.is_dir() && !child.ends_with(".git")));
    if !children.is_empty() {
        let mut names = children.iter().filter_map(|child| child.file_name());
        return names.try_for_each(|name| add_files(import, &mounted.join(name), app));
    }
    // git keeps no empty directory.
    let file = if metadata.is_dir() { &mounted.join(".gitkeep".as_ref()) } else { mounted };
    let relative = file.in_app.strip_prefix(app).ok().and_then(Path::to_str);
    let (Some(relative), true) = (relative, metadata.is_file() || metadata.is_dir()) else {
        import.left.insert(name.clone());
        return Ok(());
    };
    let target = file.in_container.display().to_string();
    if import.files.iter().any(|other| other.service == *service && other.target == target) {
        return Ok(());
    }
    let used: usize = import.files.iter().flat_map(|file| &file.content).map(|content| content.len()).sum();
    let content = if metadata.is_dir() {
        Some(Vec::new())
    } else if files::find_unequal(path, &file.in_app).is_empty() {
        None
    } else if metadata.len() > MAX_IMPORT_BYTES.saturating_sub(used) as u64 {
        return Err(ProjectError::TooLargeToImport(name.clone()));
    } else {
        Some(fs::read(path).map_err(unreadable)?)
    };
    let permissions =
        FilePermissions { mode: Some(metadata.mode() & 0o777), uid: Some(metadata.uid()), gid: Some(metadata.gid()) };
    import.files.push(MountedFile {
        service: service.clone(),
        target,
        path: relative.to_owned(),
        name: name.clone(),
        content: content.map(Into::into),
        executable: metadata.is_file() && metadata.mode() & 0o100 != 0,
        private: files::is_private(&metadata).then_some(permissions),
    });
    Ok(())
}
