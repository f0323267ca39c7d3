//! Admission of workers that need an admin's approval: new ones whose token has `hold`, and those that return after a
//! restore or a removal.

use crate::ReadQuery;

routes! {
    /// Lists the workers that are waiting for admission.
    LIST: GET "/v1/admissions", Read, (ReadQuery, ()) -> Json<Vec<Admission>>;
    /// Admits waiting workers.
    ADMIT: POST "/v1/admissions", Admin, ((), Json<Admit>) -> Json<AdmitResult>;
    /// Replaces the key that encrypts the workers' admission tickets.
    REKEY: POST "/v1/admissions/key", Admin, ((), ()) -> Json<KeyReplaced>;
}

requests! {
    /// The workers to admit. Set either `nodes` or `all`.
    pub struct Admit {
        /// The names or ids of the workers to admit.
        #[serde(default)]
        pub nodes: Vec<String>,
        /// Whether to admit every waiting worker, except held, removed and replaced ones.
        #[serde(default)]
        pub all: bool,
        /// Labels to set on each admitted worker in addition to those that it had, such as `site=ulm, till`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub labels: Option<String>,
        /// For one held worker: its name, instead of the one with which it has joined.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub name: Option<String>,
        /// For one held worker: the name or id of a disconnected worker whose name, labels and pins it takes. The
        /// caller asserts that the old machine is off.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub replaces: Option<String>,
    }
}

responses! {
    /// A worker that is waiting for admission, or was admitted and has not connected yet.
    pub struct Admission {
        /// The worker's node id.
        pub id: String,
        /// The worker's name.
        pub name: String,
        /// The name of the credential that the worker uses.
        pub credential: String,
        /// Whether the worker is still waiting or already admitted.
        pub state: AdmissionState,
        /// Why the worker needs admission.
        pub reason: Option<AdmissionReason>,
        /// The address that the worker connected from.
        pub address: Option<String>,
        /// When the admission entered this state, in Unix milliseconds.
        pub since: u64,
        /// The labels that the cluster had set on the worker, which it gets back. Absent if they are unknown.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub labels: Option<String>,
    }

    /// The result of a request to admit workers.
    pub struct AdmitResult {
        /// The workers that may now connect.
        pub admitted: Vec<AdmitOutcome>,
        /// The workers that were not admitted.
        pub refused: Vec<AdmitOutcome>,
        /// Set if the worker that is replaced may have undelivered records in its outbox.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub outbox_warning: Option<String>,
    }

    /// The admission result for one worker.
    pub struct AdmitOutcome {
        /// The worker's node id.
        pub id: String,
        /// The worker's name.
        pub name: String,
        /// Why the worker was not admitted.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub reason: Option<String>,
        /// The labels that the cluster sets on the admitted worker. Absent if its former labels are unknown.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub labels: Option<String>,
    }

    /// Confirms that the key for admission tickets was replaced.
    pub struct KeyReplaced {
        /// Always true.
        pub replaced: bool,
    }
}

enums! {
    /// The state of an admission.
    pub enum AdmissionState {
        /// The worker is waiting for an admin's approval.
        Waiting,
        /// The worker will be accepted on its next connection attempt.
        Admitted,
    }

    /// Why a worker needs admission.
    pub enum AdmissionReason {
        /// An operator removed the worker from the cluster.
        Removed,
        /// The worker's secret is newer than the restored snapshot.
        UnknownSecret,
        /// Another machine has replaced the worker. It is admitted only by name or id, and then is on standby.
        Replaced,
        /// The worker has joined with a token that has `hold`. It is admitted only by name or id.
        Held,
    }
}
