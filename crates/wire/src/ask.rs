//! What control nodes ask the services of a worker, and the answer, part by part.
//!
//! ```text
//! ask ──▶ {more: …} ── more 1 ──▶ {more: …} ── more 2 ──▶ {last: …}
//! ```
//!
//! The asker takes the next part when it has room for it, so neither side keeps more than a part. A part stays at the worker until
//! the next one is asked for: so a reply that was lost with its session is fetched again, and nothing is carried out twice.

use crate::file::FileContent;
use crate::{Digest, Failure, RequestId, TaskId};
use serde::{Deserialize, Serialize};

/// Fewest bytes of a part that a worker may be asked for. One piece of a service's answer is never longer.
pub const MIN_PART: usize = 4 * 1024;

/// The services of a worker.
pub mod service {
    /// The answer is the question.
    pub const ECHO: &str = "echo";
    /// What the machine is and has. Nothing → [`NodeInfo`](crate::info::NodeInfo) as JSON.
    pub const NODE: &str = "node";
    /// The result of an earlier request: [`OutcomeQuery`](super::OutcomeQuery) → [`Part`](super::Part), `More` while it runs.
    pub const OUTCOME: &str = "outcome";
    /// Asks an app: [`AppRequest`](super::AppRequest) → the app's answer.
    pub const APP: &str = "app";
    /// Runs a program: [`ExecRequest`](super::ExecRequest) → many [`ExecOutput`](super::ExecOutput).
    pub const EXEC: &str = "exec";
    /// The same with input. It has a name of its own so that older workers refuse it, and never run the program without its input.
    pub const EXEC_WITH_INPUT: &str = "exec_with_input";
    /// Writes a file: [`FileWrite`](crate::file::FileWrite) → many [`FileProgress`](crate::file::FileProgress).
    pub const FILE: &str = "file";
    /// [`FILE`] with an owner. It has its own name so that a worker which would ignore the owner refuses it.
    pub const FILE_AS: &str = "file_as";
    /// Replaces the worker's program: [`UpgradeStep`](crate::upgrade::UpgradeStep) → many
    /// [`UpgradeState`](crate::upgrade::UpgradeState).
    pub const UPGRADE: &str = "upgrade";
    /// The data directories of apps: [`DataRequest`](crate::data::DataRequest) → `Vec` of [`DataCopy`](crate::data::DataCopy).
    pub const DATA: &str = "data";
}

/// Asks a service. The id in the head of the request names the job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ask {
    /// The caller's id of the request, under which the worker keeps the result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<RequestId>,
    /// Which one.
    pub service: String,
    /// What; only the service understands it.
    #[serde(with = "serde_bytes")]
    pub body: Vec<u8>,
    /// Who asks, for the worker's log.
    pub caller: String,
    /// The job is ended after so many milliseconds.
    pub timeout_ms: u64,
    /// The job goes on for so many milliseconds while the worker is cut off and nobody asks for the answer; 15 s at least.
    pub away_ms: u64,
    /// Most bytes of a part, at least [`MIN_PART`].
    pub part: u32,
}

/// Asks for a part of the answer: the next one, or the same again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct More {
    /// The job.
    pub job: RequestId,
    /// Number of the part, from 0 on.
    pub number: u32,
    /// Most bytes of it.
    pub part: u32,
    /// The boot of the worker that was asked. Only that very one can say that it has never heard of the job.
    pub boot: Option<RequestId>,
}

/// Asks for the result of an earlier request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeQuery {
    /// Its [`Ask::id`].
    pub id: RequestId,
    /// As [`More::boot`].
    pub boot: Option<RequestId>,
}

/// A part of an answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    /// More follows.
    More(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The answer is complete.
    Last(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The job has failed.
    Failed(Failure),
    /// The question has never arrived, and is refused if it still does.
    NeverAsked,
    /// The worker has restarted since, or no longer knows the job.
    Forgotten,
}

/// Asks an app on a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppRequest {
    /// The app.
    pub app: String,
    /// Its version.
    pub version: u32,
    /// SHA-256 of its archive.
    pub digest: Digest,
    /// Bytes of its archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// The runtime.
    pub runtime: String,
    /// Which of its requests.
    pub name: String,
    /// The program that answers, relative to the unpacked archive; empty when a running task does.
    pub entry: Vec<String>,
    /// Whether the app's manifest names this request. Then it waits also for a task that has never asked for one.
    #[serde(default)]
    pub declared: bool,
    /// See [`DataSpec::app_removed`](crate::data::DataSpec::app_removed).
    #[serde(default, skip_serializing_if = "crate::data::is_default")]
    pub app_removed: u64,
    /// The task that shall answer; `None` for any of the app.
    pub task: Option<TaskId>,
    /// What is asked.
    #[serde(with = "serde_bytes")]
    pub body: Vec<u8>,
}

/// Runs a program on a worker, as the worker's user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecRequest {
    /// The program, and its arguments.
    pub command: Vec<String>,
    /// Its standard input; only with [`service::EXEC_WITH_INPUT`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input: Option<ExecInput>,
}

/// The standard input of a program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecInput {
    /// These bytes.
    Inline(#[serde(with = "serde_bytes")] Vec<u8>),
    /// A file that the worker downloads first.
    File {
        /// Which one.
        content: FileContent,
        /// Its length in bytes.
        size: u64,
    },
}

/// What a program does. One is never longer than [`MIN_PART`], and a part holds only whole ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecOutput {
    /// It writes to its standard output: whole lines, unless they are very long.
    Stdout(#[serde(with = "serde_bytes")] Vec<u8>),
    /// It writes to its standard error.
    Stderr(#[serde(with = "serde_bytes")] Vec<u8>),
    /// It has ended: 0 to 255, or 128 + the signal's number.
    Exit(i32),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{decode, decode_all, encode};

    #[test]
    fn parts_are_bytes_on_the_wire() {
        assert_eq!(encode(&Part::More(vec![7])), b"\x81\xa4more\xc4\x01\x07");
        assert_eq!(encode(&Part::NeverAsked), b"\xabnever_asked");
        let ask = Ask {
            id: None,
            service: "exec".into(),
            body: vec![0, 255],
            caller: "me".into(),
            timeout_ms: 1,
            away_ms: 0,
            part: 4096,
        };
        assert_eq!(decode::<Ask>(&encode(&ask)).unwrap(), ask);
    }

    #[test]
    fn a_part_holds_many_outputs() {
        let outputs = [ExecOutput::Stdout(b"a\n".to_vec()), ExecOutput::Stderr(vec![0xff]), ExecOutput::Exit(3)];
        let part: Vec<u8> = outputs.iter().flat_map(encode).collect();
        assert_eq!(decode_all::<ExecOutput>(&part).unwrap(), outputs);
        assert!(decode_all::<ExecOutput>(&part[..part.len() - 1]).is_err());
    }
}
