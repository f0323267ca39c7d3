//! Authentication, authorization and certificates.

mod api_tokens;
mod certificates;
mod credentials;
mod encrypted_keys;
mod handshake_attacks;
mod identity;
mod join_tokens;
mod login;
mod rejected_nodes;
mod secret_key;
mod secrets;
mod site_tokens;
mod stolen_site;
