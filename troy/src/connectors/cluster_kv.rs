//! `cluster_kv`: accesses the cluster's key-value store. Each event carries a command in `$kv`. Replies keep the order
//! of the commands.

mod batch;

use super::cluster_topic::{CLUSTER_IS_SILENT, upload};
use super::shared::{local_origin, retry_transient};
use super::{Connector, ConnectorSettings};
use crate::event::Port;
use crate::hub::{Context, Delivery, Outlet};
use crate::prelude::*;
use crate::socket::{AppSocket, Attempts, Consistency, error_code, is_offline, is_transient};
use crate::troy::parse_json;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use batch::{MAX_COMMANDS, Waiting};
use futures_util::future::{Fuse, FusedFuture as _, FutureExt as _};
use longshore_api::Code;
use serde::Deserialize;
use std::cell::Cell;
use std::fmt;
use std::mem::take;
use std::pin::pin;
use tremor_value::utils::sorted_serialize;

const OPERATIONS: [(&str, Operation); 6] = [
    ("get", Operation::Get),
    ("put", Operation::Put),
    ("swap", Operation::Swap),
    ("cas", Operation::Cas),
    ("delete", Operation::Delete),
    ("scan", Operation::Scan),
];
/// Limits the attempts of a read-modify-write that conflicts with other writers.
const MAX_WRITE_ATTEMPTS: usize = 100;
/// The store's limit on a key, including the prefix `apps/APP/`.
const MAX_KEY_BYTES: usize = 1024;
/// The store's limit on a value.
const MAX_VALUE_BYTES: usize = 1 << 20;
/// A key that every task may read, whatever its flow's `keys`. It need not exist.
const PROBE_KEY: &str = "longshore-probe";

/// The current value did not match the value that a `cas` expected.
#[derive(Debug)]
struct CasMismatchError {
    expected: String,
    found: String,
}

impl fmt::Display for CasMismatchError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Flows match on this text, as in Tremor.
        write!(out, "CAS error: expected {} but found {}.", self.expected, self.found)
    }
}

impl std::error::Error for CasMismatchError {}

/// The `cluster_kv` connector, which runs commands from its input events against the cluster's key-value store.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ClusterKv {
    /// Prepended to each key, within the app's keys. Defaults to `INSTANCE/CONNECTOR/`.
    prefix: Option<String>,
}

/// The operation that a `$kv` command performs on the key-value store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Get,
    Put,
    /// Writes a value, and replies with the previous one.
    Swap,
    /// Compare-and-swap: writes only if the current value equals the expected one.
    Cas,
    Delete,
    Scan,
}

/// A key-value command, parsed from an event's `$kv` metadata.
struct Command<'a> {
    /// The operation's name in `$kv`, such as `get`.
    name: &'static str,
    operation: Operation,
    key: &'a str,
    consistency: Consistency,
    /// The whole `$kv` record.
    fields: &'a Value<'a>,
}

impl<'a> Command<'a> {
    fn parse(meta: &'a Value<'a>) -> Result<Self> {
        let fields = meta.get("kv").context("Missing `$kv` field for commands")?;
        let consistency = match ["strict", "cached"].map(|name| fields.get_bool(name) == Some(true)) {
            [false, false] => Consistency::Local,
            [true, false] => Consistency::Linearizable,
            [false, true] if fields.get_str("get").is_some() => Consistency::Cached,
            _ => bail!("Invalid command: `cached` requires `get` and conflicts with `strict`: {}", fields.encode()),
        };
        let try_operation =
            |(name, operation)| Some(Self { name, operation, key: fields.get_str(name)?, consistency, fields });
        OPERATIONS.into_iter().find_map(try_operation).ok_or_else(|| anyhow!("Invalid command: {}", fields.encode()))
    }
}

impl Connector for ClusterKv {
    const EMITS_REPLIES: bool = true;
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        settings.config()
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let instance = std::env::var("LONGSHORE_INSTANCE").unwrap_or_else(|_| context.connector().flow.clone());
        let prefix = self.prefix.unwrap_or_else(|| format!("{instance}/{}/", context.connector().alias));
        let store = Store {
            context,
            socket: AppSocket::open().context("cluster_kv")?,
            prefix,
            origin: local_origin("tremor-cluster-kv", None),
            batch_limit: Cell::new(MAX_COMMANDS),
        };
        context.set_silence_cause(CLUSTER_IS_SILENT);
        context.mark_ready();
        let (mut waiting, mut delivering, mut is_open) = (Waiting::default(), pin!(Fuse::terminated()), true);
        loop {
            if delivering.is_terminated() && !waiting.is_empty() {
                delivering.set(store.deliver_all(take(&mut waiting)).fuse());
            }
            let mut next = tokio::select! {
                result = &mut delivering, if !delivering.is_terminated() => { result?; continue }
                next = context.input().next(), if is_open && waiting.has_room() => next,
                else => return Ok(()),
            };
            is_open = next.is_some();
            while let Some(delivery) = next {
                delivery.unbatch().into_iter().for_each(|element| waiting.push(element));
                next = if waiting.has_room() { context.input().pop() } else { None };
            }
        }
    }
}

/// What the store has returned for a command of a batch.
#[derive(Clone)]
struct Answer {
    /// The value that was read, if the key exists.
    value: Option<Value<'static>>,
    stale_seconds: Option<u64>,
}

/// Emits the replies to one command.
struct Replier<'a, 'hub> {
    outlet: &'a mut Outlet<'hub>,
    /// The command's `$correlation` metadata, which is copied to each reply.
    correlation: Option<&'a Value<'a>>,
    /// The value's age in seconds, if it came from the worker's cache.
    stale_seconds: Option<u64>,
}

impl Replier<'_, '_> {
    /// Emits a successful reply. A `value` of `None` means that the key does not exist.
    async fn send_ok(&mut self, command: &Command<'_>, key: &str, value: Option<Value<'static>>) {
        let mut kv_meta = literal!({"op": command.name, "ok": key.to_owned()});
        if value.is_none() {
            kv_meta.try_insert("missing", true);
        }
        if let Some(seconds) = self.stale_seconds {
            kv_meta.try_insert("stale", seconds);
        }
        self.send(Port::Out, value.unwrap_or_default(), literal!({"kv": kv_meta})).await;
    }

    async fn send(&mut self, port: Port, value: Value<'static>, mut meta: Value<'static>) {
        if let Some(correlation) = self.correlation {
            meta.try_insert("correlation", correlation.clone_static());
        }
        self.outlet.emit(port, value, meta).await;
    }
}

/// Executes commands against the cluster's key-value store, under a key prefix.
struct Store<'a> {
    context: Context<'a>,
    socket: AppSocket,
    prefix: String,
    origin: EventOriginUri,
    /// How many commands the next batch may have.
    batch_limit: Cell<usize>,
}

impl Store<'_> {
    /// Executes the command in one event unless a batch has, emits the replies, and acknowledges or fails the event.
    /// Returns whether the command has succeeded.
    async fn deliver(&self, Delivery { event, ticket, .. }: Delivery, answer: Option<Result<Answer>>) -> Result<bool> {
        let (value, meta) = event.data.parts();
        let outlet = &mut Outlet::new(self.context, self.origin.clone()).replying_to(&event.watchers);
        let mut replier = Replier { outlet, correlation: meta.get("correlation"), stale_seconds: None };
        let mut is_outage = false;
        let (result, command) = match Command::parse(meta) {
            Ok(command) => {
                let result = match answer {
                    Some(Ok(answer)) => {
                        replier.stale_seconds = answer.stale_seconds;
                        let is_put = command.operation == Operation::Put;
                        let reply = if is_put { Some(value.clone_static()) } else { answer.value };
                        replier.send_ok(&command, command.key, reply).await;
                        Ok(())
                    }
                    Some(Err(error)) => Err(error),
                    None => self.execute_until_accepted(&command, value, &mut replier).await,
                };
                is_outage =
                    result.as_ref().is_err_and(|error| is_transient(error) || self.is_refusal(error, &command, value));
                (result, Some(command))
            }
            Err(error) => (Err(error), None),
        };
        let is_success = result.is_ok();
        match result {
            Ok(()) => ticket.ack(),
            // A failed comparison is a regular result, so it does not count as a dropped event.
            Err(error) if self.context.has_error_output() || error.is::<CasMismatchError>() => {
                let kv_meta = command.map(|it| literal!({"op": it.name, "key": it.key.to_owned()})).unwrap_or_default();
                replier
                    .send(
                        Port::Err,
                        Value::null(),
                        literal!({"error": crate::log::redact(format_args!("{error:#}")), "kv": kv_meta}),
                    )
                    .await;
                ticket.divert();
            }
            Err(error) if is_outage => return Err(error),
            Err(error) => ticket.reject(&error),
        }
        Ok(is_success)
    }

    /// Executes a command, and waits while the cluster refuses it, as far as `reconnect` allows.
    async fn execute_until_accepted(
        &self,
        command: &Command<'_>,
        value: &Value<'_>,
        replier: &mut Replier<'_, '_>,
    ) -> Result<()> {
        let mut retry = self.context.retry();
        let mut was_assigned = false;
        loop {
            let error = match self.execute(command, value, replier).await {
                Err(error) if self.is_refusal(&error, command, value) => error,
                result => return result,
            };
            // A missing right has the same code as a lost assignment, which may also end just before the probe. So
            // only a refusal between two successful probes is the event's fault.
            let is_assigned = error_code(&error) == Some(Code::Forbidden) && self.is_assigned(command).await;
            match (was_assigned, is_assigned) {
                // Without its code, the error does not count as an outage.
                (true, true) => bail!("{error}"),
                (false, true) => (),
                (_, false) => retry.back_off(error).await?,
            }
            was_assigned = is_assigned;
        }
    }

    /// Whether the task may use any keys. An offline worker decides that alone for cached reads.
    async fn is_assigned(&self, command: &Command<'_>) -> bool {
        match self.socket.get(PROBE_KEY, Consistency::Local).await {
            Ok(_) => true,
            Err(error) => command.consistency == Consistency::Cached && is_offline(&error),
        }
    }

    /// Whether the cluster has rejected a valid command: the quota is full, or the task has lost its assignment.
    fn is_refusal(&self, error: &anyhow::Error, command: &Command<'_>, value: &Value<'_>) -> bool {
        match error_code(error) {
            Some(Code::Forbidden | Code::Conflict) => true,
            // A full quota has the same code as an oversized key or value.
            Some(Code::TooLarge) => {
                let app = std::env::var("LONGSHORE_APP").unwrap_or_default();
                matches!(command.operation, Operation::Put | Operation::Swap | Operation::Cas)
                    && format!("apps/{app}/{}{}", self.prefix, command.key).len() <= MAX_KEY_BYTES
                    && sorted_serialize(value).is_ok_and(|bytes| bytes.len() <= MAX_VALUE_BYTES)
            }
            _ => false,
        }
    }

    async fn execute(&self, command: &Command<'_>, value: &Value<'_>, replier: &mut Replier<'_, '_>) -> Result<()> {
        let key = format!("{}{}", self.prefix, command.key);
        let reply = match command.operation {
            Operation::Get => self.get(&key, command, replier).await?,
            Operation::Put => {
                let attempts = Attempts::default();
                let put = async || {
                    let bytes = sorted_serialize(value)?;
                    upload(self.context, bytes.len(), self.socket.put(&key, bytes, &attempts)).await
                };
                retry_transient(self.context, put).await?;
                Some(value.clone_static())
            }
            Operation::Swap => self.read_modify_write(&key, command, Some(value)).await?,
            Operation::Cas => self.read_modify_write(&key, command, Some(value)).await.map(|_| Some(Value::null()))?,
            Operation::Delete => self.read_modify_write(&key, command, None).await?,
            Operation::Scan => return self.scan(key, command, replier).await,
        };
        replier.send_ok(command, command.key, reply).await;
        Ok(())
    }

    async fn get(
        &self,
        key: &str,
        command: &Command<'_>,
        replier: &mut Replier<'_, '_>,
    ) -> Result<Option<Value<'static>>> {
        // Waiting for a key that the worker has not cached would block the reads of cached keys.
        let fail_if_offline = command.consistency == Consistency::Cached && self.context.has_error_output();
        let read = async || match self.socket.get(key, command.consistency).await {
            Err(error) if fail_if_offline && is_offline(&error) => Err(anyhow!("{error}")),
            result => result,
        };
        let (entry, stale_seconds) = retry_transient(self.context, read).await?;
        replier.stale_seconds = stale_seconds;
        Ok(entry.map(|entry| decode(&entry.value)))
    }

    /// Writes or deletes a key, and returns exactly the value that the write replaced.
    async fn read_modify_write(
        &self,
        key: &str,
        command: &Command<'_>,
        new: Option<&Value<'_>>,
    ) -> Result<Option<Value<'static>>> {
        let display = |value: Option<&Value>| match value {
            Some(value) => anyhow::Ok(String::from_utf8(sorted_serialize(value)?)?),
            None => Ok("no value".to_owned()),
        };
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let (entry, _) =
                retry_transient(self.context, async || self.socket.get(key, Consistency::Linearizable).await).await?;
            let old = entry.as_ref().map(|entry| decode(&entry.value));
            if command.operation == Operation::Cas {
                let expected = display(command.fields.get("old"))?;
                let found = display(old.as_ref())?;
                ensure!(expected == found, CasMismatchError { expected, found });
            }
            let new = new.map(sorted_serialize).transpose()?;
            let id = self.socket.write_id();
            if retry_transient(self.context, async || self.socket.replace(key, entry.as_ref(), new.clone(), id).await)
                .await?
            {
                return Ok(old);
            }
        }
        bail!("the write conflicted with another writer {MAX_WRITE_ATTEMPTS} times; nothing was written")
    }

    /// Emits one reply for each key from `start` (inclusive) to the command's `end` (exclusive).
    async fn scan(&self, start: String, command: &Command<'_>, replier: &mut Replier<'_, '_>) -> Result<()> {
        let is_in_range = |key: &str| command.fields.get_str("end").is_none_or(|end| key < end);
        // A listing excludes its start key, so read that key separately.
        if !start.is_empty()
            && is_in_range(command.key)
            && let Some(first) = self.get(&start, command, replier).await?
        {
            replier.send_ok(command, command.key, Some(first)).await;
        }
        let mut after = start;
        loop {
            let page = retry_transient(self.context, async || {
                self.socket.list(&self.prefix, &after, command.consistency).await
            })
            .await?;
            for entry in page.entries {
                let Some(key) = entry.key.strip_prefix(&self.prefix).filter(|key| is_in_range(key)) else {
                    return Ok(());
                };
                let value = entry.encoding.decode(entry.value).context("a scanned value is malformed base64")?;
                replier.send_ok(command, key, Some(decode(&value))).await;
                after = entry.key;
            }
            if !page.more {
                return Ok(());
            }
        }
    }
}

/// Decodes a stored value. Other clients may store values that are not JSON; those become a string, or else binary.
fn decode(bytes: &[u8]) -> Value<'static> {
    let raw_value =
        || String::from_utf8(bytes.to_vec()).map_or_else(|_| Value::Bytes(bytes.to_vec().into()), Value::from);
    parse_json(bytes).unwrap_or_else(|_| raw_value())
}
