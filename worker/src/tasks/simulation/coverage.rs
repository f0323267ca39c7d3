//! Lists the invariants, and counts the seeds that put each to the test. One that is seldom reached proves little.

use super::exclusions::Exclusion;
use super::situations::Situation;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// Declares the invariants. At least one seed in the given number must get into the situation that each is about.
macro_rules! invariants {
    ($($name:ident: $max_seeds:literal,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum Invariant {
            $($name,)*
        }

        const MAX_SEEDS_PER_TEST: &[(Invariant, u64)] = &[$((Invariant::$name, $max_seeds),)*];
    };
}

invariants! {
    OnlyPreparedTaskReplacesWorkingOne: 2,
    OlderVersionStartsOnlyOnRequest: 10,
    SecretsMoveForward: 5,
    ErasedValueIsNotSent: 5,
    KeptDataIsNeverScratch: 5,
    ExclusiveTaskRunsOnce: 10,
    ConnectedSiteKeepsItsLease: 50,
    CrashingMachineIsRolledBack: 250,
    CanaryTakesEffect: 20,
    FailedCanaryIsNotPromoted: 1000,
    BadVersionStaysWithinOneWave: 40,
    BadValueStaysWithinOneWave: 20,
    WaveLeavesEachSiteATask: 10,
    RolloutSparesLastWorkingTask: 10,
    RebootSparesLastWorkingTask: 40,
    SiteHasOneRebootAtATime: 20,
    RebootWaitsForChange: 10,
    RebootSparesScheduledRun: 50,
    DataWaitsForItsMachine: 250,
    NoTaskStartsWithoutItsData: 100,
    FrozenTaskKeepsItsSpecification: 20,
    FrozenTaskKeepsItsRights: 100,
    FlagsCoverOnlyTheirPlan: 5000,
    StartKeepsFreeze: 250,
    StartSpreadsNoTriedVersion: 100,
    PastCrashHaltsNoCatchUp: 250,
    AdoptionKeepsItsWindow: 100,
    AdoptionKeepsItsBatch: 20,
    AdoptionSparesItsSite: 50,
    AdoptionIsRepeatedOnlyOnRequest: 200,
    LostAdoptionIsNoSuccess: 1000,
    AdoptedTaskKeepsRunning: 20,
    RestoreStopsNoWorkingTask: 50,
    RestoreTakesNoValueBack: 10,
    DownSiteIsAnnounced: 10,
    ServingSiteIsResolved: 10,
    FailedJobIsNotResolved: 60,
    VersionIsOneSetOfImages: 2,
    WorkerAndClusterAgree: 2,
    EveryOperationEnds: 1,
    RunningVersionIsReported: 2,
    DeadTaskIsNotShownAsFine: 20,
    MissedVersionIsExplained: 20,
    OutdatedSecretIsExplained: 50,
    ErasedValuesAreGone: 10,
    ExclusiveProcessMayWrite: 10,
    SiteKeepsItsService: 10,
    NewestWorkingVersionRuns: 2,
}

/// What one run has reached.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    invariants: RefCell<BTreeSet<Invariant>>,
    exclusions: RefCell<BTreeSet<Exclusion>>,
    situations: RefCell<BTreeSet<Situation>>,
}

impl Coverage {
    pub(super) fn reach(&self, invariant: Invariant) {
        self.invariants.borrow_mut().insert(invariant);
    }

    pub(super) fn reach_if(&self, condition: bool, invariant: Invariant) {
        if condition {
            self.reach(invariant);
        }
    }

    pub(super) fn meet_if(&self, condition: bool, situation: Situation) {
        if condition {
            self.situations.borrow_mut().insert(situation);
        }
    }

    pub(super) fn has_met(&self, situation: Situation) -> bool {
        self.situations.borrow().contains(&situation)
    }

    /// Returns `applies`, and counts the exclusion if that is true.
    pub(super) fn excludes(&self, exclusion: Exclusion, applies: bool) -> bool {
        if applies {
            self.exclusions.borrow_mut().insert(exclusion);
        }
        applies
    }
}

/// The number of seeds that have reached each invariant and each exclusion.
#[derive(Debug, Default)]
pub(super) struct Totals {
    seeds: u64,
    invariants: BTreeMap<Invariant, u64>,
    exclusions: BTreeMap<Exclusion, u64>,
    first_seeds: BTreeMap<Situation, u64>,
}

impl Totals {
    pub(super) fn add(&mut self, seed: u64, run: &Coverage) {
        self.seeds += 1;
        for situation in run.situations.take() {
            self.first_seeds.entry(situation).and_modify(|first| *first = seed.min(*first)).or_insert(seed);
        }
        for invariant in run.invariants.take() {
            *self.invariants.entry(invariant).or_default() += 1;
        }
        for exclusion in run.exclusions.take() {
            *self.exclusions.entry(exclusion).or_default() += 1;
        }
    }

    /// Prints the counts. Panics if an invariant was tested too seldom.
    pub(super) fn check(&self) {
        println!("seeds that have tested each invariant: {:#?}", self.invariants);
        println!("seeds in which each exclusion has applied: {:#?}", self.exclusions);
        println!("the first seed that has reached each rare situation: {:#?}", self.first_seeds);
        for (invariant, max_seeds) in MAX_SEEDS_PER_TEST {
            let count = self.invariants.get(invariant).copied().unwrap_or(0);
            assert!(count >= self.seeds / max_seeds, "only {count} of {} seeds test {invariant:?}", self.seeds);
        }
    }
}
