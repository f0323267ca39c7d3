//! Remembers the versions for which an adoption was refused. If a site directory has settled that, they lack the site's
//! settings, so no rollback or restore may give them to the adopted project. All functions block.

use crate::data_dir::{create_private_dir, replace_file};
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::compose::Project;
use crate::tasks::runtimes::compose::data_record::data_dir;
use crate::tasks::runtimes::compose::error::ProjectError;
use std::path::PathBuf;
use std::{fs, io};

impl Project {
    /// Returns the directory for the project that `adopt` names, and the empty file in it that stands for this archive.
    fn refusal_paths(&self, launch: &LaunchSpec) -> Option<(PathBuf, PathBuf)> {
        let dir = self.tasks_dir().with_file_name("refused").join(self.adopt.as_ref()?);
        let file = dir.join(launch.archive_dir().file_name()?);
        Some((dir, file))
    }

    /// Records the outcome of a comparison.
    pub(super) fn record_refusal(&self, launch: &LaunchSpec, is_refused: bool) -> Result<(), ProjectError> {
        let Some((dir, file)) = self.refusal_paths(launch) else { return Ok(()) };
        let result = match (is_refused, self.has_site_files(launch)) {
            (true, _) => create_private_dir(&dir).and_then(|()| replace_file(&file, b"")),
            (false, true) => fs::remove_file(file),
            (false, false) => fs::remove_dir_all(dir),
        };
        match result {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(ProjectError::io("record a refusal", error)),
            _ => Ok(()),
        }
    }

    pub(in crate::tasks::runtimes::compose) fn check_not_refused(
        &self,
        launch: &LaunchSpec,
    ) -> Result<(), ProjectError> {
        let was_refused = self.refusal_paths(launch).is_some_and(|(_, file)| file.exists());
        if was_refused && self.adoptee(data_dir(launch))?.is_none() { Err(ProjectError::BeforeImport) } else { Ok(()) }
    }
}
