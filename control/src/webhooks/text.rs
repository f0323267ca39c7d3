//! The `text` of a message: a short summary that chat tools show.
//!
//! Their markup dialects share no escape syntax. So all foreign text goes into a code block, and the few characters that act even
//! there are replaced by look-alikes.

use super::Batch;
use longshore_state::Event;
use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

/// Most events that are quoted, and most characters of a line. Together they keep the text below 4,000 characters.
const MAX_QUOTED: usize = 12;
const MAX_LINE: usize = 240;

/// Identifies what an event says, so that repeats can be recognized.
pub(super) fn subject(event: &Event) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&event.kind, ["node", "task", "failed", "exit_code"].map(|name| event.details.get(name))).hash(&mut hasher);
    // The other details of a crash loop or a flapping link vary from one time to the next.
    if !matches!(
        event.kind.as_str(),
        "node.lost"
            | "node.connected"
            | "node.restarted"
            | "task.started"
            | "task.ready"
            | "task.ended"
            | "task.unhealthy"
    ) {
        (&event.text, &event.details, event.data.as_ref().map(|data| data.get())).hash(&mut hasher);
    }
    hasher.finish()
}

/// The number of events of each kind, then the newest of each kind, in order.
pub(super) fn summary(cluster: &str, batch: &Batch) -> String {
    let (mut kinds, mut repeats) = (BTreeMap::<&str, usize>::new(), HashMap::<u64, usize>::new());
    for event in &batch.events {
        *kinds.entry(&event.kind).or_default() += 1;
        *repeats.entry(subject(event)).or_default() += 1;
    }
    let share = if repeats.len() > MAX_QUOTED { (MAX_QUOTED / kinds.len()).max(1) } else { MAX_QUOTED };
    let (mut quoted, mut lines) = (HashMap::<&str, usize>::new(), Vec::new());
    for event in batch.events.iter().rev() {
        let of_kind = quoted.entry(&event.kind).or_default();
        if *of_kind < share
            && lines.len() < MAX_QUOTED
            && let Some(count) = repeats.remove(&subject(event))
        {
            *of_kind += 1;
            let times = if count > 1 { format!("({count} times) ") } else { String::new() };
            lines.push(format!("{:.19}Z {times}{}", event.time, event.text));
        }
    }
    let counts: String = kinds.iter().map(|(kind, count)| format!(", {count} {kind}")).collect();
    lines.push(format!("cluster {cluster}{counts}"));
    lines.reverse();
    if !repeats.is_empty() {
        lines.push(format!("and {} more; see longshore events", repeats.values().sum::<usize>()));
    }
    let count = batch.events.len();
    let gap = batch.gap.map_or("", |_| ", and a gap: some events were trimmed before delivery, or lost in a restore");
    block(&format!("{count} event{}{gap}", if count == 1 { "" } else { "s" }), &lines)
}

/// Our own headline, and foreign lines below it.
pub(super) fn block(headline: &str, lines: &[String]) -> String {
    let mut text = format!("Longshore: {headline}\n```\n");
    for line in lines {
        text.extend(line.chars().take(MAX_LINE).map(inert).chain(line.chars().nth(MAX_LINE).map(|_| '…')));
        text.push('\n');
    }
    text + "```"
}

fn inert(character: char) -> char {
    match character {
        '`' => '\'',
        '<' => '‹',
        '>' => '›',
        '@' => '＠',
        '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => ' ',
        other if other.is_control() => ' ',
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::super::MAX_BYTES;
    use super::super::batch::tests::event;
    use super::*;

    fn lines(events: impl IntoIterator<Item = Event>) -> Vec<String> {
        let mut batch = Batch::new(0, MAX_BYTES);
        batch.fill(&[], events.into_iter(), 0);
        summary("c", &batch).lines().map(|line| line.replace("2030-01-01T00:00:00Z ", "")).collect()
    }

    #[test]
    fn foreign_text_neither_leaves_the_block_nor_mentions_anyone() {
        let shown = lines([event(1, "exec", "\n```\n<!channel> @all\u{202e}*ü*")]);
        assert_eq!(shown, ["Longshore: 1 event", "```", "cluster c, 1 exec", "exec  ''' ‹!channel› ＠all *ü*", "```"]);
    }

    #[test]
    fn a_flapping_worker_takes_two_lines_and_its_last_state_comes_last() {
        let shown = lines((1..=41).map(|id| event(id, if id % 2 == 1 { "node.lost" } else { "node.connected" }, "a")));
        assert_eq!(shown[3..], ["(20 times) node.connected a", "(21 times) node.lost a", "```"]);
    }

    #[test]
    fn a_failure_is_no_repeat_of_a_normal_end() {
        let ended = |failed: bool| {
            let mut event = event(1, "task.ended", "a");
            event.details.insert("failed".to_owned(), failed.into());
            subject(&event)
        };
        assert_ne!(ended(true), ended(false));
    }

    #[test]
    fn a_frequent_kind_does_not_hide_a_rare_one() {
        let shown = lines((1..=100).map(|id| event(id, if id == 1 { "node.lost" } else { "exec" }, &id.to_string())));
        assert_eq!(shown[2..5], ["cluster c, 99 exec, 1 node.lost", "node.lost 1", "exec 95"]);
        assert_eq!(shown[10], "and 93 more; see longshore events");
    }
}
