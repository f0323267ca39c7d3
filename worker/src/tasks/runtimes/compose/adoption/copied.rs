//! Compares the secrets and configs that an old container does not mount. Compose copies those with `environment` or
//! `content` into the container, so the engine's description does not show them.

use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::compose::Project;
use crate::tasks::runtimes::compose::adapt::Adapted;
use crate::tasks::runtimes::compose::container::Container;
use crate::tasks::runtimes::compose::content::Method;
use crate::tasks::runtimes::compose::difference::{Comparison, Difference, Kind};
use crate::tasks::runtimes::compose::error::ProjectError;
use crate::tasks::runtimes::compose::model::Text;
use crate::tasks::runtimes::engine::{Engine, Error};
use longshore_wire::adoption::{Edit, MAX_IMPORT_BYTES};
use serde_json::json;
use std::io::Read as _;
use std::path::Path;

impl Project {
    pub(super) async fn compare_copied_files(
        &self,
        launch: &LaunchSpec,
        (container, new): (&Container, &Adapted),
        found: &mut Comparison,
    ) -> Result<(), ProjectError> {
        let name = container.service();
        let is_mounted = |target: &Path| container.mounts.iter().any(|mount| mount.destination == target);
        for file in new.model.files_of(&new.model.services[name]).filter(|file| !is_mounted(&file.target)) {
            let (content, is_intended) = match (&file.definition.environment, &file.definition.file) {
                (Some(variable), _) => {
                    (self.value_of(launch, variable).await?.into_bytes(), self.flow_value(launch, variable).is_some())
                }
                (None, Some(path)) => {
                    let source = new.mounts.content.source_of(path.as_path());
                    let content = std::fs::read(source.map_or(path.as_path(), |(source, _)| source));
                    (content.unwrap_or_default(), matches!(source, Some((_, Method::Copy))))
                }
                (None, None) => {
                    let content = file.definition.get("content").as_str().unwrap_or_default();
                    (Text::from(content.to_owned()).0.into_bytes(), false)
                }
            };
            let target = file.target.display().to_string();
            match self.engine.read_file(&container.id, &file.target).await? {
                // Compose copies no file for an empty value.
                old if old.as_deref().unwrap_or_default() == content => {}
                _ if is_intended => drop(found.intended.insert(Difference::new(Kind::File, &target, name))),
                None => found.add_unimportable(Difference::new(Kind::Addition, &target, name)),
                Some(old) => {
                    let text = String::from_utf8(old).ok().filter(|_| file.definition.get("content").is_string());
                    let edit = text.map(|text| Edit::merge(&["configs", file.key, "content"], json!(text)));
                    found.add(Difference::new(Kind::File, &target, name), edit);
                }
            }
        }
        Ok(())
    }

    /// Returns the value that Compose has for a variable, or else nothing.
    async fn value_of(&self, launch: &LaunchSpec, variable: &str) -> Result<String, ProjectError> {
        let dotenv = launch.dir.join(self.project_dir()).join(".env");
        Ok(match launch.variables.0.get(variable) {
            Some(value) => value.clone(),
            None => self.evaluate(&[dotenv], &launch.variables.0).await?.remove(variable).unwrap_or_default(),
        })
    }
}

impl Engine {
    /// Reads a file of a container, which need not run. Returns `None` if there is no such file.
    pub(super) async fn read_file(&self, id: &str, path: &Path) -> Result<Option<Vec<u8>>, Error> {
        let request = self.get(&format!("/containers/{id}/archive")).query("path", &path.to_string_lossy());
        let archive = match request.send().await {
            Err(error) if error.is_not_found() => return Ok(None),
            response => response?.bytes(MAX_IMPORT_BYTES).await?,
        };
        let (mut archive, mut content) = (tar::Archive::new(&archive[..]), Vec::new());
        let Some(mut entry) = archive.entries()?.next().transpose()? else { return Ok(None) };
        entry.read_to_end(&mut content)?;
        Ok(entry.header().entry_type().is_file().then_some(content))
    }
}
