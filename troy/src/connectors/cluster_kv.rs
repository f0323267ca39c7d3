//! `cluster_kv`: accesses the cluster's key-value store. Each event carries a command in `$kv`. Commands run one at a
//! time, in order.

use super::shared::{local_origin, persist};
use super::{Connector, Settings};
use crate::event::Port;
use crate::hub::{Context, Delivery, Outlet};
use crate::legacy::CAS_ERROR;
use crate::prelude::*;
use crate::socket::{AppSocket, Consistency, is_offline, is_transient};
use crate::troy::parse_json;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use serde::Deserialize;
use std::fmt;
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
const ATTEMPTS: usize = 100;

/// The current value did not match the value that a `cas` expected.
#[derive(Debug)]
struct CasMismatchError {
    expected: String,
    found: String,
}

impl fmt::Display for CasMismatchError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{CAS_ERROR}: expected {} but found {}.", self.expected, self.found)
    }
}

impl std::error::Error for CasMismatchError {}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ClusterKv {
    /// Prepended to each key, within the app's keys. Defaults to `INSTANCE/CONNECTOR/`.
    prefix: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Get,
    Put,
    Swap,
    Cas,
    Delete,
    Scan,
}

struct Command<'a> {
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
        let named = |(name, operation)| Some(Self { name, operation, key: fields.get_str(name)?, consistency, fields });
        OPERATIONS.into_iter().find_map(named).ok_or_else(|| anyhow!("Invalid command: {}", fields.encode()))
    }
}

impl Connector for ClusterKv {
    const REPLIES: bool = true;
    const RECONNECTS: bool = true;

    fn new(settings: &Settings) -> Result<Self> {
        settings.config()
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let instance = std::env::var("LONGSHORE_INSTANCE").unwrap_or_else(|_| context.own().flow.clone());
        let prefix = self.prefix.unwrap_or_else(|| format!("{instance}/{}/", context.own().alias));
        let store = Store { context, socket: AppSocket::open().context("cluster_kv")?, prefix };
        let origin = local_origin("tremor-cluster-kv", None);
        context.ready();
        while let Some(delivery) = context.input().next().await {
            let mut outlet = Outlet::new(context, origin.clone());
            for one in delivery.unbatch() {
                outlet = outlet.replying_to(&one.event.watchers);
                store.deliver(one, &mut outlet).await?;
            }
        }
        Ok(())
    }
}

/// Emits the replies to one command.
struct Replies<'a, 'hub> {
    outlet: &'a mut Outlet<'hub>,
    correlation: Option<&'a Value<'a>>,
    /// The value's age in seconds, if it came from the worker's cache.
    stale: Option<u64>,
}

impl Replies<'_, '_> {
    /// Emits a successful reply. A `value` of `None` means that the key does not exist.
    async fn ok(&mut self, command: &Command<'_>, key: &str, value: Option<Value<'static>>) {
        let mut about = literal!({"op": command.name, "ok": key.to_owned()});
        if value.is_none() {
            about.try_insert("missing", true);
        }
        if let Some(seconds) = self.stale {
            about.try_insert("stale", seconds);
        }
        self.send(Port::Out, value.unwrap_or_default(), literal!({"kv": about})).await;
    }

    async fn send(&mut self, port: Port, value: Value<'static>, mut meta: Value<'static>) {
        if let Some(correlation) = self.correlation {
            meta.try_insert("correlation", correlation.clone_static());
        }
        self.outlet.emit(port, value, meta).await;
    }
}

struct Store<'a> {
    context: Context<'a>,
    socket: AppSocket,
    prefix: String,
}

impl Store<'_> {
    async fn deliver(&self, Delivery { event, ticket, .. }: Delivery, outlet: &mut Outlet<'_>) -> Result<()> {
        let (value, meta) = event.data.parts();
        let mut replies = Replies { outlet, correlation: meta.get("correlation"), stale: None };
        let (result, about) = match Command::parse(meta) {
            Ok(command) => {
                let about = literal!({"op": command.name, "key": command.key.to_owned()});
                (self.execute(&command, value, &mut replies).await, about)
            }
            Err(error) => (Err(error), Value::null()),
        };
        match result {
            Ok(()) => ticket.ack(),
            // A failed comparison is a regular result, so it does not count as a dropped event.
            Err(error) if self.context.has_error_output() || error.is::<CasMismatchError>() => {
                replies.send(Port::Err, Value::null(), literal!({"error": format!("{error:#}"), "kv": about})).await;
                ticket.divert();
            }
            Err(error) if is_transient(&error) => return Err(error),
            Err(error) => ticket.refuse(&error),
        }
        Ok(())
    }

    async fn execute(&self, command: &Command<'_>, value: &Value<'_>, replies: &mut Replies<'_, '_>) -> Result<()> {
        let key = format!("{}{}", self.prefix, command.key);
        let reply = match command.operation {
            Operation::Get => self.get(&key, command, replies).await?,
            Operation::Put => {
                persist(self.context, async || self.socket.put(&key, sorted_serialize(value)?).await).await?;
                Some(value.clone_static())
            }
            Operation::Swap => self.change(&key, command, Some(value)).await?,
            Operation::Cas => self.change(&key, command, Some(value)).await.map(|_| Some(Value::null()))?,
            Operation::Delete => self.change(&key, command, None).await?,
            Operation::Scan => return self.scan(key, command, replies).await,
        };
        replies.ok(command, command.key, reply).await;
        Ok(())
    }

    async fn get(
        &self,
        key: &str,
        command: &Command<'_>,
        replies: &mut Replies<'_, '_>,
    ) -> Result<Option<Value<'static>>> {
        // Waiting for a key that the worker has not cached would block the reads of cached keys.
        let fails_offline = command.consistency == Consistency::Cached && self.context.has_error_output();
        let read = async || match self.socket.get(key, command.consistency).await {
            Err(error) if fails_offline && is_offline(&error) => Err(anyhow!("{error}")),
            result => result,
        };
        let (entry, stale) = persist(self.context, read).await?;
        replies.stale = stale;
        Ok(entry.map(|entry| decode(&entry.value)))
    }

    /// Writes or deletes a key, and returns exactly the value that the write replaced.
    async fn change(
        &self,
        key: &str,
        command: &Command<'_>,
        new: Option<&Value<'_>>,
    ) -> Result<Option<Value<'static>>> {
        let shown = |value: Option<&Value>| match value {
            Some(value) => anyhow::Ok(String::from_utf8(sorted_serialize(value)?)?),
            None => Ok("no value".to_owned()),
        };
        for _ in 0..ATTEMPTS {
            let (entry, _) =
                persist(self.context, async || self.socket.get(key, Consistency::Linearizable).await).await?;
            let old = entry.as_ref().map(|entry| decode(&entry.value));
            if command.operation == Operation::Cas {
                let expected = shown(command.fields.get("old"))?;
                let found = shown(old.as_ref())?;
                ensure!(expected == found, CasMismatchError { expected, found });
            }
            let new = new.map(sorted_serialize).transpose()?;
            let id = self.socket.write_id();
            if persist(self.context, async || self.socket.replace(key, entry.as_ref(), new.clone(), id).await).await? {
                return Ok(old);
            }
        }
        bail!("the write conflicted with another writer {ATTEMPTS} times; nothing was written")
    }

    /// Emits one reply for each key from `start` (inclusive) to the command's `end` (exclusive).
    async fn scan(&self, start: String, command: &Command<'_>, replies: &mut Replies<'_, '_>) -> Result<()> {
        let is_inside = |key: &str| command.fields.get_str("end").is_none_or(|end| key < end);
        // A listing excludes its start key, so read that key separately.
        if !start.is_empty()
            && is_inside(command.key)
            && let Some(first) = self.get(&start, command, replies).await?
        {
            replies.ok(command, command.key, Some(first)).await;
        }
        let mut after = start;
        loop {
            let page =
                persist(self.context, async || self.socket.list(&self.prefix, &after, command.consistency).await)
                    .await?;
            for entry in page.entries {
                let Some(key) = entry.key.strip_prefix(&self.prefix).filter(|key| is_inside(key)) else {
                    return Ok(());
                };
                let value = entry.encoding.decode(entry.value).context("the worker sent malformed base64")?;
                replies.ok(command, key, Some(decode(&value))).await;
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
    let plain = || String::from_utf8(bytes.to_vec()).map_or_else(|_| Value::Bytes(bytes.to_vec().into()), Value::from);
    parse_json(bytes).unwrap_or_else(|_| plain())
}
