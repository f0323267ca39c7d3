//! A mock identity provider that signs whatever a test asks for.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::SystemTime;

pub(super) struct Key(EcdsaKeyPair);

impl Key {
    pub(super) fn generate() -> Self {
        let (algorithm, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        Self(EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).unwrap())
    }

    fn jwk(&self) -> Value {
        let (x, y) = self.0.public_key().as_ref()[1..].split_at(32);
        json!({"kty": "EC", "crv": "P-256", "kid": "1", "x": encode(x), "y": encode(y)})
    }

    pub(super) fn sign(&self, header: &Value, claims: &Value) -> String {
        let message = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
        format!("{message}.{}", encode(self.0.sign(&SystemRandom::new(), message.as_bytes()).unwrap()))
    }
}

pub(super) struct State {
    pub(super) key: Key,
    /// What the next redeemed code or the next job gets. It is handed out once.
    pub(super) id_token: Option<String>,
    /// If set, a redeemed code also gets an access token, for which UserInfo returns this.
    pub(super) user_info: Option<Value>,
    /// Whether it accepts connections, but never responds.
    pub(super) hangs: bool,
    /// The head and body of each request so far.
    pub(super) requests: Vec<String>,
}

pub(super) struct Issuer {
    pub(super) url: String,
    state: Arc<Mutex<State>>,
}

impl Issuer {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(State {
            key: Key::generate(),
            id_token: None,
            user_info: None,
            hangs: false,
            requests: vec![],
        }));
        let server = Self { url: url.clone(), state: Arc::clone(&state) };
        std::thread::spawn(move || {
            let _unanswered = Vec::from_iter(listener.incoming().flatten().filter_map(|stream| server.respond(stream)));
        });
        Self { url, state }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Returns the claims of a valid token of repository 42, with `changes`. A null removes a claim.
    pub(super) fn claims(&self, changes: &Value) -> Value {
        let mut claims = json!({"iss": self.url, "aud": "longshore", "sub": "repo:acme/shop", "repository": "acme/shop",
            "repository_id": "42", "iat": now(), "exp": now() + 300});
        let fields = claims.as_object_mut().unwrap();
        fields.extend(changes.as_object().unwrap().clone());
        fields.retain(|_, value| !value.is_null());
        claims
    }

    pub(super) fn id_token(&self, changes: &Value) -> String {
        self.state().key.sign(&json!({"alg": "ES256", "kid": "1", "typ": "JWT"}), &self.claims(changes))
    }

    /// Returns the connection if it gets no response.
    fn respond(&self, stream: TcpStream) -> Option<TcpStream> {
        let mut reader = BufReader::new(&stream);
        let head = Vec::from_iter((&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()));
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut request = head.join("\n") + "\n";
        reader.take(length.unwrap_or(0)).read_to_string(&mut request).ok()?;
        let (url, mut state) = (&self.url, self.state());
        let (status, body) = match request.split([' ', '?']).nth(1)? {
            "/.well-known/openid-configuration" => (
                200,
                json!({"issuer": url, "jwks_uri": format!("{url}/keys"), "token_endpoint": format!("{url}/token"),
                    "authorization_endpoint": format!("{url}/authorize?tenant=1"), "userinfo_endpoint": format!("{url}/userinfo")}),
            ),
            "/keys" => (200, json!({"keys": [{"kty": "oct", "k": "c2VjcmV0"}, {"kty": "later"}, state.key.jwk()]})),
            "/token" => match state.id_token.take() {
                Some(it) => (200, json!({"id_token": it, "access_token": state.user_info.as_ref().map(|_| "a")})),
                None => (400, json!({"error": "invalid_grant"})),
            },
            "/userinfo" => (200, json!(state.user_info)),
            "/job" => (200, json!({"value": state.id_token.take()})),
            _ => (404, Value::Null),
        };
        state.requests.push(request);
        if state.hangs {
            return Some(stream);
        }
        drop(write!(&stream, "HTTP/1.1 {status} -\r\ncontent-length: {}\r\n\r\n{body}", body.to_string().len()));
        None
    }
}

pub(super) fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

pub(super) fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}
