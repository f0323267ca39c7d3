//! Node credentials. Callers generate secrets locally and send only verifiers, which no route returns.

use crate::ReadQuery;

routes! {
    /// Lists the credentials.
    LIST: GET "/v1/credentials", Read, (ReadQuery, ()) -> Json<Vec<Credential>>;
    /// Creates a credential.
    CREATE: POST "/v1/credentials", Admin, ((), Json<NewCredential>) -> Json<Credential>, status(201);
    /// Shows a credential and the nodes that use it.
    SHOW: GET "/v1/credentials/{credential}", Read, (ReadQuery, ()) -> Json<CredentialDetails>;
    /// Starts a rotation by adding a second valid secret.
    ROTATE: POST "/v1/credentials/{credential}/rotate", Admin, ((), Json<Rotate>) -> Json<RotationStarted>;
    /// Finishes a rotation by retiring the older secret.
    FINISH: POST "/v1/credentials/{credential}/finish", Admin, (FinishQuery, ()) -> Json<RotationFinished>;
    /// Revokes a credential and closes its sessions.
    REVOKE: POST "/v1/credentials/{credential}/revoke", Admin, ((), ()) -> Json<CredentialRevoked>;
}

requests! {
    /// A request to create a credential.
    pub struct NewCredential {
        /// The verifier of the credential's first secret.
        pub verifier: Verifier,
        /// Binds the credential to a registered node, by name or id, or to the first node that registers with this
        /// name.
        pub node: Option<String>,
    }

    /// A request to add a credential's next secret.
    pub struct Rotate {
        /// The verifier of the new secret, derived with the credential's salt and iteration count.
        pub verifier: Verifier,
    }

    /// Options for finishing a rotation.
    pub struct FinishQuery {
        /// Whether to retire the old secret even if nodes still use it.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub force: bool,
    }
}

responses! {
    /// A SCRAM-SHA-256 verifier (RFC 5802, RFC 7677).
    pub struct Verifier {
        /// The credential's name.
        pub credential: String,
        /// The role that the credential grants.
        pub role: CredentialRole,
        /// The salt of the key derivation.
        pub salt: Vec<u8>,
        /// The PBKDF2 iteration count.
        pub iterations: u32,
        /// SHA-256 of the client key.
        pub stored_key: Vec<u8>,
        /// The key with which the server authenticates itself to the client.
        pub server_key: Vec<u8>,
    }

    /// A node credential. Times are in Unix milliseconds.
    pub struct Credential {
        /// The credential's name.
        pub credential: String,
        /// The role that the credential grants.
        pub role: CredentialRole,
        /// The id of the node that the credential is bound to.
        pub node: Option<String>,
        /// The name of the node that the credential is bound to.
        pub node_name: Option<String>,
        /// The name of a node that has not registered yet, and to which the credential will be bound.
        pub awaits: Option<String>,
        /// When the credential was created.
        pub created: u64,
        /// When the credential was revoked.
        pub revoked: Option<u64>,
        /// The number of valid secrets.
        pub valid: usize,
        /// The number of open sessions.
        pub sessions: u64,
        /// When the credential was last used.
        pub last_used: Option<u64>,
        /// The credential's secrets, oldest first.
        pub secrets: Vec<CredentialSecret>,
    }

    /// Usage of one secret of a credential. Times are in Unix milliseconds.
    pub struct CredentialSecret {
        /// The secret's sequence number within the credential.
        pub secret: u32,
        /// When the secret was created.
        pub created: u64,
        /// When the secret was retired.
        pub retired: Option<u64>,
        /// The number of open sessions that authenticated with the secret.
        pub sessions: u64,
        /// The number of nodes that use the secret.
        pub nodes: usize,
        /// When the secret was last used.
        pub last_used: Option<u64>,
    }

    /// A credential with the parameters needed to rotate it. The salt and iteration count are public: they are sent in
    /// every handshake.
    pub struct CredentialDetails {
        /// The fields that also appear in the list of credentials.
        #[serde(flatten)]
        pub info: Credential,
        /// The salt of the key derivation.
        pub salt: Option<Vec<u8>>,
        /// The PBKDF2 iteration count.
        pub iterations: Option<u32>,
        /// The nodes that use each secret.
        pub in_use: Vec<SecretUsers>,
    }

    /// The nodes that use one secret.
    pub struct SecretUsers {
        /// The secret's sequence number within the credential.
        pub secret: u32,
        /// The names of the nodes.
        pub nodes: Vec<String>,
    }

    /// The result of starting a rotation.
    pub struct RotationStarted {
        /// The credential's name.
        pub credential: String,
        /// The sequence number of the new secret.
        pub secret_number: Option<u32>,
        /// The number of valid secrets.
        pub valid: usize,
    }

    /// The result of finishing a rotation.
    pub struct RotationFinished {
        /// The credential's name.
        pub credential: String,
        /// The sequence number of the retired secret.
        pub retired: u32,
        /// The number of valid secrets.
        pub valid: usize,
        /// The names of the nodes that were still using the retired secret.
        pub nodes_cut: Vec<String>,
        /// The number of sessions that were closed.
        pub sessions_cut: u64,
    }

    /// The result of revoking a credential.
    pub struct CredentialRevoked {
        /// The credential's name.
        pub credential: String,
        /// Always true.
        pub revoked: bool,
        /// The number of sessions that were closed.
        pub sessions_cut: u64,
    }
}

enums! {
    /// The role that a credential grants.
    pub enum CredentialRole {
        /// A control node.
        Control,
        /// A worker.
        Worker,
        /// A client that uses the session protocol directly.
        Client,
    }
}
