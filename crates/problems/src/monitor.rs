//! Decides when a problem is announced, and when its end is (docs/internals/decisions/0054-one-judge.md).
//!
//! Each case has its own timers, and the cases that are due together share an event. A case counts the time for which it
//! is present until it has been gone for a minute, so that one which comes and goes is announced too, and only once.
//! A site that stays down while the cause changes, say from a slow start to a cut line, counts that time as one outage.

mod ending;
mod events;
mod quorum;
mod services;
#[cfg(test)]
mod tests;

use crate::finding::{Finding, PROCESS_KINDS};
use crate::scan::Scan;
use crate::summary::{self, MAX_SEPARATE_WORKERS};
use ending::{Ending, is_out_of_sight};
use longshore_api::status::ProblemKind as Kind;
use longshore_state::{CaseId, Command, Headline, MAX_CASES_PER_COMMAND, OpenCase, ProblemCommand, ProblemId};
use longshore_wire::NodeId;
use services::DownServices;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// How long a critical problem must last to be announced.
const CRITICAL_DELAY_MS: u64 = 30_000;
/// The same for a warning.
const WARNING_DELAY_MS: u64 = 600_000;
/// How long a problem must be gone to be over.
const RESOLVE_DELAY_MS: u64 = 60_000;
/// The least time between two announcements of one problem, or of its end. An outage that spreads thus has few events.
const GROUP_INTERVAL_MS: u64 = 20_000;

/// The least time between two announced occurrences of a past incident.
const REPEAT_INTERVAL_MS: u64 = 3_600_000;

/// The timers of the current leader. The next one starts them again, which only delays its announcements.
#[derive(Debug, Default)]
pub struct Monitor {
    cases: HashMap<CaseId, Timers>,
    /// The workers that are down for any cause that has not been announced.
    outages: HashMap<NodeId, Timers>,
    services: DownServices,
    /// When each problem may be announced again, and when its end may.
    next_open_ms: HashMap<Arc<ProblemId>, u64>,
    next_close_ms: HashMap<Arc<ProblemId>, u64>,
}

#[derive(Debug)]
struct Timers {
    /// For how long the case has been present, in total.
    lasted_ms: u64,
    presence: Presence,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    /// The latest scan that has found the case.
    SeenAt(u64),
    /// The first scan that has not.
    GoneSince(u64),
}

impl Timers {
    const fn new(now_ms: u64) -> Self {
        Self { lasted_ms: 0, presence: Presence::SeenAt(now_ms) }
    }

    /// Returns for how long the case has been present.
    const fn record_presence(&mut self, now_ms: u64) -> u64 {
        if let Presence::SeenAt(seen_ms) = std::mem::replace(&mut self.presence, Presence::SeenAt(now_ms)) {
            self.lasted_ms += now_ms - seen_ms;
        }
        self.lasted_ms
    }

    const fn record_absence_unless_seen(&mut self, now_ms: u64) {
        if matches!(self.presence, Presence::SeenAt(seen_ms) if seen_ms < now_ms) {
            self.presence = Presence::GoneSince(now_ms);
        }
    }
}

impl Monitor {
    /// Returns the announcements that are due after a scan. `now_ms` is the time of a monotonic clock. Commands that
    /// are not committed recur later.
    pub fn due_commands(&mut self, scan: &Scan, now_ms: u64) -> Vec<Command> {
        if !scan.inputs.quorum {
            return Vec::new();
        }
        self.next_open_ms.retain(|_, next_ms| *next_ms > now_ms);
        self.next_close_ms.retain(|_, next_ms| *next_ms > now_ms);
        let due = self.record_findings(scan, now_ms);
        let mut commands = Vec::from_iter(quorum::due_command(&scan.inputs));
        commands.extend(self.open(scan, &due, now_ms));
        let is_present = |case: &CaseId| self.cases.get(case).is_some_and(|it| it.presence == Presence::SeenAt(now_ms));
        commands.extend(self.services.forget_recovered(scan.inputs.state.open_problems(), is_present, now_ms));
        commands.extend(self.close(scan, now_ms));
        commands.into_iter().map(Command::Problem).collect()
    }

    /// Advances the timers of the present cases, and returns the findings to announce.
    fn record_findings<'a>(&mut self, scan: &'a Scan, now_ms: u64) -> Vec<&'a Finding> {
        let mut due = Vec::new();
        let is_same_problem = |one: &Finding, next: &Finding| {
            (one.kind, one.severity, one.subject, &one.name) == (next.kind, next.severity, next.subject, &next.name)
        };
        for findings in scan.findings.chunk_by(is_same_problem) {
            let problem = Arc::new(findings[0].problem_id());
            let delay_ms = if problem.is_critical { CRITICAL_DELAY_MS } else { WARNING_DELAY_MS };
            let may_announce = !self.next_open_ms.contains_key(&problem);
            for finding in findings.iter().filter(|finding| !finding.is_planned) {
                let mut is_due = false;
                for worker in events::case_workers(finding) {
                    let case = (Arc::clone(&problem), worker);
                    let open = scan.inputs.state.open_problems().get(&case);
                    let is_open = open.is_some_and(|it| !has_recurred(finding, it));
                    for service in &finding.services {
                        let is_new = open.is_some_and(|it| !it.facts.services.contains(service));
                        is_due |= self.services.record(&case, service, now_ms) >= delay_ms && is_new;
                    }
                    let mut lasted_ms = self.cases.entry(case).or_insert(Timers::new(now_ms)).record_presence(now_ms);
                    if let Some(worker) =
                        worker.filter(|_| !is_open && is_outage(finding) && !is_implied(scan, finding))
                    {
                        let outage = self.outages.entry(worker).or_insert(Timers::new(now_ms));
                        lasted_ms = lasted_ms.max(outage.record_presence(now_ms));
                    }
                    is_due |= lasted_ms >= delay_ms && !is_open;
                }
                if is_due && may_announce && !is_implied(scan, finding) {
                    due.push(finding);
                }
            }
        }
        self.outages.retain(|_, timers| timers.presence == Presence::SeenAt(now_ms));
        due
    }

    fn open(&mut self, scan: &Scan, due: &[&Finding], now_ms: u64) -> Vec<ProblemCommand> {
        let mut commands = Vec::new();
        for findings in summary::merge(due) {
            let problem = Arc::new(findings[0].problem_id());
            self.next_open_ms.insert(Arc::clone(&problem), now_ms + GROUP_INTERVAL_MS);
            for findings in findings.chunks(MAX_CASES_PER_COMMAND) {
                commands.push(ProblemCommand::Open {
                    problem: Arc::clone(&problem),
                    headline: Arc::new(findings[0].headline.clone()),
                    cases: findings.iter().flat_map(|finding| events::cases(&scan.inputs.state, finding)).collect(),
                    event: events::opened(&scan.inputs.state, &problem, findings),
                });
            }
        }
        commands
    }

    /// Advances the timers of the absent cases, and closes those that are over.
    fn close(&mut self, scan: &Scan, now_ms: u64) -> Vec<ProblemCommand> {
        let open = scan.inputs.state.open_problems();
        for (case, _) in open.iter() {
            let presence = Presence::GoneSince(now_ms);
            let timers = self.cases.entry(case.clone()).or_insert(Timers { lasted_ms: 0, presence });
            if timers.presence != Presence::SeenAt(now_ms) && is_out_of_sight(scan, case) {
                timers.presence = presence;
            }
        }
        let mut over = BTreeMap::<_, Vec<_>>::new();
        self.cases.retain(|case, timers| {
            match timers.presence {
                Presence::SeenAt(seen_ms) if seen_ms < now_ms => timers.presence = Presence::GoneSince(now_ms),
                Presence::GoneSince(since_ms) if now_ms - since_ms >= RESOLVE_DELAY_MS => {
                    timers.lasted_ms = 0;
                    let Some(stored) = open.get(case) else { return false };
                    if !self.next_close_ms.contains_key(&case.0)
                        && let Some(ending) = Ending::of(scan, case, stored)
                    {
                        let group = (Arc::clone(&case.0), &stored.headline, ending);
                        over.entry(group).or_default().push((case.1, &stored.facts));
                    }
                }
                Presence::SeenAt(_) | Presence::GoneSince(_) => {}
            }
            true
        });
        let mut commands = Vec::new();
        for ((problem, headline, ending), mut cases) in over {
            self.next_close_ms.insert(Arc::clone(&problem), now_ms + GROUP_INTERVAL_MS);
            cases.sort_unstable_by_key(|(worker, _)| *worker);
            let is_listed_singly =
                matches!(**headline, Headline::Workers { .. }) && cases.len() <= MAX_SEPARATE_WORKERS;
            for cases in cases.chunks(if is_listed_singly { 1 } else { MAX_CASES_PER_COMMAND }) {
                commands.push(ProblemCommand::Close {
                    problem: Arc::clone(&problem),
                    cases: cases.iter().map(|(worker, _)| *worker).collect(),
                    event: problem.is_critical.then(|| events::resolved(&problem, headline, ending, cases)),
                });
            }
        }
        commands
    }
}

fn is_outage(finding: &Finding) -> bool {
    finding.is_critical() && (finding.kind == Kind::WorkerOffline || PROCESS_KINDS.contains(&finding.kind))
}

/// Whether a finding only repeats that its worker is offline, which is announced itself.
fn is_implied(scan: &Scan, finding: &Finding) -> bool {
    let mut others = finding.scope.affected_workers().iter().flat_map(|worker| scan.findings_on(*worker));
    finding.kind == Kind::TaskLost && others.any(|other| other.kind == Kind::WorkerOffline && other.is_critical())
}

/// Whether a past incident has happened again, well after the occurrence that was announced.
fn has_recurred(finding: &Finding, open: &OpenCase) -> bool {
    let times = finding.occurrence.as_ref().zip(open.facts.occurred_ms);
    times.is_some_and(|(latest, announced_ms)| latest.time_ms >= announced_ms.saturating_add(REPEAT_INTERVAL_MS))
}
