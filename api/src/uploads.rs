//! Uploads of an archive as its difference from the app's newest version. `docs/internals/decisions/0038-differences.md`
//! describes the steps.

use crate::apps::{DeployQuery, Deployed};
use serde_json::Value;
use std::collections::BTreeMap;

routes! {
    /// Lists the images in the app's newest version, which a difference can refer to.
    IMAGES: GET "/v1/apps/{app}/images", Operate, ((), ()) -> Json<Vec<StoredImage>>;
    /// Says which images the app's next version keeps: those of the newest version that an instance runs or changes to.
    BASE_IMAGES: GET "/v1/apps/{app}/images/base", Read, ((), ()) -> Json<BaseImages>;
    /// Describes the app's newest version for the encoder of a difference.
    /// The response is the version's SHA-256 in 32 bytes, followed by its signature. It is empty for a new app.
    SIGNATURE: POST "/v1/apps/{app}/signature", Operate, ((), Json<SignatureRequest>) -> Raw;
    /// Shows how much of a difference this control node has received. `id` is the SHA-256 of the difference.
    SHOW: GET "/v1/apps/{app}/uploads/{id}", Operate, ((), ()) -> Json<Received>;
    /// Receives the rest of a difference, and deploys the archive that it gives.
    SEND: PUT "/v1/apps/{app}/uploads/{id}", Operate, (SendQuery, Upload) -> Json<Deployed>;
}

requests! {
    /// What the new archive has.
    pub struct SignatureRequest {
        /// The SHA-256 of each of its large files and image layers. The signature has no chunks of those.
        pub parts: Vec<String>,
    }

    /// Says how to continue and apply a difference.
    pub struct SendQuery {
        /// The SHA-256 of the version that the difference refers to, if any.
        pub base: Option<String>,
        /// Where in the difference the body starts. It may not exceed the bytes that were received.
        #[serde(default)]
        pub offset: u64,
        /// Only computes the archive's SHA-256 and size, and keeps the difference. The response has the version 0.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub dry_run: bool,
        /// As for `PUT /v1/apps`.
        pub commit: Option<String>,
        /// As for `PUT /v1/apps`.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub dirty: bool,
        /// As for `PUT /v1/apps`.
        pub note: Option<String>,
        /// As for `PUT /v1/apps`.
        pub mounts: Option<String>,
        /// As for `PUT /v1/apps`.
        pub origins: Option<String>,
    }
}

responses! {
    /// A container image in an archive.
    pub struct StoredImage {
        /// The SHA-256 of its file.
        pub sha256: String,
        /// The size of its file in bytes.
        pub size: u64,
        /// Its OCI configuration.
        pub config: Value,
        /// The `NAME@DIGEST` with which it was pulled.
        pub references: Vec<String>,
    }

    /// The images of the version that an app's next one follows.
    pub struct BaseImages {
        /// The `NAME@DIGEST` of each tag that packing or a worker has resolved.
        pub references: Vec<String>,
        /// The number of the latest `apply --pull`, by flow and service.
        pub pulls: BTreeMap<String, BTreeMap<String, u32>>,
        /// The number for a new `apply --pull`.
        pub next_pull: u32,
    }

    /// The state of an upload.
    pub struct Received {
        /// The bytes that need not be sent again.
        pub bytes: u64,
    }
}

impl From<DeployQuery> for SendQuery {
    fn from(DeployQuery { commit, dirty, note, mounts, origins }: DeployQuery) -> Self {
        Self { commit, dirty, note, mounts, origins, ..Self::default() }
    }
}
