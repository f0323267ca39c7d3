//! Who has created each consumer group. That limits the groups of one site, and decides which app may commit.

use super::{Topic, Topics};
use imbl::OrdMap;
use longshore_wire::topic::Commit;
use longshore_wire::{Code, Failure, NodeId};
use serde::{Deserialize, Serialize};

/// A site's share is this fraction (1/N) of a topic's groups. Only flows with the plain topic may exceed it.
const SITE_SHARE_DIVISOR: usize = 16;
/// This fraction (1/N) of a topic's groups is left to operators, and to the sites below their share.
const SHARE_RESERVE_DIVISOR: usize = 4;
/// Of that reserve, this fraction (1/N) of all groups is left to operators, and to each site's first group.
const FIRST_GROUP_RESERVE_DIVISOR: usize = 8;
/// Of that reserve, this fraction (1/N) of all groups is left to operators alone.
const OPERATOR_RESERVE_DIVISOR: usize = 64;
/// Another app's commits for a group are reported once in this time for each worker, since a consumer commits often.
const REPORT_INTERVAL_MS: u64 = 24 * 3600 * 1000;

/// The creator of a consumer group. Stored in snapshots from feature level 10.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Creator {
    /// `None` for an operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) app: Option<String>,
    /// The site whose share the group counts against; `None` unless a task has created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) site: Option<String>,
}

/// The apps and workers that were reported in the current interval, each with its start in Unix milliseconds. From
/// feature level 14 nothing is added or expires, and these apps may still commit.
pub(super) type ForeignCommits = OrdMap<(String, NodeId), u64>;

impl Topics {
    /// Like [`Topics::commit`], but records the creator of a new group, and checks its share.
    pub(crate) fn commit_as(
        &mut self,
        commit: &Commit,
        creator: Option<&Creator>,
        is_narrow: bool,
    ) -> Result<(), Failure> {
        let topic = self.get(&commit.topic).filter(|topic| !topic.has_group(&commit.group));
        let (Some(topic), Some(creator)) = (topic, creator) else { return self.commit(commit) };
        if let Some(site) = &creator.site {
            topic.check_share(site, is_narrow)?;
        }
        self.commit(commit)?;
        self.set_creator(commit, creator.clone())
    }

    pub(crate) fn set_creator(&mut self, commit: &Commit, creator: Creator) -> Result<(), Failure> {
        self.modify(&commit.topic, |topic| drop(topic.creators.insert(commit.group.as_str().into(), creator)))
    }

    /// Makes `app` the only app that may commit for a group, which is created if necessary.
    pub(crate) fn assign_group(&mut self, topic: &str, group: &str, app: &str) -> Result<(), Failure> {
        let commit = Commit { topic: topic.to_owned(), group: group.to_owned(), ..Commit::default() };
        self.commit(&commit)?;
        self.modify(topic, |topic| drop(topic.foreign_commits.remove(group)))?;
        self.set_creator(&commit, Creator { app: Some(app.to_owned()), site: None })
    }

    /// Whether an app was committing for a group that is not its own when the cluster reached feature level 14.
    pub(crate) fn was_shared_with(&self, commit: &Commit, app: &str) -> bool {
        let reported = self.get(&commit.topic).and_then(|topic| topic.foreign_commits.get(commit.group.as_str()));
        reported.is_some_and(|reported| reported.keys().any(|(committer, _)| committer == app))
    }

    /// The creator of a commit's group; `None` for a group from before feature level 10, until a task commits for it.
    pub(crate) fn creator(&self, commit: &Commit) -> Option<&Creator> {
        self.get(&commit.topic)?.creators.get(commit.group.as_str())
    }

    /// Notes that an app has committed for a group that is not its own. Returns whether that must be reported.
    pub(crate) fn note_foreign_commit(&mut self, commit: &Commit, committer: (String, NodeId), now_ms: u64) -> bool {
        let is_recent = |time_ms: &u64| now_ms.abs_diff(*time_ms) < REPORT_INTERVAL_MS;
        let note = |topic: &mut Topic| {
            let reported = topic.foreign_commits.entry(commit.group.as_str().into()).or_default();
            let start_ms = reported.get_min().map(|(_, start_ms)| *start_ms).filter(is_recent);
            if start_ms.is_none() {
                reported.clear();
            }
            reported.insert(committer, start_ms.unwrap_or(now_ms)).is_none()
        };
        self.modify(&commit.topic, note).unwrap_or(false)
    }
}

impl Topic {
    fn check_share(&self, site: &str, is_narrow: bool) -> Result<(), Failure> {
        let max = self.max_groups();
        let own = self.creators.values().filter(|creator| creator.site.as_deref() == Some(site)).count();
        let has_used_share = own >= max / SITE_SHARE_DIVISOR;
        let divisor = match own {
            0 => OPERATOR_RESERVE_DIVISOR,
            _ if has_used_share => SHARE_RESERVE_DIVISOR,
            _ => FIRST_GROUP_RESERVE_DIVISOR,
        };
        let reserve = max / divisor;
        let reason = if has_used_share && is_narrow {
            format!("the tasks of this site have created their share of {own} groups")
        } else if self.groups.len() + reserve >= max {
            format!("the last {reserve} of {max} groups are reserved")
        } else {
            return Ok(());
        };
        let name = self.name();
        let message = format!(
            "cannot create the consumer group in topic '{name}': {reason}; delete one, or create this one with `longshore topic commit`"
        );
        Err(Failure::new(Code::TooLarge, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::topic::Retention;

    #[test]
    fn each_worker_is_reported_once_in_an_interval_and_then_forgotten() {
        let mut topics = Topics::default();
        topics.create(1, "sales", 1, Retention::All).unwrap();
        let commit = Commit { topic: "sales".into(), group: "billing".into(), ..Commit::default() };
        let day = REPORT_INTERVAL_MS;
        let note =
            |(node, now_ms)| topics.note_foreign_commit(&commit, ("app".into(), NodeId::from_u128(node)), now_ms);
        let commits = [(2, 0), (1, 5), (2, day - 1), (1, day - 1), (2, day), (2, day + 1)];
        assert_eq!(commits.map(note), [true, true, false, false, true, false]);
        assert_eq!(topics.get("sales").unwrap().foreign_commits.get("billing").unwrap().len(), 1);
    }
}
