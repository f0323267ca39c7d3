//! Dashboard sign-in: the one-time code in a link is exchanged for a short-lived token.

use crate::tokens::Scope;

routes! {
    /// Creates a one-time link to the dashboard, with the caller's permissions.
    CREATE_LINK: POST "/v1/dashboard/links", Read, ((), Json<NewLink>) -> Json<Link>, site();
    /// Exchanges a link's code for a short-lived token.
    ///
    /// Only the control node that created the link accepts its code. Other nodes respond with `unavailable`.
    SIGN_IN: POST "/v1/dashboard/sessions", Public, ((), Json<SignIn>) -> Json<Session>;
}

requests! {
    /// A request to create a sign-in link.
    pub struct NewLink {
        /// Whether to limit the session to the scope `read`.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub read_only: bool,
    }

    /// A request to exchange a one-time code for a token.
    pub struct SignIn {
        /// The `code` of a link.
        pub code: String,
    }
}

responses! {
    /// A single-use sign-in link.
    pub struct Link {
        /// The link, using the node's first `api.listen` address; `null` if the node has no such address.
        pub url: Option<String>,
        /// The one-time code in the URL's fragment.
        pub code: String,
        /// When the code expires, in Unix milliseconds.
        pub expires: u64,
    }

    /// A short-lived API token. It also becomes invalid when the token that created the link does.
    pub struct Session {
        /// The bearer token.
        pub token: String,
        /// The name of the token that created the link, or `socket`. It identifies the caller in audit records.
        pub who: String,
        /// The token's permission level.
        pub scope: Scope,
        /// The selector that restricts the token to matching nodes.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// When the token expires, in Unix milliseconds.
        pub expires: u64,
    }
}

impl Link {
    /// Returns the link's URL for an API address such as `https://control-1.example.com:8138`.
    pub fn at(&self, address: &str) -> String {
        format!("{address}/ui/#code={}", self.code)
    }
}
