//! Cross-checks the observers' watch events, the clients' results and the final state of the keys.

use super::history::{Answer, Record, Wish};
use super::load::PREFIX;
use super::observers::{Listed, Seen, Told};
use std::collections::BTreeMap;
use std::fmt;

/// Changes by revision: the key and its new value, or `None` for a deletion.
type Changes = BTreeMap<u64, (String, Option<String>)>;

#[derive(Debug)]
pub(crate) struct Account {
    /// The number of individual changes that each observer received.
    pub(crate) changes: Vec<usize>,
    pub(crate) gaps: Vec<usize>,
    pub(crate) resumed: Vec<usize>,
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { changes, gaps, resumed } = self;
        write!(f, "observers received {changes:?} changes and {gaps:?} gaps, and resumed {resumed:?} times")
    }
}

/// Checks that the history, every observer and the final state agree. Assumes that no key existed at the start.
///
/// # Panics
/// On any inconsistency.
pub(crate) fn audit(records: &[Record], observers: &[Seen], last: &Listed) -> Account {
    let told: Vec<(Changes, Vec<(u64, u64)>)> = observers.iter().map(in_order).collect();
    for seen in observers {
        assert!(seen.faults.is_empty(), "{:#?}", seen.faults);
    }
    for (seen, (changes, gaps)) in observers.iter().zip(&told) {
        assert_eq!(
            replayed(seen, last.revision),
            last.keys,
            "replaying an observer's events does not give the final state"
        );
        assert_values_are_written_once(changes);
        for record in records {
            assert_told(record, changes, gaps);
        }
    }
    for (mine, my_gaps) in &told {
        for (theirs, their_gaps) in &told {
            let missed = mine.iter().find(|(revision, change)| {
                !within(my_gaps, **revision) && !within(their_gaps, **revision) && theirs.get(revision) != Some(change)
            });
            assert_eq!(missed, None, "two observers received different changes");
        }
    }
    Account {
        changes: told.iter().map(|(changes, _)| changes.len()).collect(),
        gaps: told.iter().map(|(_, gaps)| gaps.len()).collect(),
        resumed: observers.iter().map(|seen| seen.resumed).collect(),
    }
}

/// Asserts that revisions strictly increase. Returns the changes, and the revision ranges in which some may be missing.
fn in_order(seen: &Seen) -> (Changes, Vec<(u64, u64)>) {
    let mut changes = Changes::new();
    let mut gaps = Vec::new();
    let mut position = 0;
    for event in &seen.told {
        let (revision, change) = match event {
            Told::Put { revision, key, value } => (*revision, Some((key.clone(), Some(value.clone())))),
            Told::Delete { revision, key } => (*revision, Some((key.clone(), None))),
            Told::Gap { from, to, .. } => {
                gaps.push((*from, *to));
                (*to, None)
            }
        };
        assert!(revision > position || change.is_none(), "revision {revision} was delivered after {position}");
        position = revision;
        if let Some(change) = change {
            changes.insert(revision, change);
        }
    }
    (changes, gaps)
}

/// Reconstructs the keys at revision `end` from an observer's events alone.
fn replayed(seen: &Seen, end: u64) -> BTreeMap<String, (u64, String)> {
    let mut state = Listed::default();
    let is_in_range = |event: &&Told| match event {
        Told::Put { revision, .. } | Told::Delete { revision, .. } => *revision <= end,
        Told::Gap { .. } => true,
    };
    // A write that its client had given up on may still have been applied after `end`.
    for event in seen.told.iter().filter(is_in_range) {
        match event {
            Told::Put { revision, key, value } if *revision > state.revision => {
                state.keys.insert(key.clone(), (*revision, value.clone()));
            }
            Told::Delete { revision, key } if *revision > state.revision => {
                let former = state.keys.remove(key);
                assert!(former.is_some(), "revision {revision} deletes {key}, which did not exist");
            }
            Told::Put { .. } | Told::Delete { .. } => (),
            Told::Gap { listed, .. } => state = listed.clone(),
        }
    }
    state.keys
}

fn assert_values_are_written_once(changes: &Changes) {
    let mut written = BTreeMap::new();
    for (revision, (_, value)) in changes {
        if let Some(value) = value {
            let former = written.insert(value, revision);
            assert_eq!(former, None, "value {value} was written twice, the second time as {revision}");
        }
    }
}

/// Asserts that the watch delivered a change that a client knows was applied, and none that it knows was not.
fn assert_told(record: &Record, changes: &Changes, gaps: &[(u64, u64)]) {
    let key = format!("{PREFIX}{}", record.key);
    let written = record.wish.value().map(|value| value.to_string());
    match (record.answer, record.revision) {
        (Answer::Written { .. } | Answer::Deleted { existed: true }, revision) => {
            let revision = revision.expect("an acknowledged change has a revision");
            let event = changes.get(&revision);
            let is_in_gap = event.is_none() && within(gaps, revision);
            assert!(is_in_gap || event == Some(&(key, written)), "{record:?} was delivered as {event:?}");
        }
        (Answer::Read(Some(value)), Some(revision)) => {
            let event = changes.get(&revision);
            let is_in_gap = event.is_none() && within(gaps, revision);
            assert!(
                is_in_gap || event == Some(&(key, Some(value.to_string()))),
                "{record:?} was delivered as {event:?}"
            );
        }
        (Answer::NotDone | Answer::Conflict, _) if record.wish != Wish::Get && written.is_some() => {
            let event = changes.iter().find(|(_, (_, value))| *value == written);
            assert_eq!(event, None, "{record:?} failed, but the watch delivered it");
        }
        _ => (),
    }
}

fn within(gaps: &[(u64, u64)], revision: u64) -> bool {
    gaps.iter().any(|(from, to)| (*from + 1..=*to).contains(&revision))
}

#[test]
#[should_panic(expected = "was delivered as None")]
fn audit_detects_a_missing_change() {
    let record = Record {
        client: 0,
        node: 0,
        key: 1,
        wish: Wish::Put(7),
        answer: Answer::Written { created: true },
        revision: Some(3),
        invoked: 0,
        returned: 1,
        at: std::time::Duration::ZERO,
    };
    audit(&[record], &[Seen::default()], &Listed::default());
}

#[test]
#[should_panic(expected = "received different changes")]
fn audit_detects_observers_that_disagree() {
    let put = |key: &str| Told::Put { revision: 1, key: format!("{PREFIX}{key}"), value: "1".to_owned() };
    let delete = |key: &str| Told::Delete { revision: 2, key: format!("{PREFIX}{key}") };
    let seen = |told: Vec<Told>| Seen { told, ..Seen::default() };
    let observers = [seen(vec![put("a"), delete("a")]), seen(vec![put("b"), delete("b")])];
    audit(&[], &observers, &Listed::default());
}

#[test]
#[should_panic(expected = "was delivered after")]
fn audit_detects_a_duplicate_change() {
    let put = Told::Put { revision: 1, key: format!("{PREFIX}a"), value: "1".to_owned() };
    audit(&[], &[Seen { told: vec![put.clone(), put], ..Seen::default() }], &Listed::default());
}
