//! Keeps this node's files of old records complete: fetches those that are missing or damaged from other control
//! nodes, checks all of them slowly, and removes those that retention has dropped.

use crate::consensus::Group;
use crate::peers::Peers;
use futures_util::{StreamExt as _, stream};
use longshore_spawn::spawn_blocking;
use longshore_state::{Segment, SegmentFiles, SegmentId, State, Unreadable};
use longshore_storage::TopicFiles;
use longshore_transport::{Stream, stream_failure};
use longshore_wire::{Code, Failure, NodeId, class, encode};
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// How often the files are compared with the state.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// With many files, the pause between sweeps is this many times as long as one sweep.
const SWEEP_PAUSE_FACTOR: u32 = 20;
/// How often the other nodes are asked again for records that none of them had.
const LOST_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// A reader skips lost records only if the nodes were asked this recently, because an operator may have put them back.
const LOSS_LIFETIME: Duration = Duration::from_secs(1);
const CHECK_BYTES_PER_SECOND: usize = 32_000_000;
/// The pause between two checks of all files is this many times as long as one takes at that rate, and at least
/// [`MIN_CHECK_PAUSE`].
const CHECK_PAUSE_FACTOR: u32 = 100;
const MIN_CHECK_PAUSE: Duration = Duration::from_secs(10);
/// Limits the threads that wait for the disk, so that readers of old records leave it to the log.
const MAX_READS: usize = 4;
/// Each holds a file in memory. Several share the disk's flushes.
const MAX_FETCHES: usize = 8;
/// Enough for [`MAX_FETCHES`] segments that share 1 Mbit/s.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(360);

/// Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct History {
    group: Group,
    peers: Peers,
    reads: Arc<Semaphore>,
    fetches: Arc<Semaphore>,
}

/// The files as one read sees them.
struct Reading<'a> {
    files: &'a TopicFiles,
    started: Instant,
}

impl SegmentFiles for Reading<'_> {
    fn read(&self, segment: &Segment, range: Range<usize>) -> Option<Vec<u8>> {
        self.files.read(segment, range)
    }

    fn is_lost(&self, segment: &Segment) -> bool {
        self.files.lost_at(segment).is_some_and(|at| at + LOSS_LIFETIME >= self.started)
    }

    fn prefetch(&self, segment: &Segment) {
        self.files.prefetch(segment);
    }
}

impl History {
    pub(crate) fn new(group: Group, peers: Peers) -> Self {
        Self {
            group,
            peers,
            reads: Arc::new(Semaphore::new(MAX_READS)),
            fetches: Arc::new(Semaphore::new(MAX_FETCHES)),
        }
    }

    pub(crate) fn files(&self) -> &TopicFiles {
        self.group.topic_files()
    }

    /// Runs `read` on a thread that may block. If it finds a segment unreadable, repairs that and runs it again.
    ///
    /// # Errors
    /// [`Code::Unavailable`] if the only nodes that may have the segment do not respond.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl Fn(&State, &dyn SegmentFiles) -> Result<T, Unreadable> + Clone + Send + 'static,
    ) -> Result<T, Failure> {
        let (mut repaired, started) = (BTreeSet::new(), Instant::now());
        loop {
            let (read, permit, state) = (read.clone(), self.reads.acquire().await, self.group.state());
            let Unreadable(segment) =
                match self.on_files(move |files| read(&state, &Reading { files, started })).await? {
                    Ok(result) => return Ok(result),
                    Err(unreadable) => unreadable,
                };
            drop(permit);
            if !repaired.insert(segment.id) {
                let path = self.files().path(segment.id);
                return Err(Failure::new(Code::Unavailable, format!("cannot read {}; check the disk", path.display())));
            }
            if !self.files().is_lost(&segment) {
                self.repair(&segment).await?;
                continue;
            }
            // Each attempt starts over, so it must not stop at each lost file again.
            for segment in self.segments(self.files().complete_below(), |it| self.files().is_lost(it)) {
                // A node that is down now did not have the records before.
                if self.repair(&segment).await.is_err() {
                    self.files().record_lost(segment.id);
                }
            }
        }
    }

    /// Makes the segment's file intact, or as complete as all nodes together can.
    pub(crate) async fn repair(&self, segment: &Segment) -> Result<(), Failure> {
        let _permit = self.fetches.acquire().await;
        let own = segment.clone();
        let Some(own) = self.on_files(move |files| (!files.check(&own)).then(|| files.load(&own))).await? else {
            return Ok(());
        };
        let own = own.map_err(|error| Failure::new(Code::Unavailable, error.to_string()))?;
        let path = self.files().path(segment.id);
        if !own.is_empty() && !self.files().is_lost(segment) {
            tracing::warn!(file = %path.display(), "a file of records is damaged; asking the other control nodes for it");
        }
        let (mut copies, mut silent) = (vec![own], Vec::new());
        let asked = self.holders();
        for peer in asked.iter().copied() {
            match self.fetch(peer, segment).await {
                Ok(copy) if segment.is_intact(&copy) => return self.store(segment.id, copy).await,
                Ok(copy) => copies.push(copy),
                Err(failure) if failure.code == Code::NotFound => {}
                Err(failure) => {
                    silent.push(format!("{}: {}", self.group.state().nodes().node_name(peer), failure.message))
                }
            }
        }
        let repaired = segment.repair(&copies);
        if segment.is_intact(&repaired) {
            return self.store(segment.id, repaired).await;
        }
        // The other nodes remove a file as soon as they have applied its retention.
        self.group.read_index().await?;
        let state = self.group.state();
        let Some((topic, _)) = state.topics().segments(segment.id.number).find(|(_, it)| it.id == segment.id) else {
            return Ok(());
        };
        // A node that was catching up may not have known the others yet.
        silent.extend(
            self.holders().into_iter().filter(|peer| !asked.contains(peer)).map(|peer| state.nodes().node_name(peer)),
        );
        if !silent.is_empty() {
            let (topic, silent) = (topic.name(), silent.join("; "));
            let message =
                format!("this control node lacks some records of topic '{topic}', and cannot get them from {silent}");
            return Err(Failure::new(Code::Unavailable, message));
        }
        if !self.files().is_lost(segment) {
            tracing::error!(topic = topic.name(), file = %path.display(), "no control node has an intact copy of some records");
        }
        // A file that gains nothing stays as it is, in case an operator can save more of it.
        if repaired != segment.repair(&copies[..1]) {
            self.store(segment.id, repaired).await?;
        }
        self.files().record_lost(segment.id);
        Ok(())
    }

    /// The other members of the group. Followers come first, because the leader has more to do.
    fn holders(&self) -> Vec<NodeId> {
        let (status, state) = (self.group.status(), self.group.state());
        let mut members = Vec::from_iter(status.voters.iter().chain(&status.learners).copied());
        members.retain(|member| *member != status.node && state.nodes().node(*member).is_some());
        members.sort_by_key(|member| (status.learners.contains(member), Some(*member) == status.leader));
        members
    }

    async fn fetch(&self, peer: NodeId, segment: &Segment) -> Result<Vec<u8>, Failure> {
        let mut stream = self.peers.open(peer, class::SEGMENT_GET, encode(&segment.id)).await?;
        let mut copy = Vec::with_capacity(segment.size + 1);
        let read = timeout(TRANSFER_TIMEOUT, (&mut stream).take(segment.size as u64 + 1).read_to_end(&mut copy)).await;
        let failure = |error| {
            stream_failure(&error).cloned().unwrap_or_else(|| Failure::new(Code::Unavailable, error.to_string()))
        };
        read.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(failure)?;
        Ok(copy)
    }

    async fn store(&self, id: SegmentId, contents: Vec<u8>) -> Result<(), Failure> {
        if !self.group.has_room(contents.len() as u64) {
            return Err(Failure::new(
                Code::NoSpace,
                "this control node lacks some records, and has no disk space for them",
            ));
        }
        let written = self.on_files(move |files| files.write([(id, &*contents)])).await?;
        written.map_err(|error| Failure::new(Code::Unavailable, format!("{}: {error}", self.files().dir().display())))
    }

    /// Sends a segment's file to another control node, which checks it.
    pub(crate) async fn serve(&self, mut stream: Stream, id: SegmentId) {
        let state = self.group.state();
        let is_known = id.number < state.topics().next_segment();
        // Finding a segment takes as long as the number of newer ones, so only those without a file are looked up.
        let load = move |files: &TopicFiles| {
            let stored = files.load_stored(id)?;
            let segment = || state.topics().segments(id.number).find(|(_, segment)| segment.id == id);
            stored.is_empty().then(segment).flatten().map_or(Ok(stored), |(_, segment)| files.load(segment))
        };
        match self.on_files(load).await.unwrap_or_else(|failure| Err(io::Error::other(failure))) {
            Ok(file) if !file.is_empty() => {
                let send = async { stream.write_all(&file).await.and(stream.shutdown().await) };
                let _ = timeout(TRANSFER_TIMEOUT, send).await;
            }
            Ok(_) if is_known => stream.reset(Failure::new(Code::NotFound, "it does not have them")),
            Ok(_) => stream.reset(Failure::new(Code::Unavailable, "it is catching up")),
            Err(error) => stream.reset(Failure::new(Code::Unavailable, error.to_string())),
        }
    }

    pub(crate) async fn run(self) {
        tokio::join!(self.sweep_loop(), self.fetch_loop(), self.check_loop());
    }

    async fn sweep_loop(&self) {
        let mut has_failed = false;
        loop {
            let (state, started) = (self.group.state(), Instant::now());
            let sweep = move |files: &TopicFiles| files.sweep(state.topics()).and(files.write_new(state.topics(), 0));
            let result = self.on_files(sweep).await.unwrap_or(Ok(()));
            if let Err(error) = &result
                && !has_failed
            {
                tracing::error!(%error, dir = %self.files().dir().display(), "failed to update the files of records; retrying");
            }
            has_failed = result.is_err();
            sleep(SWEEP_INTERVAL.max(SWEEP_PAUSE_FACTOR * started.elapsed()).min(LOST_RETRY_INTERVAL / 2)).await;
        }
    }

    async fn fetch_loop(&self) {
        let mut retried_at = Instant::now();
        loop {
            sleep(SWEEP_INTERVAL).await;
            let retries_lost = retried_at.elapsed() >= LOST_RETRY_INTERVAL;
            let is_needed = |it: &Segment| self.files().needs(it) || (retries_lost && self.files().is_lost(it));
            let needed = self.segments(self.files().complete_below(), is_needed);
            let fetches = stream::iter(needed).map(|segment| async move { self.repair(&segment).await });
            // One place stays free for a reader.
            let mut fetches = fetches.buffer_unordered(MAX_FETCHES - 1);
            while let Some(result) = fetches.next().await {
                if let Err(failure) = result {
                    tracing::debug!(%failure, "failed to fetch a file of records");
                    sleep(SWEEP_INTERVAL).await;
                }
            }
            if retries_lost {
                retried_at = Instant::now();
            }
        }
    }

    async fn check_loop(&self) {
        let mut pause = MIN_CHECK_PAUSE;
        loop {
            sleep(pause).await;
            let mut bytes = 0;
            for segment in self.segments(0, |segment| segment.unwritten().is_none() && !self.files().needs(segment)) {
                bytes += segment.size;
                sleep(Duration::from_secs_f64(segment.size as f64 / CHECK_BYTES_PER_SECOND as f64)).await;
                // The fetch loop repairs what this finds.
                let _ = self.on_files(move |files| files.check(&segment)).await;
            }
            pause =
                MIN_CHECK_PAUSE.max(CHECK_PAUSE_FACTOR * Duration::from_secs((bytes / CHECK_BYTES_PER_SECOND) as u64));
        }
    }

    fn segments(&self, from: u64, is_wanted: impl Fn(&Segment) -> bool) -> Vec<Segment> {
        self.group
            .state()
            .topics()
            .segments(from)
            .map(|(_, segment)| segment)
            .filter(|it| is_wanted(it))
            .cloned()
            .collect()
    }

    async fn on_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&TopicFiles) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let files = self.files().clone();
        spawn_blocking(move || work(&files)).await.map_err(|error| Failure::new(Code::Internal, error.to_string()))
    }
}
