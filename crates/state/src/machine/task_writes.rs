//! Applies the writes of tasks under their identity: stamps records, holds them to their shares, and
//! decides for which consumer groups they may commit.

use crate::command::{Command, Writer};
use crate::event::{Category, NewEvent};
use crate::events::body::EventBody;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::outcome::{ApplyContext, Outcome, Reply};
use crate::topics::{Creator, TopicCommand};
use longshore_wire::kv::TxnOp;
use longshore_wire::level::{RIGHTS, SAFE_DEFAULTS};
use longshore_wire::rights::KeyScope;
use longshore_wire::topic::Commit;
use longshore_wire::{Code, Failure};

impl State {
    /// Checks that a task commits for a new group, or for one of its own app.
    ///
    /// # Errors
    /// [`Code::Forbidden`], with the command that gives the group to the app.
    pub fn check_group_owner(&self, task: &Task, commit: &Commit) -> Result<(), Failure> {
        let Commit { topic, group, .. } = commit;
        let app = &task.app;
        let Some(creator) = self.topics.creator(commit).filter(|_| self.level() >= SAFE_DEFAULTS) else {
            return Ok(());
        };
        let owner = creator.app.as_ref().filter(|owner| self.flows.apps.get(owner).is_some());
        let is_own = match owner {
            Some(owner) => owner == app,
            None => group == app || *group == task.instance,
        };
        if is_own || group == task.id.as_str() || self.topics.was_shared_with(commit, app) {
            return Ok(());
        }
        let owner = owner.map_or_else(|| "the operators".to_owned(), |owner| format!("app '{owner}'"));
        let message = format!(
            "group '{group}' of topic '{topic}' belongs to {owner}; use another group, or give this one to the app with \
             `longshore topic assign {topic} {group} {app}`"
        );
        Err(Failure::new(Code::Forbidden, message))
    }

    pub(super) fn execute_by_task(&mut self, ctx: ApplyContext, writer: &Writer, write: &Command) -> Outcome {
        match write {
            Command::Fenced { task, fence, write } => {
                self.check_fenced(task, *fence, write)?;
                self.execute_by_task(ctx, writer, write)
            }
            Command::Kv(request) => {
                let scope = self.key_scope(Some(writer));
                self.kv.apply(request, scope).map(Reply::Kv)
            }
            Command::Append(append) => self.append(ctx, append, Some(writer)),
            Command::GrantLease { ttl_ms } => {
                let id = self.flows.next_revision(ctx);
                let scope = self.key_scope(Some(writer));
                self.kv.grant(id, (*ttl_ms, self.renewal_time(ctx)), Some(writer.node), scope)
            }
            Command::Topic(TopicCommand::Commit(commit)) => {
                let creator = self.creator(Some(writer));
                let is_narrow = self.flows.has_narrow_topic(&writer.task, &commit.topic);
                self.topics.commit_as(commit, creator.as_ref(), is_narrow)?;
                self.report_foreign_commit(ctx, writer, commit);
                Ok(Reply::Done)
            }
            Command::Topic(TopicCommand::Checkpoint(checkpoint)) => {
                let reply = self.checkpoint(ctx, checkpoint, Some(writer))?;
                self.report_foreign_commit(ctx, writer, &checkpoint.commit);
                Ok(reply)
            }
            Command::Txn(txn) => {
                let reply = self.txn(ctx, txn, Some(writer))?;
                let has_failed = matches!(&reply, Reply::Txn(reply) if reply.unmet.is_some());
                for op in if has_failed { &txn.otherwise } else { &txn.then } {
                    if let TxnOp::Commit(commit) = op {
                        self.report_foreign_commit(ctx, writer, commit);
                    }
                }
                Ok(reply)
            }
            _ => self.execute(ctx, write),
        }
    }

    /// The keys of a task, or of an operator if there is no `writer`. A task that has just ended counts as confined.
    pub(super) fn key_scope(&self, writer: Option<&Writer>) -> KeyScope {
        let Some(writer) = writer else { return KeyScope::App };
        self.flows.task(&writer.task).map_or(KeyScope::Site, |task| self.flows.rights().key_scope(task))
    }

    /// What a new group records of a task, or of an operator if there is no `writer`. A worker without a site has a
    /// share of its own.
    pub(super) fn creator(&self, writer: Option<&Writer>) -> Option<Creator> {
        let site = |writer: &Writer| {
            let site = self.nodes().node(writer.node).and_then(|node| self.site_of(node));
            site.map_or_else(|| writer.node.to_string(), str::to_owned)
        };
        let creator = || Creator { app: writer.map(|writer| writer.app.clone()), site: writer.map(site) };
        (self.level() >= RIGHTS).then(creator)
    }

    fn report_foreign_commit(&mut self, ctx: ApplyContext, writer: &Writer, commit: &Commit) {
        let Writer { task, app, node } = writer;
        let Commit { topic, group, .. } = commit;
        let creator = match self.topics.creator(commit) {
            Some(Creator { app: Some(creator), .. }) if creator == app => return,
            Some(Creator { app: Some(creator), .. }) => format!("app {creator}"),
            Some(_) => "an operator".to_owned(),
            None => {
                // The group is older than feature level 10, and most likely belongs to the first app that uses it.
                let adopted = self.topics.set_creator(commit, Creator { app: Some(app.clone()), site: None });
                let is_named_after_task =
                    *group == task.as_str() || self.flows.task(task).is_some_and(|it| it.instance == *group);
                if adopted.is_err() || is_named_after_task {
                    return;
                }
                "an unknown caller".to_owned()
            }
        };
        if self.level() >= SAFE_DEFAULTS || !self.topics.note_foreign_commit(commit, (app.clone(), *node), ctx.now_ms) {
            return;
        }
        let name = self.nodes().node_name(*node);
        let text =
            format!("{task} on {name} committed for group {group} of topic {topic}, which {creator} has created");
        let event = NewEvent::new(Category::Tasks, "topic.foreign_commit", text)
            .with_node(*node, &name)
            .with("task", task)
            .with("app", app)
            .with("topic", topic)
            .with("group", group);
        self.record_event(ctx, &EventBody::Worded(event));
    }
}
