//! `elastic`: writes events to Elasticsearch or OpenSearch with the bulk API, and emits a result for each event.
//!
//! The events that are waiting share a request, but each succeeds or fails alone. Only failed operations are repeated.

mod bulk;
mod nodes;
mod response;

use super::shared::http::client::{Auth, Client, DEFAULT_CONCURRENCY, Request};
use super::shared::http::retry::{DeliveryError, RequestRetry, Unavailable};
use super::shared::http::{headers_from_config, reply_outlet};
use super::shared::net::parse_url;
use super::shared::tls::TlsSetting;
use super::{Connector, ConnectorSettings};
use crate::event::Port;
use crate::hub::{Context, Delivery};
use crate::log::{redact, reject_unused_setting};
use crate::prelude::*;
use anyhow::{Result, anyhow, ensure};
use bulk::{ACTIONS, Bulk, Operation, next_bulk};
use futures_util::stream::{TryStreamExt, unfold};
use hyper::Method;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use nodes::{Node, Nodes};
use response::{BulkError, Item, ItemOutcome};
use serde::Deserialize;
use std::num::NonZeroUsize;

/// The `elastic` connector.
pub(super) struct Elastic {
    config: Config,
    nodes: Nodes,
    headers: HeaderMap,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    nodes: Vec<String>,
    /// The index for events without `$elastic._index`.
    index: Option<String>,
    /// The action for events without `$elastic.action`.
    #[serde(default = "default_action")]
    action: String,
    concurrency: Option<NonZeroUsize>,
    #[serde(default)]
    include_payload_in_response: bool,
    #[serde(default)]
    headers: serde_json::Map<String, serde_json::Value>,
    #[serde(default)]
    auth: Auth,
    tls: Option<TlsSetting>,
    /// The time without progress after which a request fails, in nanoseconds.
    timeout: Option<u64>,
}

fn default_action() -> String {
    "index".to_owned()
}

impl Connector for Elastic {
    const EMITS_REPLIES: bool = true;
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        let config: Config = settings.config()?;
        ensure!(ACTIONS.contains(&config.action.as_str()), "`action` must be index, create, update or delete");
        let tls = config.tls.as_ref().and_then(TlsSetting::settings);
        let mut urls = Vec::new();
        for node in &config.nodes {
            let url = parse_url(node, if tls.is_some() { "https" } else { "http" })?;
            ensure!(matches!(url.scheme(), "http" | "https"), "the URL of a node must start with http or https");
            ensure!(tls.is_none() || url.scheme() == "https", "`tls` requires an https URL for each node");
            if tls.as_ref().is_some_and(|tls| tls.domain.is_some() && tls.domain.as_deref() != url.host_str()) {
                reject_unused_setting("a `tls.domain` that differs from the host of a node")?;
            }
            urls.push(url);
        }
        let mut headers = headers_from_config(&config.headers)?;
        headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static("application/x-ndjson"));
        config.auth.apply(&mut headers)?;
        Ok(Self { nodes: Nodes::new(urls, config.index.as_deref())?, headers, config })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let client = Client::new(context, self.config.tls.as_ref(), self.config.timeout)?;
        let sink = Sink { connector: &self, context, client };
        context.mark_ready();
        let bulks = unfold((), async |()| Some((Ok(next_bulk(context.input(), &self.config.action).await?), ())));
        let concurrency = self.config.concurrency.map_or(DEFAULT_CONCURRENCY, NonZeroUsize::get);
        bulks.try_for_each_concurrent(concurrency, |bulk| sink.deliver(bulk)).await
    }
}

/// A running `elastic` connector.
struct Sink<'a> {
    connector: &'a Elastic,
    context: Context<'a>,
    client: Client<'a>,
}

impl Sink<'_> {
    /// Resolves the tickets of all operations. Splits a request that is rejected as a whole, to isolate the cause.
    async fn deliver(&self, bulk: Bulk) -> Result<()> {
        for (delivery, error) in bulk.invalid {
            self.report_failure(delivery, None, &DeliveryError::Invalid(error)).await?;
        }
        let mut parts = vec![bulk.operations];
        while let Some(mut operations) = parts.pop() {
            if let Err(error) = self.send_until_resolved(&mut operations, &mut parts).await {
                for operation in operations {
                    self.report_failure(operation.delivery, None, &error).await?;
                }
            }
        }
        Ok(())
    }

    /// Sends the operations, and removes each once it has a result. An error applies to all that remain.
    /// If the request must be split, its second half is pushed to `parts`.
    async fn send_until_resolved(
        &self,
        operations: &mut Vec<Operation>,
        parts: &mut Vec<Vec<Operation>>,
    ) -> Result<(), DeliveryError> {
        let nodes = &self.connector.nodes;
        let mut retry = RequestRetry::new(self.context);
        // Counting the attempts bounds the loop even if they take so long that the failed nodes are eligible again.
        let mut untried_nodes = nodes.len();
        loop {
            operations.retain(|operation| !operation.delivery.ticket.is_skipped());
            if operations.is_empty() {
                return Ok(());
            }
            let node = nodes.next();
            match self.send(node, operations).await {
                Ok(items) => {
                    node.mark_healthy();
                    let count = operations.len();
                    let overload = self.resolve_items(node, operations, items).await?;
                    if operations.len() < count {
                        retry = RequestRetry::new(self.context);
                    }
                    if let Some(error) = overload {
                        retry.back_off(Unavailable::outage(error)).await?;
                    }
                }
                Err(BulkError::Rejected(_)) if operations.len() > 1 => {
                    parts.push(operations.split_off(operations.len() / 2));
                }
                Err(BulkError::Rejected(error)) => return Err(error),
                Err(BulkError::Refused(error)) => {
                    node.mark_failed();
                    return Err(DeliveryError::Refused(error));
                }
                Err(BulkError::Unavailable(failure)) => {
                    node.mark_failed();
                    untried_nodes -= 1;
                    if untried_nodes == 0 {
                        untried_nodes = nodes.len();
                        retry.back_off(failure).await?;
                    }
                }
            }
        }
    }

    /// Sends one bulk request. Returns one item for each operation, in their order.
    async fn send(&self, node: &Node, operations: &[Operation]) -> Result<Vec<Item>, BulkError> {
        let mut parameters = operations[0].parameters.clone();
        if parameters.iter().all(|(name, _)| *name != "timeout") {
            // The server must give up on a missing shard first. Otherwise the whole request would be repeated, with the
            // documents that it has stored.
            parameters.push(("timeout", format!("{}ms", self.client.stall_timeout().as_millis() / 2)));
        }
        let url = node.bulk_url(&parameters);
        let body = Vec::from_iter(operations.iter().map(|operation| operation.lines.as_slice())).concat();
        let request = Request::new(Method::POST, url, self.connector.headers.clone(), body.into());
        let request = request.map_err(BulkError::Refused)?;
        let response = self.client.send(&request).await.map_err(BulkError::Unavailable)?;
        response::parse(&request.origin(), response, operations.len())
    }

    /// Reports the result of each operation. Those that the cluster has no capacity for remain in `operations`, and
    /// the cause is returned.
    async fn resolve_items(
        &self,
        node: &Node,
        operations: &mut Vec<Operation>,
        items: Vec<Item>,
    ) -> Result<Option<anyhow::Error>, DeliveryError> {
        let mut overload = None;
        for (operation, item) in std::mem::take(operations).into_iter().zip(items) {
            match item.outcome() {
                ItemOutcome::Done => {
                    if self.context.has_output() {
                        self.emit_result(&operation.delivery, Some((node, item)), None).await;
                    }
                    operation.delivery.ticket.ack();
                }
                ItemOutcome::Overloaded(error) => {
                    overload = Some(error);
                    operations.push(operation);
                }
                ItemOutcome::Failed(error) => {
                    let reported = self.report_failure(operation.delivery, Some((node, item)), &error).await;
                    reported.map_err(DeliveryError::Unreachable)?;
                }
            }
        }
        Ok(overload)
    }

    /// Hands a failed event to the hub, or emits it through `err` if it will not be retried.
    async fn report_failure(
        &self,
        delivery: Delivery,
        item: Option<(&Node, Item)>,
        failure: &DeliveryError,
    ) -> Result<()> {
        let has_error_output = self.context.has_error_output();
        match failure {
            DeliveryError::Refused(error) if delivery.ticket.has_retries_left() || !has_error_output => {
                delivery.refuse(error);
            }
            DeliveryError::Suspected(error) if delivery.ticket.has_retries_left() || !has_error_output => {
                delivery.suspect(error);
            }
            DeliveryError::Invalid(error) if !has_error_output => delivery.ticket.reject(error),
            DeliveryError::Unreachable(error) if !has_error_output => return Err(anyhow!("{error:#}")),
            DeliveryError::Refused(error)
            | DeliveryError::Suspected(error)
            | DeliveryError::Invalid(error)
            | DeliveryError::Unreachable(error) => {
                self.emit_result(&delivery, item, Some(error)).await;
                delivery.ticket.divert();
            }
        }
        Ok(())
    }

    /// Emits an event's result: through `err` if there is an error, and otherwise through `out`.
    async fn emit_result(&self, delivery: &Delivery, item: Option<(&Node, Item)>, error: Option<&anyhow::Error>) {
        let mut origin = EventOriginUri { scheme: "elastic".to_owned(), ..EventOriginUri::default() };
        let mut value = Value::object();
        let mut fields = Value::object();
        if let Some((node, item)) = item {
            origin.host = node.host();
            fields = item.meta();
            value.try_insert(item.action, item.fields);
        }
        fields.try_insert("success", error.is_none());
        if self.connector.config.include_payload_in_response {
            value.try_insert("payload", delivery.event.data.parts().0.clone_static());
        }
        let mut outlet = reply_outlet(self.context, origin, &delivery.event);
        let mut meta = outlet.meta.clone();
        meta.try_insert("elastic", fields);
        if let Some(error) = error {
            meta.try_insert("error", redact(format_args!("{error:#}")));
        }
        outlet.emit(if error.is_some() { Port::Err } else { Port::Out }, value, meta).await;
    }
}
