//! Parses a flow's `topics`: names, which grant every right, and tables, which list the rights.

use super::{Source, diagnostics};
use crate::ArchiveError;
use longshore_wire::rights::TopicRight;
use longshore_wire::topic::check_name;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use toml::{Spanned, Value};

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a name, or a table such as { name = \"sales\", can = [\"append\"] }")]
struct NarrowTopic {
    name: String,
    can: BTreeSet<TopicRight>,
}

/// The validated `topics` of a flow.
#[derive(Default)]
pub(super) struct Topics {
    pub(super) names: BTreeSet<String>,
    /// The rights on those topics that list them.
    pub(super) rights: BTreeMap<String, BTreeSet<TopicRight>>,
}

impl Source<'_> {
    pub(super) fn topics(&self, raw: Vec<Spanned<Value>>) -> Result<Topics, ArchiveError> {
        let mut topics = Topics::default();
        for entry in raw {
            let offset = entry.span().start;
            topics.add(entry.into_inner(), &|reason| self.error_at(offset, reason))?;
        }
        Ok(topics)
    }
}

impl Topics {
    fn add(&mut self, entry: Value, invalid: &impl Fn(String) -> ArchiveError) -> Result<(), ArchiveError> {
        let (name, rights) = match entry {
            Value::String(name) => (name, None),
            table => {
                let NarrowTopic { name, can } =
                    table.try_into().map_err(|error| invalid(diagnostics::reword(error.message())))?;
                (name, Some(can))
            }
        };
        check_name(&name).map_err(invalid)?;
        let is_repeated = !self.names.insert(name.clone());
        if is_repeated && (rights.is_some() || self.rights.contains_key(&name)) {
            return Err(invalid(format!("topic '{name}' is listed twice; put all its rights into one entry")));
        }
        if rights.as_ref().is_some_and(BTreeSet::is_empty) {
            return Err(invalid(format!("`can` of topic '{name}' is empty; list some of append, read and commit")));
        }
        self.rights.extend(rights.map(|rights| (name, rights)));
        Ok(())
    }
}
