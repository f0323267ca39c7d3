//! The authorization code flow with PKCE (RFC 7636). The client keeps the code verifier, and the challenge and the
//! nonce are derived from it.

use super::issuer::{Documents, IssuerError, Metadata};
use super::{Claims, Grant, Provider, id_token, random_text, refusal, rules};
use axum::http::{Request, header};
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};
use longshore_api::login::{LoginAuthorization, LoginStarted};
use longshore_http::client::{Url, describe_status};
use longshore_wire::{Code, Failure};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use std::sync::Arc;

impl Provider {
    /// Builds the address at which a person signs in.
    pub(crate) async fn start(&self, redirect_uri: &str) -> Result<LoginStarted, Failure> {
        Url::parse(redirect_uri).map_err(|reason| Failure::new(Code::Invalid, format!("redirect_uri: {reason}")))?;
        let documents = self.interactive_documents().await?;
        let endpoint = documents.metadata.authorization_endpoint.as_deref().unwrap_or_default();
        // A browser opens it, so it must not be `javascript:` or `file:`.
        let insecure = |reason| self.issuer.unavailable(format!("authorization_endpoint: {reason}"));
        self.issuer.secure_url(endpoint).map_err(insecure)?;
        let (state, code_verifier) = (random_text(), random_text());
        let query = encode_form(&[
            ("response_type", "code"),
            ("client_id", &self.config.audience),
            ("redirect_uri", redirect_uri),
            ("scope", &self.scopes(&documents.metadata)),
            ("state", &state),
            ("nonce", &nonce(&code_verifier)),
            ("code_challenge", &hash(&code_verifier)),
            ("code_challenge_method", "S256"),
        ]);
        let separator = if endpoint.contains('?') { '&' } else { '?' };
        Ok(LoginStarted { url: format!("{endpoint}{separator}{query}"), state, code_verifier })
    }

    /// Redeems an authorization code, and admits its ID token.
    pub(crate) async fn finish(&self, authorization: &LoginAuthorization) -> Result<Grant, Failure> {
        let documents = self.interactive_documents().await?;
        // Keeps the code of one provider from being sent to another (RFC 9207).
        let must_name_itself = documents.metadata.authorization_response_iss_parameter_supported == Some(true);
        if authorization.iss.as_ref().map_or(must_name_itself, |issuer| *issuer != self.issuer.id) {
            return Err(refusal(format!("the browser has not returned from {}", self.issuer.id)));
        }
        let (id_token, access_token) = self.redeem(&documents.metadata, authorization).await?;
        let claims = id_token::verify(self, &id_token, Some(&nonce(&authorization.code_verifier))).await?;
        // In this flow, the standard lets a provider keep all but the subject out of the ID token.
        let may_be_unverified = rules::is_email_verified(&claims).is_none()
            && self.rules.iter().any(|rule| rule.required("email").is_some());
        let mut user_info = Ok(Claims::new());
        if (may_be_unverified
            || !claims.contains_key("email")
            || !rules::missing_claims(&self.rules, &claims).is_empty())
            && let Some((endpoint, access_token)) = documents.metadata.userinfo_endpoint.as_ref().zip(access_token)
        {
            user_info = self.user_info(endpoint, &access_token, &claims).await;
        }
        if let Err(error) = &user_info {
            tracing::warn!(issuer = self.issuer.id, error = error.to_string(), "using only the claims of the ID token");
        }
        let grant = rules::apply(&self.config.name, &self.rules, claims, user_info.clone().unwrap_or_default())?;
        match user_info {
            Err(error) if may_be_unverified && grant.rule.required("email").is_some() => {
                Err(self.issuer.unavailable(format!("cannot ask UserInfo about the address: {error}")))
            }
            _ => Ok(grant),
        }
    }

    /// Fetches the further claims of the person that `verified` describes.
    async fn user_info(&self, endpoint: &str, access_token: &str, verified: &Claims) -> Result<Claims, IssuerError> {
        let request = Request::builder().header(header::AUTHORIZATION, format!("Bearer {access_token}"));
        match self.issuer.get(endpoint, request).await? {
            Value::Object(claims) if claims.get("sub") == verified.get("sub") => Ok(claims),
            _ => Err(IssuerError::OtherSubject),
        }
    }

    async fn interactive_documents(&self) -> Result<Arc<Documents>, Failure> {
        let documents = self.issuer.documents(|_| true).await?;
        if self.config.interactive && documents.metadata.authorization_endpoint.is_some() {
            return Ok(documents);
        }
        let reason = format!("the provider '{}' is for jobs, and takes only ID tokens", self.config.name);
        Err(Failure::new(Code::Invalid, reason))
    }

    /// Some providers send groups only if they are asked for, and others reject that scope.
    fn scopes(&self, metadata: &Metadata) -> String {
        let is_offered = |scope: &&str| match &metadata.scopes_supported {
            Some(offered) => offered.iter().any(|it| it == scope),
            None => *scope != "groups",
        };
        let scopes = match self.config.scopes.as_slice() {
            [] => Vec::from_iter(["profile", "email", "groups"].into_iter().filter(is_offered)),
            configured => configured.iter().map(String::as_str).filter(|scope| *scope != "openid").collect(),
        };
        [vec!["openid"], scopes].concat().join(" ")
    }

    /// Returns the ID token and the access token.
    async fn redeem(
        &self,
        metadata: &Metadata,
        authorization: &LoginAuthorization,
    ) -> Result<(String, Option<String>), Failure> {
        let endpoint = metadata.token_endpoint.as_ref().ok_or_else(|| self.issuer.unavailable("no token_endpoint"))?;
        let client_id = self.config.audience.as_str();
        let mut request = Request::builder().header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        let mut form = vec![
            ("grant_type", "authorization_code"),
            ("code", &authorization.code),
            ("code_verifier", &authorization.code_verifier),
            ("redirect_uri", &authorization.redirect_uri),
        ];
        let methods = metadata.token_endpoint_auth_methods_supported.as_ref();
        match &self.client_secret {
            Some(secret) if methods.is_none_or(|methods| methods.iter().any(|it| it == "client_secret_basic")) => {
                // Both parts are form-encoded first (RFC 6749, section 2.3.1), so the only `=` is between them.
                // Some providers do not decode them, so `~` stays as it is.
                let login = encode_form(&[(client_id, secret)]).replace('=', ":").replace("%7E", "~");
                request = request.header(header::AUTHORIZATION, format!("Basic {}", BASE64_STANDARD.encode(login)));
            }
            Some(secret) => form.extend([("client_id", client_id), ("client_secret", secret)]),
            None => form.push(("client_id", client_id)),
        }
        let (status, body) = self.issuer.post(endpoint, request, encode_form(&form)).await?;
        let response: Value = serde_json::from_slice(&body).unwrap_or_default();
        match (response["id_token"].as_str(), response["error"].as_str()) {
            (Some(id_token), _) if status.is_success() => {
                Ok((id_token.to_owned(), response["access_token"].as_str().map(str::to_owned)))
            }
            (_, Some(error)) if !status.is_server_error() => {
                let description = response["error_description"].as_str().unwrap_or("no description");
                Err(refusal(format!("the identity provider refused the login: {error:.64} ({description:.300})")))
            }
            _ => Err(self.issuer.unavailable(format!("it sent no ID token: {}", describe_status(status)))),
        }
    }
}

fn nonce(code_verifier: &str) -> String {
    hash(&format!("longshore nonce\0{code_verifier}"))
}

fn hash(text: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(text))
}

fn encode_form(fields: &[(&str, &str)]) -> String {
    serde_urlencoded::to_string(fields).expect("pairs of strings can be encoded")
}
