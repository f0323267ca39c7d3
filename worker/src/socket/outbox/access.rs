//! One task's access to the outbox. Whatever the cluster would never accept is rejected here, while the app can react.

use super::log::NewAppend;
use super::{Outbox, blocking, unix_ms, writer};
use longshore_wire::app::{self, Flow, MANIFEST_NAME};
use longshore_wire::outbox::BufferedAppend;
use longshore_wire::rights::TopicRight;
use longshore_wire::task::TaskSpec;
use longshore_wire::topic::{Append, MAX_PARTITIONS, check_records, undeclared_topic_message};
use longshore_wire::{Code, Failure, RequestId};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufReader};
use std::sync::Arc;
use tokio::sync::OnceCell;

pub(in crate::socket) struct TaskOutbox {
    outbox: Arc<Outbox>,
    spec: Arc<TaskSpec>,
    declared_topics: OnceCell<BTreeSet<String>>,
}

/// A manifest without its list of files, which can be long.
#[derive(Deserialize)]
struct Flows {
    flows: BTreeMap<String, Flow>,
}

impl TaskOutbox {
    pub(in crate::socket) fn new(outbox: Arc<Outbox>, spec: Arc<TaskSpec>) -> Self {
        Self { outbox, spec, declared_topics: OnceCell::new() }
    }

    /// Returns once the records are synced. A recent `id` is not stored again.
    pub(in crate::socket) async fn append(&self, id: Option<RequestId>, append: Append) -> Result<(), Failure> {
        let Append { topic, records } = append;
        let invalid = |message| Failure::new(Code::Invalid, message);
        app::check_name("app", &self.spec.app).map_err(invalid)?;
        check_records(&topic, &records)?;
        if records.iter().any(|record| record.partition >= Some(MAX_PARTITIONS)) {
            return Err(invalid(format!("a partition number must be below {MAX_PARTITIONS}")));
        }
        if self.spec.exclusive {
            return Err(invalid(
                "fenced writes cannot be buffered: this task has a lease, and may be replaced before they arrive; omit buffer=true, or start the flow with `--on all` or `--when-lost wait`".to_owned(),
            ));
        }
        let version = self.spec.version;
        // A damaged archive must not cost records. The cluster checks the topic again.
        if let Ok(declared) = self.declared_topics.get_or_try_init(|| self.read_declared_topics()).await
            && !declared.contains(&topic)
        {
            return Err(Failure::new(Code::Forbidden, undeclared_topic_message(&topic, version, TopicRight::Append)));
        }
        if !self.spec.settings.allows(&topic, TopicRight::Append) {
            return Err(TopicRight::Append.missing(&topic, &format!("version {version} of the flow")));
        }
        self.outbox.load().await?;
        let queue = self.outbox.queue(&self.spec.app, &topic)?;
        let append = NewAppend { id, append: BufferedAppend { written_ms: unix_ms(), records } };
        writer::append(&queue, append, &self.outbox.background.tracker).await
    }

    async fn read_declared_topics(&self) -> io::Result<BTreeSet<String>> {
        let path = self.outbox.options.archives_dir.join(self.spec.digest.to_string()).join(MANIFEST_NAME);
        let Flows { mut flows } = blocking(|| Ok(serde_json::from_reader(BufReader::new(File::open(path)?))?)).await?;
        Ok(flows.remove(&self.spec.flow).ok_or(io::ErrorKind::NotFound)?.topics)
    }
}
