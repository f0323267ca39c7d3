//! What a run does between loading its model and its first `up`: it adopts, or makes sure that it starts beside a
//! hand-run project neither in silence nor in conflict.

use super::adapt::Adapted;
use super::adoption::{Reporter, has_no_data};
use super::error::ProjectError;
use super::hand_run::was_adopted;
use super::{Predecessor, Project, checks};
use crate::tasks::runtimes::plan::RunPlan;
use longshore_wire::data::DataNote;

impl Project {
    /// Returns what to say about the data that the project is about to start with. May add a warning.
    pub(super) async fn open_data(
        &self,
        plan: &RunPlan,
        new: &mut Adapted,
        report: Reporter<'_>,
    ) -> Result<Option<DataNote>, ProjectError> {
        if self.adopt(plan, new, report).await? {
            return Ok(None);
        }
        let containers = self.containers().await?;
        // Containers that exist are Docker's to start, whatever a check would find.
        if containers.is_empty() {
            self.check_writers(&new.model, None).await?;
        }
        self.check_data(plan, new).await
    }

    async fn check_data(&self, plan: &RunPlan, new: &mut Adapted) -> Result<Option<DataNote>, ProjectError> {
        if has_no_data(&new.mounts.data) {
            return self.start_empty(plan, new).await;
        }
        if let Some(volume) = new.mounts.find_replaced_volume() {
            return Err(ProjectError::ReplacedVolume(volume));
        }
        if let Some(name) = &self.adopt
            && !self.has_adopted()
            && self.find_hand_run(name).await?.is_some_and(|old| !old.containers.is_empty())
        {
            let advice = "to adopt it, stop the instance, and use `data save` and `data remove`";
            new.warnings.push(format!("project '{name}' is not adopted, because the instance has data here; {advice}"));
        }
        let is_loss = new.mounts.volumes.may_be_renamed;
        Ok(new.mounts.describe_left_behind().map(|text| DataNote { is_loss, ..DataNote::new(text) }))
    }

    async fn start_empty(&self, plan: &RunPlan, new: &Adapted) -> Result<Option<DataNote>, ProjectError> {
        // The other services would create data, and the next version could then not adopt.
        let obstacles = checks::find_obstacles(&new.model, self, Predecessor::Project, None).await?;
        if let Some((service, obstacle)) =
            obstacles.into_iter().find(|(_, it)| matches!(it, ProjectError::InUseByHand { .. }))
        {
            return Err(obstacle.in_service(&service));
        }
        if let Some(name) = self.adopt.as_ref().filter(|name| was_adopted(self.tasks_dir(), name)) {
            let advice = "to adopt them again, run `docker compose create` there first";
            let text = format!("started empty, because the volumes of '{name}' are from before its adoption; {advice}");
            return Ok(Some(DataNote::loss(text)));
        }
        let variables =
            plan.launch.env.iter().filter(|(name, _)| ["LONGSHORE_APP", "LONGSHORE_INSTANCE"].contains(&name.as_str()));
        let absent = self.adopt.as_ref().map(|name| format!(", because this machine has no project '{name}'"));
        // A project that stores nothing is at its first start every time.
        for name in variables.filter_map(|(_, value)| value.to_str()).filter(|_| new.mounts.stores_data()) {
            if self.find_hand_run(name).await?.is_some_and(|old| old.has_unused_data(new)) {
                return Err(ProjectError::BesideData { project: name.to_owned(), cause: absent.unwrap_or_default() });
            }
        }
        let Some(absent) = absent else { return Ok(None) };
        let others = Vec::from_iter(self.engine.hand_run_projects(self.tasks_dir()).await?).join(", ");
        let others = if others.is_empty() { others } else { format!("; it has {others}") };
        Ok(Some(DataNote::new(format!("started empty{absent} to adopt{others}"))))
    }
}
