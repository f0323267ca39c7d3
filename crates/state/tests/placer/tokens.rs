//! Tests of the makers of tokens, and of pruning.

use super::fixture::Fixture;
use super::identity::verifier;
use super::{cluster_at_level, commit};
use longshore_state::{Command, JoinGrant, Maker, Scope, State, Token};
use longshore_wire::level::SAFE_CHANGES;
use longshore_wire::{Code, Digest, NodeId};

fn token(name: &str) -> Token {
    let mut digest = Digest([0; 32]);
    digest.0[..name.len()].copy_from_slice(name.as_bytes());
    let name = name.to_owned();
    Token {
        name,
        scope: Scope::Admin,
        digest,
        created_ms: 0,
        expires_ms: None,
        join: None,
        selector: None,
        maker: None,
        login: None,
    }
}

pub(super) fn join_token(name: &str, labels: &str, replaces: Option<NodeId>) -> Token {
    let labels = labels.parse().unwrap();
    let grant = JoinGrant { verifier: verifier(name), uses: 1, used: 0, used_ms: None, labels, replaces, hold: false };
    Token { scope: Scope::Join, join: Some(grant), ..token(name) }
}

/// `ancestors` has their names, separated by spaces.
fn made_by(ancestors: &str, name: &str) -> Token {
    let ancestors = Vec::from_iter(ancestors.split(' ').map(str::to_owned));
    Token { maker: Some(Maker { name: ancestors.last().unwrap().clone(), ancestors, id_token: None }), ..token(name) }
}

fn create(state: &mut State, token: Token) -> Result<(), Code> {
    commit(state, Command::CreateToken(token)).map(drop).map_err(|failure| failure.code)
}

#[test]
fn cascade_reaches_past_revoked_and_pruned_makers() {
    let mut fixture = Fixture::new("keep");
    let expired = |token| Token { expires_ms: Some(0), ..token };
    let chain = [token("leak"), made_by("leak", "a"), made_by("leak a", "b"), made_by("leak a b", "c")];
    for token in chain {
        create(&mut fixture.state, if token.name == "b" { expired(token) } else { token }).unwrap();
    }
    fixture.run(Command::RevokeToken { name: "a".into() });
    assert_eq!(create(&mut fixture.state, made_by("leak a", "late")), Err(Code::Unauthenticated));
    for token in (0..100).map(|number| expired(token(&format!("x{number}")))).chain([token("a")]) {
        create(&mut fixture.state, token).unwrap();
    }
    fixture.reload();
    assert_eq!(fixture.state.auth().tokens_created_by("leak"), ["c"], "`b` was pruned");
    fixture.run(Command::RevokeToken { name: "leak".into() });
    fixture.run(Command::RevokeTokenTree { name: "leak".into() });
    let is_valid = |name| fixture.state.auth().token_by_digest(token(name).digest).is_some();
    assert_eq!(["leak", "c", "a"].map(is_valid), [false, false, true]);
    let again = commit(&mut fixture.state, Command::RevokeTokenTree { name: "leak".into() });
    assert_eq!(again.unwrap_err().code, Code::NotFound);
    assert_eq!(create(&mut fixture.state, made_by(&["a"; 65].join(" "), "deep")), Err(Code::TooLarge));
}

#[test]
fn used_up_tokens_are_pruned_and_valid_ones_exceed_the_old_limit() {
    let mut state = Fixture::new("keep").state;
    for number in 0..110 {
        let name = format!("join-{number}");
        create(&mut state, join_token(&name, "", None)).unwrap();
        commit(&mut state, Command::Join { labels: None, verifier: verifier(&name), token: name.clone(), name })
            .unwrap();
    }
    for number in 0..1100 {
        create(&mut state, token(&format!("site-{number}"))).unwrap();
    }
    assert_eq!(state.auth().tokens().count(), 1200);
}

#[test]
fn old_log_keeps_its_expired_tokens_and_its_limit() {
    let mut state = cluster_at_level(0, SAFE_CHANGES);
    for number in 0..1024 {
        create(&mut state, Token { expires_ms: Some(0), ..token(&format!("t{number}")) }).unwrap();
    }
    assert_eq!(create(&mut state, token("next")), Err(Code::Conflict));
}
