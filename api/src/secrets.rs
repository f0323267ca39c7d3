//! Secrets of apps. They are write-only: no route returns a value.

use crate::Consistency;

routes! {
    /// Lists the secrets, without their values.
    LIST: GET "/v1/secrets", Read, (SecretsQuery, ()) -> Json<Vec<Secret>>, paged();
    /// Stores a value, which is UTF-8 text of at most 64 KiB, and rolls it out to the tasks that declare the secret.
    PUT: PUT "/v1/secrets/{app}/{secret}", Operate, (SecretScope, Raw) -> Json<SecretStored>;
    /// Removes a value. Refused while a task has no other value to fall back on.
    REMOVE: DELETE "/v1/secrets/{app}/{secret}", Operate, (SecretScope, ()) -> Json<SecretRemoved>;
    /// Returns the key that seals secrets and webhooks, for a backup.
    SAVE_KEY: GET "/v1/secrets/key", Admin, ((), ()) -> Raw, media("text/plain");
    /// Gives a saved key back to a restored cluster.
    LOAD_KEY: PUT "/v1/secrets/key", Admin, ((), Raw) -> Json<SecretKeyLoaded>;
}

requests! {
    /// Which secrets to list.
    pub struct SecretsQuery {
        /// Only those of this app.
        pub app: Option<String>,
        /// The size of a page.
        pub limit: Option<u32>,
        /// `X-Longshore-Next` of the previous page.
        pub after: Option<String>,
        /// How fresh the answer must be.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// The workers that a value is for.
    pub struct SecretScope {
        /// Only workers on which the cluster has set matching labels. By default the whole app.
        #[serde(rename = "where")]
        pub selector: Option<String>,
    }
}

responses! {
    /// One value of a secret.
    pub struct Secret {
        /// The app.
        pub app: String,
        /// The name that flows declare.
        pub name: String,
        /// The workers that it is for; none for the whole app.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// Rises with each new value.
        pub version: u64,
        /// When it was put, in Unix milliseconds.
        pub updated: u64,
        /// Whether this control node lacks its key, as after a restore. Load the key, or put the value again.
        pub key_missing: bool,
    }

    /// A stored value.
    pub struct SecretStored {
        /// What the list shows.
        #[serde(flatten)]
        pub secret: Secret,
        /// False if it had this value already.
        pub changed: bool,
        /// How many workers its selector matches; none for the whole app.
        pub workers: Option<u64>,
        /// The instances that declare it and are being rolled out.
        pub rollouts: Vec<String>,
        /// Whether it is the first secret under the cluster's key, which should be backed up now.
        pub new_key: bool,
    }

    /// A removed value.
    pub struct SecretRemoved {
        /// The app.
        pub app: String,
        /// The secret.
        pub name: String,
        /// The workers that it was for.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// Always true.
        pub removed: bool,
    }

    /// A key that a majority of the control nodes has stored.
    pub struct SecretKeyLoaded {
        /// Always true.
        pub loaded: bool,
        /// How many values still lack their key.
        pub key_missing: u64,
    }
}
