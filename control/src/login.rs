//! Decides what the holder of an OpenID Connect ID token may do (docs/internals/decisions/0051).
//!
//! ```text
//! browser ─▶ code_flow ─▶ ID token ─▶ id_token ─▶ claims ─▶ rules ─▶ Grant
//!                 │          ▲           │
//!                 │       CI job         │
//!                 └─────▶ issuer ◀───────┘    the provider's endpoints and keys
//! ```
//!
//! It stores nothing about a login in progress, so any control node can finish one.

mod code_flow;
mod id_token;
mod issuer;
mod rules;
mod signature;

pub use issuer::IssuerError;
pub(crate) use rules::{Grant, account_name};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use futures_util::future::join_all;
use issuer::Issuer;
use longshore_api::login::LoginProvider;
use longshore_config::Login;
use longshore_transport::DialOptions;
use longshore_wire::{Code, Failure};
use rules::Rule;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long the list of providers waits to learn whether one is for people.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The claims of an ID token.
type Claims = serde_json::Map<String, serde_json::Value>;

/// The identity providers of a control node.
#[derive(Default)]
pub struct Providers(Vec<Provider>);

/// One `[[login]]` section.
pub(crate) struct Provider {
    config: Login,
    client_secret: Option<String>,
    rules: Vec<Rule>,
    issuer: Arc<Issuer>,
}

/// An invalid key of a `[[login]]` section.
#[derive(Debug, thiserror::Error)]
#[error("[[login]] '{provider}': {key}: {reason}")]
pub struct SectionError {
    provider: String,
    key: String,
    reason: String,
}

impl SectionError {
    fn new(section: &Login, key: &str, reason: impl Into<String>) -> Self {
        Self { provider: section.name.clone(), key: key.to_owned(), reason: reason.into() }
    }
}

impl Providers {
    /// Prepares the providers, without contacting them.
    ///
    /// # Errors
    /// Fails for an invalid issuer or selector, or a client secret that cannot be read.
    pub fn new(configs: &[Login], dial: &DialOptions) -> Result<Self, SectionError> {
        configs.iter().map(|config| Provider::new(config, dial)).collect::<Result<_, _>>().map(Self)
    }

    /// Fetches each provider's endpoints and keys. Returns how many keys it has, or why that failed.
    pub async fn check(&self) -> Vec<Result<usize, IssuerError>> {
        join_all(self.0.iter().map(async |provider| Ok(provider.issuer.fetch().await?.keys.len()))).await
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) async fn list(&self) -> Vec<LoginProvider> {
        join_all(self.0.iter().map(Provider::describe)).await
    }

    pub(crate) fn named(&self, name: &str) -> Result<&Provider, Failure> {
        let provider = self.0.iter().find(|provider| provider.config.name == name);
        provider.ok_or_else(|| refusal(format!("this control node has no [[login]] with the name '{name:.64}'")))
    }

    /// Finds the provider that an ID token claims to come from.
    pub(crate) fn for_id_token(&self, id_token: &str) -> Result<&Provider, Failure> {
        let (issuer, clients) = id_token::unverified_origin(id_token)?;
        let candidates = || self.0.iter().filter(|provider| provider.config.issuer == issuer);
        // With a wrong audience, the verification says which one is expected.
        let provider = clients.iter().find_map(|client| candidates().find(|it| it.config.audience == *client));
        let unknown = || refusal(format!("this control node has no [[login]] with the issuer '{issuer:.200}'"));
        provider.or_else(|| candidates().next()).ok_or_else(unknown)
    }
}

impl fmt::Debug for Providers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|provider| &provider.config.name)).finish()
    }
}

impl Provider {
    fn new(config: &Login, dial: &DialOptions) -> Result<Self, SectionError> {
        let client_secret = config.client_secret_file.as_ref().map(|path| match longshore_input::read_text(path) {
            Ok(text) if longshore_input::trim(&text).is_empty() => Err(format!("{} is empty", path.display())),
            Ok(text) => Ok(longshore_input::trim(&text).to_owned()),
            Err(error) => Err(format!("cannot read {}: {error}", path.display())),
        });
        Ok(Self {
            config: config.clone(),
            client_secret: client_secret
                .transpose()
                .map_err(|why| SectionError::new(config, "client_secret_file", why))?,
            rules: config.rules.iter().map(|rule| Rule::new(config, rule)).collect::<Result<_, _>>()?,
            issuer: Arc::new(
                Issuer::new(&config.issuer, dial).map_err(|why| SectionError::new(config, "issuer", why))?,
            ),
        })
    }

    /// A provider that cannot be reached stays on offer, so that a person who tries it learns why it fails.
    async fn describe(&self) -> LoginProvider {
        let Login { name, issuer, audience, mut interactive, .. } = self.config.clone();
        if interactive && self.issuer.cached(Duration::MAX).is_none() {
            let _ = timeout(LIST_TIMEOUT, self.issuer.documents(|_| true)).await;
        }
        interactive &= self.issuer.cached(Duration::MAX).is_none_or(|it| it.metadata.authorization_endpoint.is_some());
        LoginProvider { name, issuer, audience, interactive }
    }

    /// Verifies an ID token, and applies the first rule that matches it.
    pub(crate) async fn admit(&self, id_token: &str) -> Result<Grant, Failure> {
        rules::apply(&self.config.name, &self.rules, id_token::verify(self, id_token, None).await?, Claims::new())
    }
}

/// The error for a login that does not prove an identity.
fn refusal(reason: impl Into<String>) -> Failure {
    Failure::new(Code::Unauthenticated, reason.into())
}

/// Returns 256 random bits as text that needs no escaping in a URL.
pub(crate) fn random_text() -> String {
    BASE64_URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>())
}
