//! Says what an adoption leaves behind on its machine: the old data, and images that no other machine could get.

use crate::data_dir::instance_link;
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::compose::Project;
use crate::tasks::runtimes::compose::adapt::Adapted;
use crate::tasks::runtimes::compose::hand_run::{Copies, HandRun};
use futures_util::future::join_all;
use std::path::Path;

impl Project {
    /// Returns clauses that are true both before and after the adoption.
    pub(super) async fn describe_leftovers(
        &self,
        launch: &LaunchSpec,
        old: &HandRun,
        (new, copies): (&Adapted, &Copies),
    ) -> Vec<String> {
        let mut clauses = Vec::new();
        let describe = |(path, source): (&std::path::PathBuf, &std::path::PathBuf)| {
            let path = path.strip_prefix(&new.mounts.data).unwrap_or(path);
            format!("{} instead of {}", Path::new(".").join(path).display(), old.name_source(source))
        };
        if let Some((root, instance)) = self.tasks_dir().parent().zip(launch.path_in("LONGSHORE_INSTANCE"))
            && !copies.is_empty()
        {
            let (link, moves) = (instance_link(root, instance), Vec::from_iter(copies.iter().map(describe)));
            clauses.push(format!(
                "point its backups to {}, where new data goes to {}",
                link.display(),
                moves.join(", ")
            ));
        }
        let checks = new.pulls.iter().map(|(name, login)| async move {
            Some(format!(
                "a spare could not pull {name}, because {}",
                self.engine.find_pull_obstacle(name, login.as_ref()).await?
            ))
        });
        clauses.extend(join_all(checks).await.into_iter().flatten());
        clauses
    }
}
