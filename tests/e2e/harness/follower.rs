//! Runs `longshore cluster events` in the background and collects its output.

use crate::harness::process::{Cli, wait_for};
use serde_json::Value;
use std::io::{BufRead as _, BufReader};
use std::process::Child;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

/// A running `longshore cluster events` process, which is killed when dropped.
pub(crate) struct Follower {
    child: Child,
    told: Arc<Mutex<Vec<Value>>>,
    reader: Option<JoinHandle<()>>,
}

impl Follower {
    pub(crate) fn start(cli: &Cli, more: &[&str]) -> Self {
        let mut child = cli.spawn(&[&["cluster", "events", "-o", "json"], more].concat());
        let stdout = child.stdout.take().unwrap();
        let told = Arc::<Mutex<Vec<Value>>>::default();
        let told_here = Arc::clone(&told);
        let reader = std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                told_here.lock().unwrap().push(serde_json::from_str(&line).unwrap());
            }
        });
        Self { child, told, reader: Some(reader) }
    }

    pub(crate) fn told(&self) -> Vec<Value> {
        self.told.lock().unwrap().clone()
    }

    /// Waits for an event of kind `event` about `node` that satisfies `predicate`.
    pub(crate) fn wait(&self, event: &str, node: &str, fits: impl Fn(&Value) -> bool) -> Value {
        wait_for(&format!("'{event}' of {node}"), || {
            let told = self.told();
            let found = told.iter().find(|it| it["event"] == event && it["node"]["name"] == node && fits(it));
            found.cloned().ok_or_else(|| format!("{told:#?}"))
        })
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
        if let Some(reader) = self.reader.take() {
            drop(reader.join());
        }
    }
}
