//! App secrets. They are write-only: no route returns a value.

use crate::Consistency;
use crate::instances::InstancePlan;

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
    /// Replaces the encryption key, and encrypts the stored secrets and webhooks with the new one. No task restarts.
    ROTATE_KEY: POST "/v1/secrets/key", Admin, (RotateKeyQuery, ()) -> Json<SecretKeyRotated>;
}

requests! {
    /// Options for rotating the encryption key.
    pub struct RotateKeyQuery {
        /// Whether to keep the current key, and only encrypt the values that are still under an earlier one.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub resume: bool,
    }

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

    /// The workers that a secret value applies to, and options for changing it.
    pub struct SecretScope {
        /// Only workers whose cluster-assigned labels match this selector. By default the value applies to the whole
        /// app.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// Whether to erase all earlier values, and continue the rollouts despite failures. Only for storing a value.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub revoke: bool,
        /// Whether to only return the `plan`, without changing anything.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub dry_run: bool,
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
        /// The number of tasks that should have this value and have an older one. Releases before 0.5 omit this.
        pub outdated_tasks: Option<usize>,
        /// The instances from which a rollback withdrew this value.
        #[serde(default)]
        pub withdrawn_from: Vec<String>,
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
        /// Whether this is the first secret encrypted with the cluster's key.
        pub new_key: bool,
        /// The names of the disconnected workers that keep an older value until they reconnect.
        #[serde(default)]
        pub unreached: Vec<String>,
        /// What the value changes in each instance that declares the secret.
        #[serde(default)]
        pub plan: Vec<InstancePlan>,
        /// True for a dry run, in which nothing was stored.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub dry_run: bool,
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
        /// True, except in a dry run.
        pub removed: bool,
        /// The instances that are being rolled out to another value.
        #[serde(default)]
        pub rollouts: Vec<String>,
        /// The names of the disconnected workers that keep the value until they reconnect.
        #[serde(default)]
        pub unreached: Vec<String>,
        /// What the removal changes in each instance that declares the secret.
        #[serde(default)]
        pub plan: Vec<InstancePlan>,
        /// True for a dry run, in which nothing was removed.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub dry_run: bool,
    }

    /// The progress of a key rotation. A value is one version of a secret, or one webhook.
    pub struct SecretKeyRotated {
        /// The id of the current key. It is a hash, and not confidential.
        pub key_id: String,
        /// The number of values that were encrypted with the current key.
        pub reencrypted: usize,
        /// The number of values that this request had no time for. Repeat it with `resume` until this is 0.
        pub remaining: usize,
        /// The secrets with a version that stays under an earlier key, because no reachable control node can decrypt
        /// it. The list is complete once `remaining` is 0.
        pub unreadable_secrets: Vec<String>,
        /// The webhooks that stay under an earlier key for the same reason.
        pub unreadable_webhooks: Vec<String>,
    }

    /// Confirms that a majority of the control nodes has stored the encryption key.
    pub struct SecretKeyLoaded {
        /// Always true.
        pub loaded: bool,
        /// The number of values whose encryption key is still missing.
        pub key_missing: u64,
    }
}
