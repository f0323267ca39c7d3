//! Tokens for the API and for joining machines.

use crate::ReadQuery;

routes! {
    /// Lists the tokens.
    LIST: GET "/v1/tokens", Admin, (ReadQuery, ()) -> Json<Vec<Token>>;
    /// Creates a token. Only this response contains it.
    CREATE: POST "/v1/tokens", Admin, ((), Json<NewToken>) -> Json<TokenCreated>, status(201);
    /// Revokes a token by its name.
    REVOKE: DELETE "/v1/tokens/{token}", Admin, ((), ()) -> Json<TokenRevoked>;
}

requests! {
    /// A token to create.
    pub struct NewToken {
        /// Its name, which identifies the caller in audit records.
        pub name: String,
        /// What it allows.
        pub scope: Scope,
        /// Its lifetime; unlimited by default.
        pub expires_in_ms: Option<u64>,
        /// How many machines may join with a join token; 1 by default.
        pub uses: Option<u32>,
        /// For a join token: the labels that the cluster sets on each worker that joins, such as `site=a, gpu`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub labels: Option<String>,
        /// Limits it to the nodes that match this selector by the labels that the cluster has set.
        #[serde(default, rename = "where", skip_serializing_if = "Option::is_none")]
        pub selector: Option<String>,
    }
}

responses! {
    /// A token, without its secret. Times are Unix milliseconds.
    pub struct Token {
        /// Its name.
        pub name: String,
        /// What it allows.
        pub scope: Scope,
        /// When it was created.
        pub created: u64,
        /// When it expires.
        pub expires: Option<u64>,
        /// Whether that time has passed.
        pub expired: bool,
        /// How many machines may join with it.
        pub uses: Option<u32>,
        /// How many have joined.
        pub used: Option<u32>,
        /// The labels that the cluster sets on them.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub labels: Option<String>,
        /// The selector of the nodes that it is limited to.
        #[serde(default, rename = "where", skip_serializing_if = "Option::is_none")]
        pub selector: Option<String>,
    }

    /// A new token.
    pub struct TokenCreated {
        /// What the list shows.
        #[serde(flatten)]
        pub info: Token,
        /// The secret.
        pub token: String,
        /// For a join token: where machines find the cluster.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub uris: Option<Vec<String>>,
    }

    /// A revoked token.
    pub struct TokenRevoked {
        /// Its name.
        pub name: String,
        /// Always true.
        pub revoked: bool,
    }
}

enums! {
    /// What a token allows.
    pub enum Scope {
        /// Making a machine a worker. Nothing in the API.
        Join,
        /// Reading everything but secrets.
        Read,
        /// Also changing keys, apps and flows.
        Operate,
        /// Everything.
        Admin,
        /// Reading `/metrics`, and nothing else.
        Metrics,
    }
}
