//! Limits for Avro with a Confluent schema registry. The codec does not expose its schemas, so they are fetched here
//! too.

use super::avro::check_value;
use anyhow::{Context as _, Result, ensure};
use apache_avro::Schema;
use schema_registry_converter::async_impl::schema_registry::{SrSettings, get_referenced_schema, get_schema_by_id};
use std::cell::RefCell;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::timeout;

/// The maximum number of referenced schemas to fetch. It breaks a cycle of references.
const MAX_REFERENCES: usize = 1000;
/// The timeout for fetching a schema and all schemas that it references.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// A schema registry client that caches schemas by id.
pub(in crate::format) struct Registry {
    settings: SrSettings,
    schemas: RefCell<HashMap<u32, Vec<Schema>>>,
}

impl Registry {
    pub(super) fn new(url: String) -> Self {
        Self { settings: SrSettings::new(url), schemas: RefCell::default() }
    }

    /// Checks a message against the Avro limits, and first fetches its schema if that is not cached.
    pub(super) async fn check(&self, message: &[u8]) -> Result<()> {
        // The codec itself rejects messages without this header.
        let Some(([0, id @ ..], value)) = message.split_first_chunk::<5>() else { return Ok(()) };
        let id = u32::from_be_bytes(*id);
        if !self.schemas.borrow().contains_key(&id) {
            let schemas = timeout(FETCH_TIMEOUT, self.fetch(id))
                .await
                .context("the request to the schema registry timed out")??;
            self.schemas.borrow_mut().insert(id, schemas);
        }
        check_value(value, &self.schemas.borrow()[&id], 1)
    }

    /// Fetches a schema and its references. The requested schema is last in the result.
    async fn fetch(&self, id: u32) -> Result<Vec<Schema>> {
        let mut pending = vec![get_schema_by_id(id, &self.settings).await?];
        let mut texts = Vec::new();
        while let Some(next) = pending.pop() {
            ensure!(texts.len() < MAX_REFERENCES, "schema {id} has more than {MAX_REFERENCES} references");
            for reference in &next.references {
                pending.push(get_referenced_schema(&self.settings, reference).await?);
            }
            texts.push(next.schema);
        }
        let unique: indexmap::IndexSet<&str> = texts.iter().rev().map(String::as_str).collect();
        Ok(match Vec::from_iter(unique).as_slice() {
            // `parse_list` accepts only named types.
            [only] => vec![Schema::parse_str(only)?],
            all => Schema::parse_list(all)?,
        })
    }
}
