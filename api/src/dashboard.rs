//! Signing in to the dashboard: a link's one-time code is exchanged for a short-lived token.

use crate::tokens::Scope;

routes! {
    /// Creates a one-time link to the dashboard, with the caller's rights.
    CREATE_LINK: POST "/v1/dashboard/links", Read, ((), Json<NewLink>) -> Json<Link>, site();
    /// Exchanges a link's code for a short-lived token.
    ///
    /// Only the control node that made the link knows its code. The others answer `unavailable`.
    SIGN_IN: POST "/v1/dashboard/sessions", Public, ((), Json<SignIn>) -> Json<Session>;
}

requests! {
    /// A link to create.
    pub struct NewLink {
        /// Limits the session to the scope `read`.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub read_only: bool,
    }

    /// The code to exchange.
    pub struct SignIn {
        /// The `code` of a link.
        pub code: String,
    }
}

responses! {
    /// A link that works once.
    pub struct Link {
        /// The link, at the node's first `api.listen` address. Null if it has none.
        pub url: Option<String>,
        /// The code in its fragment.
        pub code: String,
        /// When the code expires, in Unix milliseconds.
        pub expires: u64,
    }

    /// A token for the API that ends with the token that made the link.
    pub struct Session {
        /// The secret.
        pub token: String,
        /// The name of the token that made the link, or `socket`. Audit records use it.
        pub who: String,
        /// What it allows.
        pub scope: Scope,
        /// The selector that limits it to some nodes.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// When it expires, in Unix milliseconds.
        pub expires: u64,
    }
}

impl Link {
    /// The link at an API address such as `https://control-1.example.com:8138`.
    pub fn at(&self, address: &str) -> String {
        format!("{address}/ui/#code={}", self.code)
    }
}
