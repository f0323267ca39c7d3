//! The credentials of nodes. Callers generate secrets and send only verifiers, which no route returns.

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
    /// A credential to create.
    pub struct NewCredential {
        /// The verifier of its first secret.
        pub verifier: Verifier,
        /// Binds it to a registered node, by name or id, or to the first that registers with this name.
        pub node: Option<String>,
    }

    /// A credential's next secret.
    pub struct Rotate {
        /// Derived with the credential's salt and iterations.
        pub verifier: Verifier,
    }

    /// How to finish a rotation.
    pub struct FinishQuery {
        /// Retires the secret even if nodes still use it.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub force: bool,
    }
}

responses! {
    /// A SCRAM-SHA-256 verifier (RFC 5802, RFC 7677).
    pub struct Verifier {
        /// The credential's name.
        pub credential: String,
        /// The role that it grants.
        pub role: CredentialRole,
        /// The salt of the key derivation.
        pub salt: Vec<u8>,
        /// PBKDF2 rounds.
        pub iterations: u32,
        /// SHA-256 of the client key.
        pub stored_key: Vec<u8>,
        /// The key with which the server proves itself.
        pub server_key: Vec<u8>,
    }

    /// A credential. Times are Unix milliseconds.
    pub struct Credential {
        /// Its name.
        pub credential: String,
        /// The role that it grants.
        pub role: CredentialRole,
        /// The id of the node that it is bound to.
        pub node: Option<String>,
        /// That node's name.
        pub node_name: Option<String>,
        /// The name of the node that it will be bound to.
        pub awaits: Option<String>,
        /// When it was created.
        pub created: u64,
        /// When it was revoked.
        pub revoked: Option<u64>,
        /// The number of valid secrets.
        pub valid: usize,
        /// The number of open sessions.
        pub sessions: u64,
        /// When it was last used.
        pub last_used: Option<u64>,
        /// Its secrets, oldest first.
        pub secrets: Vec<CredentialSecret>,
    }

    /// The usage of one secret. Times are Unix milliseconds.
    pub struct CredentialSecret {
        /// Its number.
        pub secret: u32,
        /// When it was created.
        pub created: u64,
        /// When it was retired.
        pub retired: Option<u64>,
        /// The number of open sessions.
        pub sessions: u64,
        /// The number of nodes that use it.
        pub nodes: usize,
        /// When it was last used.
        pub last_used: Option<u64>,
    }

    /// A credential, with what a rotation needs. Salt and iterations are public: every handshake shows them.
    pub struct CredentialDetails {
        /// What the list shows.
        #[serde(flatten)]
        pub info: Credential,
        /// The salt of the key derivation.
        pub salt: Option<Vec<u8>>,
        /// PBKDF2 rounds.
        pub iterations: Option<u32>,
        /// Who uses each secret.
        pub in_use: Vec<SecretUsers>,
    }

    /// The nodes that use one secret.
    pub struct SecretUsers {
        /// The secret's number.
        pub secret: u32,
        /// Their names.
        pub nodes: Vec<String>,
    }

    /// A started rotation.
    pub struct RotationStarted {
        /// The credential's name.
        pub credential: String,
        /// The number of the new secret.
        pub secret_number: Option<u32>,
        /// The number of valid secrets.
        pub valid: usize,
    }

    /// A finished rotation.
    pub struct RotationFinished {
        /// The credential's name.
        pub credential: String,
        /// The number of the retired secret.
        pub retired: u32,
        /// The number of valid secrets.
        pub valid: usize,
        /// The nodes that still used the retired one.
        pub nodes_cut: Vec<String>,
        /// The number of closed sessions.
        pub sessions_cut: u64,
    }

    /// A revoked credential.
    pub struct CredentialRevoked {
        /// Its name.
        pub credential: String,
        /// Always true.
        pub revoked: bool,
        /// The number of closed sessions.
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
        /// A program that speaks the session protocol.
        Client,
    }
}
