//! Avro whose schema is in a Confluent registry. The codec does not share its schemas, so they are fetched here too.

use super::avro::check_value;
use anyhow::{Context as _, Result, ensure};
use apache_avro::Schema;
use schema_registry_converter::async_impl::schema_registry::{SrSettings, get_referenced_schema, get_schema_by_id};
use std::cell::RefCell;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::timeout;

/// Ends a cycle of references.
const MAX_REFERENCES: usize = 1000;
/// For a schema and all that it refers to.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

pub(in crate::format) struct Registry {
    settings: SrSettings,
    schemas: RefCell<HashMap<u32, Vec<Schema>>>,
}

impl Registry {
    pub(super) fn new(url: String) -> Self {
        Self { settings: SrSettings::new(url), schemas: RefCell::default() }
    }

    pub(super) async fn check(&self, message: &[u8]) -> Result<()> {
        // The codec refuses other messages by itself.
        let Some(([0, id @ ..], value)) = message.split_first_chunk::<5>() else { return Ok(()) };
        let id = u32::from_be_bytes(*id);
        if !self.schemas.borrow().contains_key(&id) {
            let schemas =
                timeout(FETCH_TIMEOUT, self.fetch(id)).await.context("the schema registry does not answer")??;
            self.schemas.borrow_mut().insert(id, schemas);
        }
        check_value(value, &self.schemas.borrow()[&id], 1)
    }

    /// The schema, after those that it refers to.
    async fn fetch(&self, id: u32) -> Result<Vec<Schema>> {
        let (mut pending, mut texts) = (vec![get_schema_by_id(id, &self.settings).await?], Vec::new());
        while let Some(next) = pending.pop() {
            ensure!(texts.len() < MAX_REFERENCES, "schema {id} has more than {MAX_REFERENCES} references");
            for reference in &next.references {
                pending.push(get_referenced_schema(&self.settings, reference).await?);
            }
            texts.push(next.schema);
        }
        let unique: indexmap::IndexSet<&str> = texts.iter().rev().map(String::as_str).collect();
        Ok(match Vec::from_iter(unique).as_slice() {
            // A list can hold only named types.
            [only] => vec![Schema::parse_str(only)?],
            all => Schema::parse_list(all)?,
        })
    }
}
