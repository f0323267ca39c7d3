//! Warns of tokens that are about to end. Only admins may list tokens, so no finding names one.

use crate::finding::Finding;
use crate::scan::DAY_MS;
use longshore_api::status::ProblemKind as Kind;
use longshore_state::Token;
use longshore_wire::time::format_time;

const NOTICE_MS: u64 = 7 * DAY_MS;
/// A token with a shorter lifetime is meant to expire.
const MIN_LIFETIME_MS: u64 = 28 * DAY_MS;
/// An image's token warns once this fraction (1/N) of its uses is left. One with fewer than N is meant to be used up.
const USES_DIVISOR: u32 = 10;

pub(super) fn check<'a>(tokens: impl Iterator<Item = &'a Token>, now_ms: u64, findings: &mut Vec<Finding>) {
    let tokens = Vec::from_iter(tokens);
    let is_for_images = |token: &Token| token.join.as_ref().is_some_and(|grant| grant.hold);
    let newest_for_images = tokens.iter().filter(|token| is_for_images(token)).map(|token| token.created_ms).max();
    for token in tokens {
        let has_successor = is_for_images(token) && Some(token.created_ms) < newest_for_images;
        let is_used_up = token.join.as_ref().is_some_and(|grant| grant.used >= grant.uses);
        if let Some(expires_ms) = token.expires_ms
            && (now_ms..now_ms + NOTICE_MS).contains(&expires_ms)
            && expires_ms.saturating_sub(token.created_ms) >= MIN_LIFETIME_MS
            && !has_successor
            && !is_used_up
        {
            findings.push(describe_expiry(token, expires_ms));
        }
        if let Some(grant) = token.join.as_ref().filter(|grant| grant.hold && grant.uses >= USES_DIVISOR)
            && grant.uses.saturating_sub(grant.used) <= grant.uses / USES_DIVISOR
            && !has_successor
        {
            let message = format!("The join token of an image has had {} of its {} uses", grant.used, grant.uses);
            let advice = "Further machines will not be able to join. Create a new token with --hold, and put it into the image and its spares";
            findings.push(Finding::fixed(Kind::TokenExpiring, message, advice));
        }
    }
}

fn describe_expiry(token: &Token, expires_ms: u64) -> Finding {
    let (noun, advice) = match &token.join {
        None => ("An API token", "Find it with `longshore token list`, create its successor, and revoke it"),
        Some(grant) if grant.hold => (
            "A join token",
            "Create a new token with --hold for new images. Keep the old one while spares have it: they can still ask for admission",
        ),
        Some(_) => (
            "A join token",
            "Find it with `longshore token list`. Start the spares that have it before then, or give them a token with --hold",
        ),
    };
    Finding::fixed(Kind::TokenExpiring, format!("{noun} expires at {}", format_time(expires_ms)), advice)
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_state::{JoinGrant, Scope};
    use longshore_wire::credential::Verifier;
    use longshore_wire::{Digest, Role};

    fn image_token(created_day: u64, used: u32) -> Token {
        let verifier = Verifier {
            credential: String::new(),
            role: Role::Joiner,
            salt: vec![],
            iterations: 1,
            stored_key: vec![],
            server_key: vec![],
        };
        let join = JoinGrant {
            verifier,
            uses: 50,
            used,
            used_ms: None,
            labels: Default::default(),
            replaces: None,
            hold: true,
        };
        Token {
            name: String::new(),
            scope: Scope::Join,
            digest: Digest([0; 32]),
            created_ms: created_day * DAY_MS,
            expires_ms: Some((created_day + 365) * DAY_MS),
            join: Some(join),
            selector: None,
            maker: None,
            login: None,
        }
    }

    #[test]
    fn an_images_token_warns_of_its_expiry_and_its_last_uses_until_it_has_a_successor() {
        let count = |tokens: &[Token], day: u64| {
            let mut findings = Vec::new();
            check(tokens.iter(), day * DAY_MS, &mut findings);
            findings.len()
        };
        assert_eq!([300, 360, 370].map(|day| count(&[image_token(0, 44)], day)), [0, 1, 0]);
        assert_eq!([45, 50].map(|used| count(&[image_token(0, used)], 300)), [1, 1]);
        assert_eq!(count(&[image_token(0, 45), image_token(359, 0)], 360), 0);
    }
}
