//! Clients that read and write a few keys through all nodes, and record each operation with its outcome.

use super::door::{Door, Headers, Lost, Reply};
use super::history::{Answer, Record, Wish};
use crate::harness::dice::Dice;
use crate::harness::process::{PATIENCE, wait_for};
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

/// The prefix of every key in the test.
pub(crate) const PREFIX: &str = "lin/";
/// How long a client waits for one response. This is shorter than the cluster's own timeout, so that some abandoned
/// requests are applied later.
const ATTEMPT: Duration = Duration::from_millis(1500);
/// How long a client keeps retrying a write.
const REPEATS: Duration = Duration::from_secs(8);
/// One in this many writes is not retried, so that its outcome may stay unknown.
const LEFT: u64 = 4;

/// The parameters of the client load.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) clients: usize,
    /// The number of keys in use at a time.
    pub(crate) keys: usize,
    /// A key is replaced by a new one after this many operations, which bounds the checker's search.
    pub(crate) per_key: usize,
    /// A key is also replaced after this many unknown outcomes.
    pub(crate) unknown_per_key: usize,
    /// The delay between two operations of a client.
    pub(crate) pause: Duration,
    pub(crate) seed: u64,
}

/// A key in use, with its counts of operations and unknown outcomes.
#[derive(Debug, Clone, Copy, Default)]
struct Slot {
    key: u32,
    used: usize,
    unknown: usize,
}

/// The state that all clients share: the history, its logical clock, and the keys in use.
pub(crate) struct Book {
    plan: Plan,
    start: Instant,
    /// The logical clock that orders all invocations and returns.
    place: AtomicU64,
    value: AtomicU64,
    slots: Mutex<Vec<Slot>>,
    next_key: AtomicU64,
    records: Mutex<Vec<Record>>,
    done: AtomicUsize,
    stop: AtomicBool,
}

impl Book {
    pub(crate) fn new(plan: Plan) -> Arc<Self> {
        let slots = (0..plan.keys).map(|key| Slot { key: u32::try_from(key).unwrap(), ..Slot::default() }).collect();
        Arc::new(Self {
            plan,
            start: Instant::now(),
            place: AtomicU64::new(0),
            value: AtomicU64::new(1),
            slots: Mutex::new(slots),
            next_key: AtomicU64::new(plan.keys as u64),
            records: Mutex::default(),
            done: AtomicUsize::new(0),
            stop: AtomicBool::new(false),
        })
    }

    pub(crate) fn place(&self) -> u64 {
        self.place.fetch_add(1, Ordering::SeqCst)
    }

    /// Returns a value that no other operation writes.
    pub(crate) fn value(&self) -> u64 {
        self.value.fetch_add(1, Ordering::SeqCst)
    }

    /// Returns an unused key.
    pub(crate) fn new_key(&self) -> u32 {
        u32::try_from(self.next_key.fetch_add(1, Ordering::SeqCst)).unwrap()
    }

    fn key(&self, dice: &mut Dice) -> (usize, u32) {
        let slot = dice.below(self.plan.keys);
        (slot, self.slots.lock().unwrap()[slot].key)
    }

    pub(crate) fn write_down(&self, record: Record) {
        // Only successful responses and conflicts count as progress.
        if !matches!(record.answer, Answer::NotDone | Answer::Unknown) {
            self.done.fetch_add(1, Ordering::SeqCst);
        }
        self.records.lock().unwrap().push(record);
    }

    fn count(&self, slot: usize, key: u32, unknown: bool) {
        let mut slots = self.slots.lock().unwrap();
        let entry = &mut slots[slot];
        if entry.key != key {
            return;
        }
        entry.used += 1;
        entry.unknown += usize::from(unknown);
        if entry.used >= self.plan.per_key || entry.unknown >= self.plan.unknown_per_key {
            *entry = Slot { key: self.new_key(), ..Slot::default() };
        }
    }

    /// Returns the number of operations that have completed with a result.
    pub(crate) fn done(&self) -> usize {
        self.done.load(Ordering::SeqCst)
    }

    /// Returns the time since the start of the run.
    pub(crate) fn at(&self) -> Duration {
        self.start.elapsed()
    }

    /// Waits until `count` more operations have completed.
    pub(crate) fn wait_more(&self, wanted: usize) {
        let from = self.done();
        wait_for(&format!("{wanted} more operations"), || match self.done() - from {
            more if more >= wanted => Ok(()),
            more => Err(format!("{more} so far")),
        });
    }

    pub(crate) fn records(&self) -> Vec<Record> {
        self.records.lock().unwrap().clone()
    }
}

/// The running clients.
pub(crate) struct Load {
    pub(crate) book: Arc<Book>,
    clients: Vec<JoinHandle<()>>,
}

impl Load {
    pub(crate) fn start(runtime: &Runtime, plan: Plan, sockets: &[PathBuf]) -> Self {
        let book = Book::new(plan);
        let clients = (0..plan.clients).map(|number| {
            let client = Client::new(Arc::clone(&book), number, sockets);
            runtime.spawn(client.run())
        });
        let clients = clients.collect();
        Self { book, clients }
    }

    /// Stops the clients after their current operations.
    pub(crate) fn stop(self, runtime: &Runtime) -> Arc<Book> {
        self.book.stop.store(true, Ordering::SeqCst);
        runtime.block_on(async {
            for client in self.clients {
                tokio::time::timeout(PATIENCE, client)
                    .await
                    .expect("the client should stop")
                    .expect("the client should not panic");
            }
        });
        self.book
    }
}

/// A sequential client, with at most one operation in flight.
pub(crate) struct Client {
    book: Arc<Book>,
    number: usize,
    doors: Vec<Door>,
    dice: Dice,
    /// The value and revision that the client last observed for each key.
    seen: HashMap<u32, Option<(u64, u64)>>,
    /// The log index in the client's last response.
    index: u64,
    /// Whether the client attaches request ids to its writes, so that it can retry them.
    names_writes: bool,
}

impl Client {
    pub(crate) fn new(book: Arc<Book>, number: usize, sockets: &[PathBuf]) -> Self {
        let dice = Dice(book.plan.seed.wrapping_add(number as u64 * 7919));
        let doors = sockets.iter().map(|socket| Door::new(socket)).collect();
        Self { book, number, doors, dice, seen: HashMap::new(), index: 0, names_writes: true }
    }

    /// Makes the client send every write once, without a request id. The control node then assigns the id and retries.
    pub(crate) fn without_ids(self) -> Self {
        Self { names_writes: false, ..self }
    }

    async fn run(mut self) {
        while !self.book.stop.load(Ordering::SeqCst) {
            let (slot, key) = self.book.key(&mut self.dice);
            let known = self.seen.get(&key).copied();
            let wish = match (self.dice.below(100), known) {
                (0..40, _) => Wish::Get,
                (40..60, _) => Wish::Put(self.book.value()),
                (60..90, Some(known)) => Wish::Cas(known.map(|(value, _)| value), self.book.value()),
                (90..100, _) => Wish::Delete,
                (_, _) => Wish::Get,
            };
            let node = self.dice.below(self.doors.len());
            let answer = self.act(node, key, wish).await;
            self.book.count(slot, key, answer == Answer::Unknown && wish != Wish::Get);
            tokio::time::sleep(self.book.plan.pause).await;
        }
    }

    /// Executes an operation through `node` and records it.
    pub(crate) async fn act(&mut self, node: usize, key: u32, wish: Wish) -> Answer {
        let path = format!("/v1/kv/{PREFIX}{key}");
        self.act_on(node, key, wish, &path).await
    }

    /// Reads a node's local state but records it as a linearizable read. The checker must detect this deliberate bug.
    pub(crate) async fn read_stale(&mut self, node: usize, key: u32) -> Answer {
        let path = format!("/v1/kv/{PREFIX}{key}?consistency=local");
        self.act_on(node, key, Wish::Get, &path).await
    }

    async fn act_on(&mut self, node: usize, key: u32, wish: Wish, path: &str) -> Answer {
        let invoked = self.book.place();
        let at = self.book.at();
        let known = self.seen.get(&key).copied().flatten();
        let (method, condition, body) = match wish {
            Wish::Get => ("GET", None, String::new()),
            Wish::Put(value) => ("PUT", None, value.to_string()),
            Wish::Cas(None, value) => ("PUT", Some(("if-none-match", "*".to_owned())), value.to_string()),
            Wish::Cas(Some(_), value) => {
                let (_, revision) = known.expect("the expected value was observed earlier");
                ("PUT", Some(("if-match", revision.to_string())), value.to_string())
            }
            Wish::Delete => ("DELETE", None, String::new()),
        };
        let mut headers: Vec<(&str, String)> = condition.into_iter().collect();
        let (node, reply) = match wish {
            Wish::Get => (node, self.doors[node].ask(ATTEMPT, (method, path), &headers, body).await),
            _ if !self.names_writes => (node, self.doors[node].ask(PATIENCE, (method, path), &headers, body).await),
            _ => {
                headers.push(("x-longshore-request-id", self.dice.request()));
                headers.push(("x-longshore-since", self.index.to_string()));
                self.write(node, (method, path), &headers, &body).await
            }
        };
        self.index = reply.as_ref().ok().and_then(|reply| reply.index).unwrap_or(self.index);
        let (answer, revision) = told(wish, reply);
        match answer {
            Answer::Read(value) => drop(self.seen.insert(key, value.zip(revision))),
            Answer::Written { .. } => drop(self.seen.insert(key, wish.value().zip(revision))),
            Answer::Deleted { .. } => drop(self.seen.insert(key, None)),
            Answer::Conflict | Answer::NotDone | Answer::Unknown => drop(self.seen.remove(&key)),
        }
        let returned = self.book.place();
        let client = self.number;
        self.book.write_down(Record { client, node, key, wish, answer, revision, invoked, returned, at });
        answer
    }

    /// Sends a write. Most writes are retried on random nodes until their outcome is known.
    async fn write(
        &mut self,
        mut node: usize,
        line: (&str, &str),
        headers: Headers<'_>,
        body: &str,
    ) -> (usize, Result<Reply, Lost>) {
        let deadline = Instant::now() + REPEATS;
        let repeats = self.dice.below(LEFT as usize) != 0;
        let mut doubt = false;
        loop {
            let reply = self.doors[node].ask(ATTEMPT, line, headers, body.to_owned()).await;
            let settled = match &reply {
                Ok(reply) => reply.status < 500 && reply.status != 429,
                Err(_) => false,
            };
            if settled {
                return (node, reply);
            }
            doubt |= match &reply {
                Ok(reply) => reply.json()["outcome"] != "not_done",
                Err(lost) => *lost == Lost::Unanswered,
            };
            if !repeats || Instant::now() >= deadline {
                // An attempt that certainly failed does not resolve an earlier attempt's unknown outcome.
                return (node, if doubt { Err(Lost::Unanswered) } else { Err(Lost::Unsent) });
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
            node = self.dice.below(self.doors.len());
        }
    }
}

/// Converts a response into an outcome, and the revision that the operation read or wrote.
fn told(wish: Wish, reply: Result<Reply, Lost>) -> (Answer, Option<u64>) {
    let reply = match reply {
        Ok(reply) => reply,
        Err(Lost::Unsent) => return (Answer::NotDone, None),
        Err(Lost::Unanswered) => return (Answer::Unknown, None),
    };
    let value = || std::str::from_utf8(&reply.body).unwrap().parse::<u64>().expect("the test writes only numbers");
    let body = if wish == Wish::Get { serde_json::Value::Null } else { reply.json() };
    let answer = match (wish, reply.status) {
        (Wish::Get, 200) => Answer::Read(Some(value())),
        (Wish::Get, 404) => Answer::Read(None),
        (Wish::Put(_) | Wish::Cas(..), 200 | 201) => Answer::Written { created: body["created"] == true },
        (Wish::Delete, 200) => Answer::Deleted { existed: body["existed"] == true },
        (Wish::Cas(..), 409) if body["code"] == "conflict" => Answer::Conflict,
        _ if reply.json()["outcome"] == "not_done" => Answer::NotDone,
        _ => Answer::Unknown,
    };
    let changed = matches!(answer, Answer::Read(Some(_)) | Answer::Written { .. } | Answer::Deleted { existed: true });
    (answer, if changed { reply.revision } else { None })
}

pub(crate) const NONE: Headers<'static> = &[];
