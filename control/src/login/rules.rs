//! Maps the claims of a verified ID token to a scope, a selector and a name.

use super::{Claims, SectionError, id_token};
use longshore_config::{LoginRule, LoginScope};
use longshore_state::{IdToken, Login, Scope, Selector};
use longshore_transport::LogLimit;
use longshore_wire::{Code, Failure};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;

/// The claims that name a person or a job, the most readable first.
const NAME_CLAIMS: [&str; 6] = ["email", "upn", "preferred_username", "repository", "project_path", "sub"];
/// The claims that say whether `email` is verified. The second is Entra's.
const VERIFIED_CLAIMS: [&str; 2] = ["email_verified", "xms_edov"];
/// How much of a token's name is left by its random suffix.
const MAX_NAME_CHARS: usize = 57;
/// The name under which an address is logged if it does not count.
const UNVERIFIED_EMAIL: &str = "email (not verified)";
const MAX_LOGGED_CHARS: usize = 16 * 1024;

static UNMATCHED_LOG_LIMIT: LogLimit = LogLimit::new("logins that match no rule");

/// A validated `[[login.rules]]` section.
#[derive(Debug, Clone)]
pub(crate) struct Rule {
    claims: Vec<(String, String)>,
    pub(crate) scope: Scope,
    pub(crate) selector: Option<String>,
    pub(crate) lifetime: Duration,
}

/// A login that a rule admits.
#[derive(Debug)]
pub(crate) struct Grant {
    /// A new name for its token.
    pub(crate) name: String,
    pub(crate) login: Login,
    pub(crate) id_token: IdToken,
    pub(crate) rule: Rule,
}

impl Rule {
    pub(super) fn new(section: &longshore_config::Login, config: &LoginRule) -> Result<Self, SectionError> {
        let invalid = |key: &str, reason: &str| SectionError::new(section, key, reason);
        let scope = match config.scope {
            LoginScope::Metrics if config.selector.is_some() => {
                return Err(invalid("where", "a rule with the scope metrics cannot have a selector"));
            }
            LoginScope::Metrics => Scope::Metrics,
            LoginScope::Forward => Scope::Forward,
            LoginScope::Read => Scope::Read,
            LoginScope::Operate => Scope::Operate,
            LoginScope::Admin => Scope::Admin,
        };
        if let Some((name, _)) = config.claims.iter().find(|(_, value)| value.to_text().starts_with("*@")) {
            let reason = "a value is no pattern; to admit a whole company, use the claim `hd` (Google), `tid` (Entra) or `groups`";
            return Err(invalid(&format!("claims.{name}"), reason));
        }
        let selector = config.selector.as_deref().map(Selector::parse_trusted).transpose();
        Ok(Self {
            claims: config.claims.iter().map(|(name, value)| (name.clone(), value.to_text())).collect(),
            scope,
            selector: selector.map_err(|failure| invalid("where", &failure.message))?.map(|it| it.to_string()),
            lifetime: config.expires,
        })
    }

    fn matches(&self, claims: &Claims) -> bool {
        self.claims.iter().all(|(name, wanted)| match find(claims, name) {
            Some(Value::String(address)) if name == "email" => address.eq_ignore_ascii_case(wanted),
            value => value.is_some_and(|value| has_value(value, wanted)),
        })
    }

    /// The value that the rule requires of a claim.
    pub(super) fn required(&self, claim: &str) -> Option<&str> {
        self.claims.iter().find(|(name, _)| name == claim).map(|(_, value)| value.as_str())
    }
}

/// Applies the first rule that matches. If none does, it logs the claims for the administrator.
pub(super) fn apply(provider: &str, rules: &[Rule], signed: Claims, user_info: Claims) -> Result<Grant, Failure> {
    let id_token = id_token::identify(&signed);
    let mut claims = Claims::from_iter(user_info.into_iter().chain(signed));
    // Some providers let anyone enter any address.
    if is_email_verified(&claims) == Some(false)
        && let Some(email) = claims.remove("email")
    {
        claims.insert(UNVERIFIED_EMAIL.to_owned(), email);
    }
    let text = |name: &str| claims.get(name).and_then(Value::as_str).filter(|text| !text.is_empty());
    let (claim, person) = NAME_CLAIMS.into_iter().find_map(|name| Some((name, text(name)?))).unwrap_or_default();
    if let Some(rule) = rules.iter().find(|rule| rule.matches(&claims)) {
        let login = Login { provider: provider.to_owned(), subject: text("sub").unwrap_or_default().to_owned() };
        // A user may choose a name that looks like the address of someone else.
        let person = if claim == "preferred_username" { &person.replace('@', "_") } else { person };
        return Ok(Grant { name: token_name(provider, person), login, id_token, rule: rule.clone() });
    }
    if UNMATCHED_LOG_LIMIT.allow() {
        let claims = Value::Object(claims.clone()).to_string().replace(char::is_control, "?");
        let claims = format_args!("{claims:.MAX_LOGGED_CHARS$}");
        tracing::info!(target: "longshore::audit", provider, %claims, "audit: no login rule matches");
    }
    let missing = describe_missing_claims(rules, &claims);
    Err(Failure::new(Code::Forbidden, format!("no rule of '{provider}' matches {person:.200}{missing}")))
}

/// Returns `None` if the claims do not say.
pub(super) fn is_email_verified(claims: &Claims) -> Option<bool> {
    let stated = VERIFIED_CLAIMS.iter().filter_map(|name| claims.get(*name));
    stated.map(|verified| has_value(verified, "true") || has_value(verified, "1")).reduce(|a, b| a && b)
}

/// The claims that the rules need and the token lacks.
pub(super) fn missing_claims<'a>(rules: &'a [Rule], claims: &Claims) -> BTreeSet<&'a str> {
    let needed = rules.iter().flat_map(|rule| &rule.claims).map(|(name, _)| name.as_str());
    needed.filter(|name| find(claims, name).is_none()).collect()
}

fn describe_missing_claims(rules: &[Rule], claims: &Claims) -> String {
    let missing = missing_claims(rules, claims);
    // Entra sends one of these instead of more than 200 groups.
    let has_too_many_groups = find(claims, "_claim_names.groups").is_some() || claims.contains_key("hasgroups");
    if has_too_many_groups && missing.contains("groups") {
        ": the provider has left out the groups, because the account has too many. Have it send only the groups that \
         are assigned to the application"
            .to_owned()
    } else if missing.contains("email") && claims.contains_key(UNVERIFIED_EMAIL) {
        ": the provider has not verified the email address".to_owned()
    } else if missing.is_empty() {
        String::new()
    } else {
        format!(": the provider has sent no claim '{}'", Vec::from_iter(missing).join("' or '"))
    }
}

/// Finds a claim by its name, or else by a path such as `realm_access.roles`. Names may contain dots themselves.
fn find<'a>(claims: &'a Claims, name: &str) -> Option<&'a Value> {
    let nested = |(dot, _)| find(claims.get(&name[..dot])?.as_object()?, &name[dot + 1..]);
    claims.get(name).or_else(|| name.match_indices('.').find_map(nested))
}

fn has_value(claim: &Value, wanted: &str) -> bool {
    match claim {
        Value::String(text) => text == wanted,
        Value::Number(number) => number.to_string() == wanted,
        Value::Bool(flag) => flag.to_string() == wanted,
        Value::Array(items) => items.iter().any(|item| has_value(item, wanted)),
        Value::Null | Value::Object(_) => false,
    }
}

/// Builds a unique name such as `sso-anna@example.com~3fa9c1`.
fn token_name(provider: &str, person: &str) -> String {
    let account = account_name(&format!("{provider}-{person}"));
    format!("{account}{}{:06x}", Login::SUFFIX_SEPARATOR, rand::random::<u32>() >> 8)
}

/// Fits `PROVIDER-PERSON` into the characters and the length of a token's name.
pub(crate) fn account_name(text: &str) -> String {
    let exact = text.to_lowercase().replace('/', "_");
    let mut account = exact.replace(|char: char| !char.is_ascii_alphanumeric() && !"-_.@".contains(char), "_");
    if account != exact || account.len() > MAX_NAME_CHARS {
        // Keeps two accounts apart that differ only in what is lost.
        account.truncate(MAX_NAME_CHARS - ".0000".len());
        account += &format!(".{:04x}", crc32fast::hash(exact.as_bytes()) >> 16);
    }
    account
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn rule(scope: Scope, claims: &[(&str, &str)]) -> Rule {
        let claims = claims.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Rule { claims, scope, selector: None, lifetime: Duration::ZERO }
    }

    fn admit(rules: &[Rule], claims: Value) -> Result<Grant, Failure> {
        apply("sso", rules, serde_json::from_value(claims).unwrap(), Claims::new())
    }

    #[test]
    fn first_rule_whose_claims_all_match_exactly_applies() {
        let rules = [
            rule(Scope::Admin, &[("id", "42"), ("ref", "main")]),
            rule(Scope::Operate, &[("realm.roles", "ops")]),
            rule(Scope::Read, &[("https://example.com/groups", "staff")]),
            rule(Scope::Forward, &[("email", "anna@example.com")]),
        ];
        for (claims, scope) in [
            (json!({"id": 42, "ref": "main", "realm": {"roles": ["ops"]}}), Some(Scope::Admin)),
            (json!({"id": "42", "ref": "main2", "realm": {"roles": ["a", "ops"]}}), Some(Scope::Operate)),
            (json!({"https://example.com/groups": ["staff"]}), Some(Scope::Read)),
            (json!({"email": "anna@example.com", "email_verified": true}), Some(Scope::Forward)),
            (json!({"email": "anna@example.com", "email_verified": false}), None),
            (json!({"email": "anna@example.com", "email_verified": "false"}), None),
            (json!({"email": "anna@example.com", "xms_edov": 0}), None),
            (json!({"email": "anna@example.com", "xms_edov": "1"}), Some(Scope::Forward)),
            (json!({"email": "Anna@Example.com"}), Some(Scope::Forward)),
            (json!({"id": "420", "ref": "main", "realm": {"roles": "Ops"}}), None),
            (json!({"id": "42", "https://example.com/groups": "staff,other"}), None),
        ] {
            assert_eq!(admit(&rules, claims.clone()).ok().map(|grant| grant.rule.scope), scope, "{claims}");
        }
    }

    #[test]
    fn refusal_says_which_claims_the_provider_left_out() {
        let rules = [rule(Scope::Admin, &[("groups", "ops")])];
        let reason = |claims| admit(&rules, claims).unwrap_err().message;
        assert!(reason(json!({"sub": "1"})).contains("has sent no claim 'groups'"));
        assert!(reason(json!({"sub": "1", "_claim_names": {"groups": "src1"}})).contains("has too many"));
        assert!(reason(json!({"sub": "1", "hasgroups": true})).contains("has too many"));
        assert_eq!(reason(json!({"sub": "1", "groups": []})), "no rule of 'sso' matches 1");
    }

    #[test]
    fn token_name_is_short_and_plain() {
        assert!(token_name("sso", "anna@example.com").starts_with("sso-anna@example.com~"));
        assert!(token_name("ci", "Jörg\u{1b}/<b>").starts_with("ci-j_rg___b_."));
        assert_ne!(Login::account(&token_name("sso", "иван")), Login::account(&token_name("sso", "олег")));
        assert_eq!(token_name("ci", &"é".repeat(500)).len(), 64);
    }
}
