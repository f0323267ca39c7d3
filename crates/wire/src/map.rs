//! Maps: many requests to an app, each of which is a job for any worker with a free slot.
//!
//! ```text
//! caller ══ map ══ control node ══ one lane for each worker ══ worker
//! ```
//!
//! Both connections carry frames. The receiver of jobs says how many it takes, and the worker says how much of each
//! body, so no side waits for a reader. docs/reference/api.md describes the frames for callers.

use crate::job::AppRequest;
use crate::{Failure, Outcome};
use serde::{Deserialize, Serialize};

/// The `Upgrade` header of a map.
pub const UPGRADE_PROTOCOL: &str = "longshore-map/1";
/// The maximum size of a frame's payload.
pub const MAX_PAYLOAD_BYTES: usize = 64 * 1024;
/// How many jobs a caller is asked for at a time. It bounds the jobs that wait on a control node or in a lane.
pub const MAX_WANTED_JOBS: u32 = 512;
/// A longer error message is shortened, so that it fits into a frame as JSON.
const MAX_MESSAGE_BYTES: usize = 8 * 1024;

/// What a frame says about its number. Those marked *lane* never reach a caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A job with its whole body. A worker sends it back if it will not start the job.
    Job = 1,
    /// Like `Job`, with the first chunk of a longer body.
    Begin = 2,
    /// A chunk of a job's body or reply. An empty one ends the body.
    Data = 3,
    /// The job's worker takes one more `Data` frame.
    Credit = 4,
    /// The job has succeeded. The control node adds the worker's name as the payload.
    Done = 5,
    /// The job has failed. A worker sends a [`JobFailure`].
    Failed = 6,
    /// The caller may send this number of further jobs. 0 only shows that the control node is alive.
    Want = 7,
    /// The sender takes no more jobs. A worker sends a [`JobFailure`], and still finishes the jobs that run.
    Closing = 8,
    /// Lane: the total number of jobs that the worker takes, modulo 2³². It may decrease.
    Limit = 9,
}

impl Kind {
    pub fn from_byte(byte: u8) -> Option<Self> {
        use Kind::{Begin, Closing, Credit, Data, Done, Failed, Job, Limit, Want};
        [Job, Begin, Data, Credit, Done, Failed, Want, Closing, Limit].into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// Opens a lane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenLane {
    /// The request that each job makes. Its body is empty.
    pub request: AppRequest,
    /// How long a job may run.
    pub timeout_ms: Option<u64>,
}

/// Why a request to an app has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobFailure {
    pub failure: Failure,
    /// Set if a request process has exited.
    pub exit_code: Option<i32>,
}

impl JobFailure {
    pub fn is_not_done(&self) -> bool {
        self.failure.outcome == Outcome::NotDone
    }

    /// Shortens the message, so that the failure fits into a frame.
    #[must_use]
    pub fn shortened(mut self) -> Self {
        self.failure.message = crate::shorten(self.failure.message, MAX_MESSAGE_BYTES);
        self
    }
}

impl From<Failure> for JobFailure {
    fn from(failure: Failure) -> Self {
        Self { failure, exit_code: None }
    }
}
