//! The events of logs below feature level 14, which are stored as JSON with their text.
//!
//! Such a log must replay to the same bytes. Before you reword an event, keep its present text here for those levels;
//! the recorded logs in `tests/replay` fail otherwise.

use super::body::{EndReason, EventBody, RolloutTarget, TaskEvent, Transition};
use super::stored::Origin;
use crate::event::NewEvent;
use crate::nodes::Nodes;
use longshore_wire::level::{SAFE_DEFAULTS, SITE_DIRS};

/// Gives an event the text that it had at the feature level of `nodes`.
pub(super) fn reword(body: EventBody, nodes: &Nodes) -> EventBody {
    match body {
        EventBody::Task(event) if event.transition == Transition::Started && nodes.level() < SAFE_DEFAULTS => {
            EventBody::Worded(event.describe().with_text(event.sentence("started")))
        }
        _ if nodes.level() >= SITE_DIRS => body,
        EventBody::Task(event) => EventBody::Worded(describe_task_event(event, nodes)),
        EventBody::Rollout(event) if let (RolloutTarget::Settings, Some(spec)) = (&event.target, event.spec) => {
            EventBody::Worded(event.describe_step(&format!("specification {spec}")))
        }
        _ => body,
    }
}

fn describe_task_event(mut event: TaskEvent, nodes: &Nodes) -> NewEvent {
    if let Transition::Ended { reason: reason @ EndReason::Unknown, .. } = &mut event.transition {
        *reason = EndReason::Reported("its exit code was not reported".to_owned());
    }
    let predicate = match end_reason(&event.transition) {
        Some(reason) if nodes.has_deployments() => reason.predicate(),
        Some(reason) => format!("ended: {reason}"),
        None => return event.describe(),
    };
    event.describe().with_text(event.sentence(&predicate))
}

fn end_reason(transition: &Transition) -> Option<EndReason> {
    match transition {
        Transition::Ended { reason, .. } => Some(reason.clone()),
        Transition::RunEnded(run) => Some(EndReason::of_run(run)),
        Transition::OfService(_, inner) => end_reason(inner),
        _ => None,
    }
}

/// Whether a record is JSON. A MessagePack map never starts with this byte.
pub(super) fn is_json(value: &[u8]) -> bool {
    value.starts_with(b"{")
}

/// Finds the origin of a JSON record.
pub(super) fn origin(value: &[u8]) -> Origin {
    let json = str::from_utf8(value).unwrap_or_default();
    // Parsing a whole partition would stall apply. Quotes in strings are escaped, and a match in JSON that users supply
    // can change only which of their own events go first.
    let field = |prefix| json.split_once(prefix).and_then(|(_, rest)| rest.split('"').next()).unwrap_or_default();
    Origin {
        who: field("\"who\":\"").to_owned(),
        node: field("\"node\":\"").to_owned(),
        instance: field("\"instance\":\"").to_owned(),
        failed: json.contains("\"failed\":true"),
    }
}
