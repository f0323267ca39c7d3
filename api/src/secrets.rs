//! App secrets. They are write-only: no route returns a value.

use crate::Consistency;

routes! {
    /// Lists the secrets, without their values.
    LIST: GET "/v1/secrets", Read, (SecretsQuery, ()) -> Json<Vec<Secret>>, paged();
    /// Stores a value (UTF-8 text, at most 64 KiB) and rolls it out to the tasks that declare the secret.
    PUT: PUT "/v1/secrets/{app}/{secret}", Operate, (SecretScope, Raw) -> Json<SecretStored>;
    /// Removes a value. Fails if a task needs it and has no other value to fall back on.
    REMOVE: DELETE "/v1/secrets/{app}/{secret}", Operate, (SecretScope, ()) -> Json<SecretRemoved>;
    /// Returns the key that encrypts secrets and webhooks, for backup.
    SAVE_KEY: GET "/v1/secrets/key", Admin, ((), ()) -> Raw, media("text/plain");
    /// Loads a saved encryption key into a restored cluster.
    LOAD_KEY: PUT "/v1/secrets/key", Admin, ((), Raw) -> Json<SecretKeyLoaded>;
}

requests! {
    /// Selects the secrets to list.
    pub struct SecretsQuery {
        /// Only the secrets of this app.
        pub app: Option<String>,
        /// The maximum number of items in the response.
        pub limit: Option<u32>,
        /// The pagination cursor: the `X-Longshore-Next` header of the previous page.
        pub after: Option<String>,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// The workers that a secret value applies to.
    pub struct SecretScope {
        /// Only workers whose cluster-assigned labels match this selector. By default the value applies to the whole
        /// app.
        #[serde(rename = "where")]
        pub selector: Option<String>,
    }
}

responses! {
    /// One value of a secret.
    pub struct Secret {
        /// The name of the app that the secret belongs to.
        pub app: String,
        /// The secret's name, as declared by flows.
        pub name: String,
        /// Selects the workers that the value applies to; `null` for the whole app.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// A number that increases with each new value.
        pub version: u64,
        /// When the value was stored, in Unix milliseconds.
        pub updated: u64,
        /// Whether this control node lacks the value's encryption key, for example after a restore. Load the key, or
        /// store the value again.
        pub key_missing: bool,
    }

    /// The result of storing a secret value.
    pub struct SecretStored {
        /// The fields that also appear in the list of secrets.
        #[serde(flatten)]
        pub secret: Secret,
        /// False if the secret already had this value.
        pub changed: bool,
        /// The number of workers that the selector matches; `null` if the value applies to the whole app.
        pub workers: Option<u64>,
        /// The instances that declare the secret and are being rolled out.
        pub rollouts: Vec<String>,
        /// Whether this is the first secret encrypted with the cluster's key. If so, back up the key now.
        pub new_key: bool,
    }

    /// The result of removing a secret value.
    pub struct SecretRemoved {
        /// The name of the app that the secret belongs to.
        pub app: String,
        /// The secret's name.
        pub name: String,
        /// The selector of the workers that the value applied to.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// Always true.
        pub removed: bool,
    }

    /// Confirms that a majority of the control nodes has stored the encryption key.
    pub struct SecretKeyLoaded {
        /// Always true.
        pub loaded: bool,
        /// The number of values whose encryption key is still missing.
        pub key_missing: u64,
    }
}
