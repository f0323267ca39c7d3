//! The overall status: what needs an operator's attention.

use std::collections::BTreeMap;

routes! {
    /// Lists the current problems, and counts nodes and tasks. Works without a quorum.
    SHOW: GET "/v1/problems", Read, (StatusQuery, ()) -> Json<Status>, site();
    /// Dismisses the past incidents, or the missing tasks, of one kind that the caller can list.
    ///
    /// Fails with `conflict` if only present faults match, and with `not_found` if no problem has the given name.
    ACK: POST "/v1/problems/ack", Operate, ((), Json<Acknowledge>) -> Json<Acknowledged>, site();
}

requests! {
    /// Selects what a status covers.
    pub struct StatusQuery {
        /// Only the workers that match this selector, and their tasks. Problems of the whole cluster are still listed.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// A label by whose values `groups` counts the problems.
        pub by: Option<String>,
        /// The maximum number of listed problems, from 1 to 1,000; 100 by default.
        pub limit: Option<u32>,
    }

    /// Selects the past incidents to dismiss.
    pub struct Acknowledge {
        /// The kind of problem.
        pub kind: ProblemKind,
        /// Only the problems with this name. For `task_missing`, it may also be that of a worker.
        pub name: Option<String>,
    }
}

responses! {
    /// The current problems, and totals. Anything that could not be checked is listed as a problem.
    pub struct Status {
        /// Whether this control node is in contact with a majority of the voters.
        pub quorum: bool,
        /// The number of control nodes that are `connected`, `not_connected` and `unknown`. Empty for a site token.
        pub control_nodes: BTreeMap<String, u64>,
        /// The number of workers in each state.
        pub workers: BTreeMap<String, u64>,
        /// The number of workers whose sessions are unencrypted at either end.
        #[serde(default)]
        pub unencrypted_workers: usize,
        /// The number of control nodes that have such a session with another control node.
        #[serde(default)]
        pub unencrypted_control_nodes: usize,
        /// The number of tasks in each state. Blocked tasks count as `blocked` instead of `running`.
        pub tasks: BTreeMap<String, u64>,
        /// How many of the workers in each state have a problem, or a task with one.
        #[serde(default)]
        pub affected_workers: Affected,
        /// How many of the tasks in each state have a problem, or a machine with a critical one.
        #[serde(default)]
        pub affected_tasks: Affected,
        /// The problems, most severe first.
        pub problems: Vec<StatusProblem>,
        /// The number of critical problems, including those beyond `limit`.
        pub critical: usize,
        /// The number of warnings, including those beyond `limit`.
        pub warnings: usize,
        /// With `by`: the 200 worst label values with problems. The key is empty for no label, and `true` for a flag.
        pub groups: BTreeMap<String, StatusGroup>,
        /// The number of further label values that have problems.
        pub more_groups: usize,
        /// The dashboards of the other control nodes that respond.
        pub dashboards: Vec<DashboardUrl>,
    }

    /// Something that needs attention. Like cases on several tasks or workers form one problem.
    pub struct StatusProblem {
        /// What is wrong.
        pub kind: ProblemKind,
        /// How urgent it is.
        pub severity: Severity,
        /// The type of the affected object.
        pub subject: ProblemSubject,
        /// The object's name. Unset for the cluster, and for several workers.
        pub name: Option<String>,
        /// The number of affected tasks or workers, or else 1.
        pub count: usize,
        /// A one-line description.
        pub message: String,
        /// The cause, or that of one example.
        pub detail: Option<String>,
        /// What to do next.
        pub advice: String,
        /// The id of one affected worker.
        pub node: Option<String>,
        /// The values of the label `site` on the affected workers; at most 5.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub sites: Vec<String>,
        /// The number of further such values.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub more_sites: usize,
        /// The id of one affected task.
        pub task: Option<String>,
        /// What selects the affected tasks or workers in a list: a state, `blocked`, `unhealthy` or `outdated`.
        pub state: Option<String>,
        /// When the problem began, or the last loss occurred, in Unix milliseconds, if known.
        pub since: Option<u64>,
        /// Whether this is a past incident, which can be dismissed. Most kinds are listed for 24 hours.
        #[serde(default)]
        pub dismissible: bool,
    }

    /// The worst problem of a node or a task.
    pub struct WorstProblem {
        /// What is wrong.
        pub kind: ProblemKind,
        /// How urgent it is.
        pub severity: Severity,
    }

    /// Counts nodes or tasks by their worst problem, and then by their state.
    pub struct Affected {
        /// The number with a critical problem, for each state that has any.
        pub critical: BTreeMap<String, u64>,
        /// The number with only warnings, for each state that has any.
        pub warning: BTreeMap<String, u64>,
    }

    /// The result of a dismissal.
    pub struct Acknowledged {
        /// The number of problems that were dismissed.
        pub dismissed: usize,
        /// The number of matching problems that remain, because their fault is still present.
        pub present: usize,
    }

    /// The problems of the workers that share a label value, and of their tasks.
    pub struct StatusGroup {
        /// The severity of the worst problem.
        pub severity: Severity,
        /// The number of affected tasks or workers for each kind of problem.
        pub problems: BTreeMap<String, u64>,
        /// The Compose services that are down, as `INSTANCE/SERVICE`; at most 10.
        #[serde(default)]
        pub services: Vec<String>,
        /// The number of the group's workers in each state.
        pub workers: BTreeMap<String, u64>,
    }

    /// Where a control node serves the dashboard.
    pub struct DashboardUrl {
        /// The control node's name. A site token gets the URL instead.
        pub name: String,
        /// The address of the page, without credentials.
        pub url: String,
    }
}

enums! {
    /// How urgent a problem is.
    pub enum Severity {
        /// Something does not work, or data is being lost.
        Critical,
        /// Something will fail, awaits a decision, or could not be checked.
        Warning,
    }

    /// The type of object that a problem is about.
    pub enum ProblemSubject {
        /// The cluster as a whole.
        Cluster,
        /// A control node.
        ControlNode,
        /// One or more workers.
        Worker,
        /// An instance, or some of its tasks.
        Instance,
        /// A webhook.
        Webhook,
        /// A topic.
        Topic,
        /// The secrets of apps.
        Secret,
        /// An entry of the queue.
        Queue,
        /// A service.
        Service,
    }

    /// What is wrong. Later releases add kinds.
    pub enum ProblemKind {
        /// The control node cannot reach a majority of the voters.
        NoQuorum,
        /// Something could not be checked, such as the workers of a control node that does not respond.
        Unchecked,
        /// A control node is not connected, or cannot write its log.
        ControlNodeDown,
        /// A control node is so far behind that it could not take a write.
        ControlNodeLagging,
        /// A control node is a clone, is from another restore, or belongs to another cluster.
        ControlNodeConflict,
        /// The cluster has fewer voters than it had, and than are wanted.
        VotersMissing,
        /// A control node's release holds the feature level back.
        ControlNodeOutdated,
        /// A data directory's disk is 98% full with under 256 MiB free or is out of inodes, or a control node rejects
        /// writes for lack of space.
        DiskFull,
        /// The disk of a data directory has become read-only.
        DiskReadOnly,
        /// A data directory's disk is 90% full with under 5 GiB free.
        DiskLow,
        /// A node's clock is over a minute off.
        ClockSkew,
        /// The clock of the only voter has jumped ahead, so nothing is deleted by its age for a day.
        ClockJumped,
        /// A control node's certificate expires within 14 days.
        CertificateExpiring,
        /// An API token that was issued for at least 28 days expires within 7.
        TokenExpiring,
        /// A control node's last scheduled snapshot failed.
        BackupFailed,
        /// A control node lacks the key of a stored secret.
        SecretKeyMissing,
        /// A webhook fails or has stopped.
        WebhookFailing,
        /// Keys use 90% of their quota.
        KeyQuota,
        /// Topics use 90% of their quota.
        TopicQuota,
        /// A consumer group is over 10,000 records behind.
        ConsumerLag,
        /// A worker is not connected.
        WorkerOffline,
        /// Two machines share a node id.
        WorkerCloned,
        /// Workers wait for admission.
        AdmissionWaiting,
        /// An instance has no task on any worker, or none for one value of its `per` label.
        InstanceDown,
        /// Some tasks or partitions have no worker, or a matching worker cannot run its task.
        TaskUnplaced,
        /// A task or job has failed, or the last scheduled run has.
        TaskFailed,
        /// A task is restarting after a crash, or has crashed repeatedly and not yet been healthy in a run of a minute.
        TaskCrashing,
        /// A task fails its health check.
        TaskUnhealthy,
        /// A task makes no progress with its events.
        TaskBlocked,
        /// A task's worker has been offline for a minute.
        TaskLost,
        /// A task is out of contact, its container engine does not respond, or its health check cannot run.
        TaskUnknown,
        /// A task was stopped, or has exited although it should keep running.
        TaskStopped,
        /// A task cannot start, has waited for 30 s, or is not ready in time.
        TaskPending,
        /// An instance has dropped events in the last 24 hours.
        EventsDropped,
        /// An outbox is full or cannot be delivered, and no running task shows that.
        OutboxBlocked,
        /// An instance's last rollout has failed, or was rolled back automatically in the last 24 hours.
        RolloutFailed,
        /// A rollout waits to be promoted.
        RolloutHeld,
        /// A rollout or a catch-up cannot proceed, a change cannot be sent to its worker, or that has missed two windows.
        RolloutStalled,
        /// A worker cannot prepare a change, has rolled it back, or fails with it.
        ChangeFailed,
        /// A secret has no value for a task, or only the worker has it after a restore.
        SecretMissing,
        /// A task has an older value of a secret, and no rollout is replacing it.
        SecretOutdated,
        /// A task uses a service without a ready provider in reach, or without the right.
        ServiceUnavailable,
        /// A task's latest connection to a service failed.
        ServiceFailing,
        /// An entry of the queue failed, expired, or ended with an unknown outcome in the last 24 hours.
        QueueFailed,
        /// A reboot has long been waiting for a task or another machine, or waits for one that is broken.
        QueueStalled,
        /// A task has a service that is down, could not restart, has a limit that is not enforced, or lacks the time or
        /// time zone that it needs.
        TaskImpaired,
        /// A topic has lost records of an outbox, or audit records, in the last 24 hours.
        RecordsLost,
        /// A webhook has skipped events in the last 24 hours.
        AlertsLost,
        /// A machine that has replaced another one waits for its data.
        DataMissing,
        /// A task has started without its data in the last 24 hours.
        DataLost,
        /// A task has data that a failover would leave behind, and nobody has chosen that.
        DataUnpinned,
        /// A scheduled run has died with its worker in the last 24 hours.
        RunLost,
        /// A worker has the name of another node, or is configured with it.
        DuplicateName,
        /// A restore may have undone revocations of credentials, tokens or secrets. Listed until it is dismissed.
        AccessRestored,
        /// An adoption leaves data that gets stale, or an image that a spare could not pull. Listed until it is dismissed.
        AdoptionLeftovers,
        /// A scheduled flow has had no successful run for longer than its `schedule.overdue`.
        RunOverdue,
        /// A machine that is no longer a node keeps trying to connect, and may still run its tasks.
        WorkerRejected,
        /// A worker ignores its invalid configuration files, or the cluster its labels or its `node.ephemeral`.
        SettingIgnored,
        /// A connected worker would reject the certificate at one of its configured addresses.
        CertificateRejected,
        /// The original of an adopted Compose project runs again, on outdated data.
        ProjectDuplicated,
        /// A site has lost its task, for example to a label, a drain, a replacement or a restore.
        TaskMissing,
        /// The feature level is pinned by `cluster level --hold`.
        LevelHeld,
        /// A worker runs an older release than all control nodes.
        WorkerOutdated,
    }
}
