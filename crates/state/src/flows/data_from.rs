//! `data_from`: a flow reads the data of another instance of its app, its *source*, and runs only beside it.

use crate::flows::Flows;
use crate::flows::catalog::Catalog;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::outcome::ApplyContext;
use imbl::ordmap::DiffItem;
use longshore_wire::Runtime;
use longshore_wire::{Code, Failure};

impl<'a> Catalog<'a> {
    /// The name of the source that a version of an instance reads. That instance may not exist yet.
    pub(crate) fn data_source(self, instance: &Instance, version: u32) -> Option<&'a str> {
        let name = self.apps.flow_of(instance, version)?.1.settings.data_from.as_deref()?;
        Some(self.sources(&instance.app, name).first().map_or(name, |source| &source.name))
    }

    /// Checks the `data_from` of a version, before an instance starts with it or changes to it.
    pub(crate) fn check_data_from(self, instance: &Instance, version: u32) -> Result<(), Failure> {
        let Some((app, flow)) = self.apps.flow_of(instance, version) else { return Ok(()) };
        let Some(name) = flow.settings.data_from.as_deref() else { return Ok(()) };
        let refuse = |code, reason: String| Err(Failure::new(code, format!("data_from = \"{name}\": {reason}")));
        let next = |source: &&str| self.instances.get(source).and_then(|it| self.data_source(it, it.version));
        let mut chain =
            std::iter::successors(self.data_source(instance, version), next).take(self.instances.by_name.len() + 1);
        if chain.any(|source| source == instance.name) {
            return refuse(Code::Invalid, format!("this leads back to '{}' itself", instance.name));
        }
        let source_runtime = match self.sources(&instance.app, name)[..] {
            [source] => self.apps.flow_of(source, source.version).map(|(app, flow)| app.manifest.runtime_of(flow)),
            // `apply` may start the source next.
            [] if instance.managed_by.is_none() && !app.manifest.flows.contains_key(name) => {
                let reason = format!("the app '{}' has no such flow or instance; start it first", instance.app);
                return refuse(Code::NotFound, reason);
            }
            [] => app.manifest.flows.get(name).map(|flow| app.manifest.runtime_of(flow)),
            [first, second, ..] => {
                let reason = format!("both '{}' and '{}' run this flow; name one of them", first.name, second.name);
                return refuse(Code::Conflict, reason);
            }
        };
        if source_runtime.is_some_and(|runtime| *runtime == Runtime::Compose)
            && flow.settings.user.as_deref() != Some("root")
        {
            return refuse(Code::Invalid, "the data of a Compose project needs user = \"root\"".to_owned());
        }
        Ok(())
    }

    /// The app's instance with this name, or else its instances of the flow with this name, oldest first.
    fn sources(self, app: &str, name: &str) -> Vec<&'a Instance> {
        let is_active = |it: &&Instance| it.app == app && it.desired_state != DesiredInstanceState::Stopped;
        if let Some(named) = self.instances.get(name).filter(is_active) {
            return vec![named];
        }
        let mut of_flow: Vec<&Instance> =
            self.instances.iter().filter(is_active).filter(|it| it.flow == name).collect();
        of_flow.sort_by_key(|it| it.revision);
        of_flow
    }
}

impl Flows {
    /// Sends their specifications again to the tasks whose source is now another instance of the same flow.
    pub(crate) fn refresh_data_sources(&mut self, ctx: ApplyContext, before: &Self) {
        let is_stopped = |instance: &Instance| instance.desired_state == DesiredInstanceState::Stopped;
        let starts_or_stops = before.instances.by_name.diff(&self.instances.by_name).any(|item| match item {
            DiffItem::Update { old, new } => is_stopped(old.1) != is_stopped(new.1),
            DiffItem::Add(..) | DiffItem::Remove(..) => true,
        });
        if !starts_or_stops {
            return;
        }
        let has_new_source =
            |it: &&Instance| self.catalog().data_source(it, it.version) != before.catalog().data_source(it, it.version);
        let tasks =
            self.instances.iter().filter(has_new_source).flat_map(|reader| self.tasks.of_instance(&reader.name));
        for (reader, node) in Vec::from_iter(tasks.map(|task| (task.instance.clone(), task.node))) {
            let update = self.next_revision(ctx);
            self.tasks.modify(&reader, node, |task| task.update = update);
        }
    }
}
