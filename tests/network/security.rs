//! Authentication, authorization and certificates.

mod api_through_workers;
mod api_tokens;
mod certificates;
mod credentials;
mod encrypted_keys;
mod handshake_attacks;
mod identity;
mod login;
mod secret_key;
mod secrets;
mod site_tokens;
mod stolen_site;
