//! Workers that wait to be let in again, after a restore or a removal.

use crate::ReadQuery;

routes! {
    /// Lists the workers that wait for admission.
    LIST: GET "/v1/admissions", Read, (ReadQuery, ()) -> Json<Vec<Admission>>;
    /// Admits waiting workers.
    ADMIT: POST "/v1/admissions", Admin, ((), Json<Admit>) -> Json<AdmitResult>;
    /// Replaces the key that seals the workers' tickets.
    REKEY: POST "/v1/admissions/key", Admin, ((), ()) -> Json<KeyReplaced>;
}

requests! {
    /// The workers to admit: either `nodes` or `all`.
    pub struct Admit {
        /// Names or ids.
        #[serde(default)]
        pub nodes: Vec<String>,
        /// Every waiting worker.
        #[serde(default)]
        pub all: bool,
    }
}

responses! {
    /// A worker that waits, or is admitted and has not connected yet.
    pub struct Admission {
        /// Its id.
        pub id: String,
        /// Its name.
        pub name: String,
        /// Its credential.
        pub credential: String,
        /// Its state.
        pub state: AdmissionState,
        /// Why it waits.
        pub reason: Option<AdmissionReason>,
        /// Where it connected from.
        pub address: Option<String>,
        /// When it got this state, in Unix milliseconds.
        pub since: u64,
    }

    /// The result of an admission.
    pub struct AdmitResult {
        /// The workers that may connect now.
        pub admitted: Vec<AdmitOutcome>,
        /// The others.
        pub refused: Vec<AdmitOutcome>,
    }

    /// The result for one worker.
    pub struct AdmitOutcome {
        /// Its id.
        pub id: String,
        /// Its name.
        pub name: String,
        /// Why it was refused.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub reason: Option<String>,
    }

    /// The ticket key was replaced.
    pub struct KeyReplaced {
        /// Always true.
        pub replaced: bool,
    }
}

enums! {
    /// The state of an admission.
    pub enum AdmissionState {
        /// An admin must decide.
        Waiting,
        /// The worker gets in at its next attempt.
        Admitted,
    }

    /// Why a worker waits.
    pub enum AdmissionReason {
        /// An operator removed it.
        Removed,
        /// Its secret is newer than the restored snapshot.
        UnknownSecret,
    }
}
