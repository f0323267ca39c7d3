//! Copies the containers' logs to the launcher's output, with the service's name before each line.
//!
//! The engine stores them, so the lines from between two runs, and from a boot, are not lost.

mod message;

use super::container::{Container, parse_time};
use super::events::timestamp;
use crate::hot_file;
use crate::tasks::process::blocking;
use crate::tasks::runtimes::engine::{Engine, Error};
use longshore_spawn::JoinSet;
use longshore_wire::log::service_prefix;
use message::{STDERR, join_character, read_message, to_lines};
use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The file in the task's directory that says how far each log has been copied.
const POSITIONS_FILE: &str = "log-positions.json";
/// After a power cut, the lines of up to this long are copied again.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// How long to wait for the last lines of containers that have stopped.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// By container id: the time of the last message that has been copied, and how many had that time. Podman gives only
/// whole seconds.
type Positions = BTreeMap<String, (SystemTime, u32)>;

pub(super) struct Logs {
    engine: Engine,
    path: PathBuf,
    /// What earlier runs have copied.
    earlier: Positions,
    positions: watch::Sender<Positions>,
    /// Tells the follower of each container that it may have started again.
    wakers: BTreeMap<String, watch::Sender<()>>,
    followers: JoinSet<()>,
    _saver: JoinSet<()>,
}

impl Logs {
    pub(super) fn new(engine: &Engine, task_dir: &Path) -> Self {
        let path = task_dir.join(POSITIONS_FILE);
        let earlier = serde_json::from_slice(&std::fs::read(&path).unwrap_or_default()).unwrap_or_default();
        let (positions, mut changes) = watch::channel(Positions::new());
        let (mut _saver, file) = (JoinSet::new(), path.clone());
        _saver.spawn(async move {
            while changes.changed().await.is_ok() {
                sleep(SAVE_INTERVAL).await;
                let positions = changes.borrow_and_update().clone();
                save(file.clone(), positions).await;
            }
        });
        let (wakers, followers) = (BTreeMap::new(), JoinSet::new());
        Self { engine: engine.clone(), path, earlier, positions, wakers, followers, _saver }
    }

    /// Copies a container's new lines, until it stops.
    pub(super) fn follow(&mut self, container: &Container) {
        while self.followers.try_join_next().is_some() {}
        if let Some(waker) = self.wakers.get(&container.id) {
            return waker.send_replace(());
        }
        let (waker, mut wakes) = watch::channel(());
        self.wakers.insert(container.id.clone(), waker);
        let mut position = self.earlier.get(&container.id).copied().unwrap_or((SystemTime::UNIX_EPOCH, 0));
        if position.0 > SystemTime::now() {
            // The machine has booted with an earlier time.
            position = (container.started_at().unwrap_or(SystemTime::UNIX_EPOCH).min(SystemTime::now()), 0);
        }
        self.positions.send_modify(|positions| {
            positions.insert(container.id.clone(), position);
        });
        let (engine, container, positions) = (self.engine.clone(), container.clone(), self.positions.clone());
        self.followers.spawn(async move {
            // The engine refuses if the service's `logging` stores nothing.
            let _ = copy(&engine, &container, &positions).await;
            while wakes.changed().await.is_ok() {
                let _ = copy(&engine, &container, &positions).await;
            }
        });
    }

    pub(super) fn forget(&mut self, id: &str) {
        self.wakers.remove(id);
        self.positions.send_if_modified(|positions| positions.remove(id).is_some());
    }

    /// Waits for the last lines, once all containers have stopped.
    pub(super) async fn drain(&mut self) {
        self.wakers.clear();
        let _ = timeout(DRAIN_TIMEOUT, async { while self.followers.join_next().await.is_some() {} }).await;
    }

    /// Ends the copying, and stores how far it has got.
    pub(super) async fn save_positions(self) {
        drop((self.followers, self._saver));
        let positions = self.positions.borrow().clone();
        if !positions.is_empty() {
            save(self.path, positions).await;
        }
    }
}

/// A failure only makes the next run repeat some lines.
async fn save(path: PathBuf, positions: Positions) {
    let _ = blocking(move || hot_file::write(&path, &serde_json::to_vec(&positions)?)).await;
}

async fn copy(engine: &Engine, container: &Container, positions: &watch::Sender<Positions>) -> Result<(), Error> {
    let Some((since, mut repeats)) = positions.borrow().get(&container.id).copied() else { return Ok(()) };
    let request = engine.get(&format!("/containers/{}/logs?follow=1&stdout=1&stderr=1&timestamps=1", container.id));
    let mut log = request.query("since", &timestamp(since)).send().await?.reader();
    let prefix = service_prefix(container.service());
    let mut partial = [Vec::new(), Vec::new()];
    while let Some((stream, message)) = read_message(&mut log, container.config.tty).await? {
        let (time, text) = split_time(&message);
        if time == Some(since) && repeats > 0 {
            repeats -= 1;
            continue;
        }
        let lines = to_lines(&prefix, &join_character(&mut partial[usize::from(stream == STDERR)], text));
        if stream == STDERR { io::stderr().write_all(&lines) } else { io::stdout().write_all(&lines) }?;
        positions.send_modify(|positions| {
            if let Some((position, time)) = positions.get_mut(&container.id).zip(time) {
                *position = if time == position.0 { (time, position.1 + 1) } else { (time, 1).max(*position) };
            }
        });
    }
    Ok(())
}

/// Splits `TIME TEXT`.
fn split_time(message: &[u8]) -> (Option<SystemTime>, &[u8]) {
    let mut parts = message.splitn(2, |byte| *byte == b' ');
    match parts.next().and_then(|head| parse_time(str::from_utf8(head).ok()?)) {
        Some(time) => (Some(time), parts.next().unwrap_or_default()),
        None => (None, message),
    }
}

/// Writes a line of the launcher's own to the task's log.
pub(super) fn note(message: &str) {
    let _ = io::stderr().write_all(format!("longshore: {message}\n").as_bytes());
}

#[cfg(test)]
mod tests {
    use super::message::MAX_LINE_BYTES;
    use super::*;

    #[test]
    fn every_line_is_whole_bounded_and_named() {
        assert_eq!(to_lines("db | ", b"a\n\nb"), b"db | a\ndb | \ndb | b\n");
        let long = format!("x{}", "€".repeat(MAX_LINE_BYTES / 2));
        let split = String::from_utf8(to_lines("db | ", long.as_bytes())).unwrap();
        assert_eq!(split.lines().map(|line| &line["db | ".len()..]).collect::<String>(), long);
        assert_eq!(split.lines().count(), 2);
    }

    #[tokio::test]
    async fn a_line_that_the_engine_has_split_keeps_its_characters_and_gets_no_time() {
        let (line, time) = ("€".repeat(6000) + "\n", &b"1970-01-01T00:00:01Z "[..]);
        let log = Vec::from_iter(line.as_bytes().chunks(16 * 1024).flat_map(|part| [time, part].concat()));
        let (mut log, mut partial, mut copied) = (&log[..], Vec::new(), String::new());
        while let Some((_, message)) = read_message(&mut log, true).await.unwrap() {
            copied += &String::from_utf8(join_character(&mut partial, split_time(&message).1)).unwrap();
        }
        assert_eq!(copied, line);
    }

    #[tokio::test]
    async fn messages_are_read_with_and_without_a_header() {
        let line = b"1970-01-01T01:00:01.5+01:00 a b\n";
        let framed = [&[STDERR, 0, 0, 0, 0, 0, 0, line.len() as u8], &line[..]].concat();
        for (mut log, is_terminal) in [(&framed[..], false), (&line[..], true)] {
            let (stream, message) = read_message(&mut log, is_terminal).await.unwrap().unwrap();
            let time = SystemTime::UNIX_EPOCH + Duration::from_millis(1500);
            assert_eq!((stream == STDERR, split_time(&message)), (!is_terminal, (Some(time), &b"a b\n"[..])));
            assert!(read_message(&mut log, is_terminal).await.unwrap().is_none());
        }
    }
}
