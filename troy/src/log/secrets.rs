//! Finds a task's secrets in the text of a message.
//!
//! Libraries and peers quote what they reject, often only in part, escaped or encoded. A message is therefore searched
//! for fragments of each secret in its usual encodings, ignoring ASCII case.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Deserialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::{Path, PathBuf};

/// What a message has in place of a secret.
const PLACEHOLDER: &str = "[secret]";
/// The shortest part of a secret that is recognized. Shorter parts would match ordinary words too often.
const FRAGMENT_BYTES: usize = 8;

/// The texts that no message may contain. Does not implement `Debug`.
#[derive(Default)]
pub(super) struct Secrets {
    /// Every run of [`FRAGMENT_BYTES`] bytes in a secret, in lower case.
    fragments: HashSet<[u8; FRAGMENT_BYTES]>,
    /// The secrets that are shorter than a fragment, in lower case. They match only as whole words.
    words: BTreeSet<String>,
}

/// The part of an archive's `app.json` that has the templates of environment variables and files.
#[derive(Deserialize)]
struct Manifest {
    flows: BTreeMap<String, Flow>,
}

#[derive(Deserialize)]
struct Flow {
    #[serde(default)]
    env: BTreeMap<String, String>,
    /// The path of each template, by the name of the rendered file.
    #[serde(default)]
    files: BTreeMap<String, PathBuf>,
}

impl Secrets {
    /// Collects the secrets of `flow`: what its templates in `manifest` have rendered from them into the variables that
    /// `variable` looks up, and into the files that `read_file` reads. Arguments get secrets only from variables.
    pub(super) fn of_flow(
        manifest: &[u8],
        flow: &str,
        variable: impl Fn(&str) -> Option<String>,
        read_file: impl Fn(&Path) -> Option<String>,
    ) -> serde_json::Result<Self> {
        let manifest: Manifest = serde_json::from_slice(manifest)?;
        let mut secrets = Self::default();
        let Some(flow) = manifest.flows.get(flow) else { return Ok(secrets) };
        for (name, template) in &flow.env {
            if template.contains("secrets")
                && let Some(rendered) = variable(name)
            {
                secrets.add(secret_part(template, &rendered));
            }
        }
        let config_dir = PathBuf::from(variable("LONGSHORE_CONFIG").unwrap_or_default());
        for (name, path) in &flow.files {
            let template = read_file(path);
            if template.as_ref().is_none_or(|template| template.contains("secrets"))
                && let Some(rendered) = read_file(&config_dir.join(name))
            {
                secret_parts_of_file(&template.unwrap_or_default(), &rendered)
                    .iter()
                    .for_each(|part| secrets.add(part));
            }
        }
        Ok(secrets)
    }

    /// Replaces every secret in `message` by a placeholder.
    pub(super) fn redact(&self, message: &str) -> String {
        let lower = message.to_ascii_lowercase();
        let mut is_secret = vec![false; lower.len()];
        for (start, window) in lower.as_bytes().array_windows::<FRAGMENT_BYTES>().enumerate() {
            if self.fragments.contains(window) {
                is_secret[start..start + FRAGMENT_BYTES].fill(true);
            }
        }
        for (start, word) in self.words.iter().flat_map(|word| lower.match_indices(word.as_str())) {
            let end = start + word.len();
            if !lower[..start].ends_with(char::is_alphanumeric) && !lower[end..].starts_with(char::is_alphanumeric) {
                is_secret[start..end].fill(true);
            }
        }
        let mut redacted = String::with_capacity(message.len());
        let mut is_in_secret = false;
        for (start, character) in message.char_indices() {
            let is_hidden = is_secret[start..start + character.len_utf8()].contains(&true);
            if !is_hidden {
                redacted.push(character);
            } else if !is_in_secret {
                redacted.push_str(PLACEHOLDER);
            }
            is_in_secret = is_hidden;
        }
        redacted
    }

    /// Adds a secret, and the parts of it that a connector may use on their own: the values in JSON, and the password
    /// in a URL or in `USER:PASSWORD`.
    fn add(&mut self, secret: &str) {
        let secret = secret.trim();
        if let Ok(json @ (Value::Object(_) | Value::Array(_) | Value::String(_))) = serde_json::from_str(secret) {
            return self.add_json(&json);
        }
        // The first and last line of PEM would hide the words `certificate` and `private key` in every TLS error.
        if secret.lines().any(is_pem_boundary) {
            return secret.lines().filter(|line| !is_pem_boundary(line)).for_each(|line| self.add(line));
        }
        let secret = match secret.split_once("://") {
            Some(("http" | "https" | "ws" | "wss" | "mqtt" | "mqtts" | "nats" | "tls", rest)) => rest,
            _ => secret,
        };
        self.add_encodings(secret);
        let login = secret.rsplit_once('@').map_or(secret, |(login, _)| login);
        if let Some((_, password)) = login.split_once(':') {
            self.add_encodings(password);
        }
    }

    fn add_json(&mut self, json: &Value) {
        match json {
            Value::String(text) => self.add(text),
            Value::Number(number) => self.add(&number.to_string()),
            Value::Array(items) => items.iter().for_each(|item| self.add_json(item)),
            Value::Object(fields) => fields.values().for_each(|field| self.add_json(field)),
            Value::Null | Value::Bool(_) => {}
        }
    }

    fn add_encodings(&mut self, secret: &str) {
        let unquoted = |quoted: String| quoted[1..quoted.len() - 1].to_owned();
        let decoded = percent_decode_str(secret).decode_utf8_lossy();
        for text in [secret, &decoded] {
            self.add_text(text);
            self.add_text(&unquoted(format!("{text:?}")));
            self.add_text(&unquoted(Value::from(text).to_string()));
            self.add_text(&utf8_percent_encode(text, NON_ALPHANUMERIC).to_string());
            // Basic authentication puts a user name in front, so the secret may start at any byte of a base64 group.
            for aligned in (0..3).filter_map(|skipped| text.as_bytes().get(skipped..)) {
                self.add_fragments(&STANDARD_NO_PAD.encode(aligned));
            }
        }
    }

    fn add_text(&mut self, text: &str) {
        if (1..FRAGMENT_BYTES).contains(&text.len()) {
            self.words.insert(text.to_ascii_lowercase());
        }
        self.add_fragments(text);
    }

    fn add_fragments(&mut self, text: &str) {
        self.fragments.extend(text.to_ascii_lowercase().as_bytes().array_windows::<FRAGMENT_BYTES>());
    }
}

/// Cuts off the start and end of a rendered template that certainly come from no secret, so that errors can still name
/// the host in `mqtt://till:{{ secrets.broker }}@{{ labels.broker }}`.
fn secret_part<'a>(template: &str, rendered: &'a str) -> &'a str {
    // Statements can move a secret anywhere, and comments hide where the literal text is.
    if template.contains("{%") || template.contains("{#") {
        return rendered;
    }
    let before = template.split_once("secrets").and_then(|(before, _)| before.rsplit_once("{{"));
    let before = before.and_then(|(text, _)| text.rsplit("}}").next()).unwrap_or_default().trim();
    let after = template.rsplit_once("secrets").and_then(|(_, after)| after.split_once("}}"));
    let after = after.and_then(|(_, text)| text.split("{{").next()).unwrap_or_default().trim();
    // The secret may contain the literal text too. The outermost occurrences cut off the least.
    let rest = rendered.split_once(before).map_or(rendered, |(_, rest)| rest);
    rest.rsplit_once(after).map_or(rest, |(part, _)| part)
}

/// Returns the parts of a rendered file that may come from a secret. Errors can still quote the template's own text.
fn secret_parts_of_file<'a>(template: &str, rendered: &'a str) -> BTreeSet<&'a str> {
    let has_statements = template.contains("{%");
    if !has_statements && template.matches("{{").count() == 1 && !template.contains("{#") {
        return BTreeSet::from([secret_part(template, rendered)]);
    }
    let own_text: HashSet<&str> = template.lines().flat_map(literals).map(str::trim).collect();
    // Statements can move a secret into any expression.
    let may_have_secret = |line: &&str| line.contains("{{") && (has_statements || line.contains("secrets"));
    let patterns: Vec<Vec<&str>> = template.lines().map(str::trim).filter(may_have_secret).map(literals).collect();
    let mut parts = BTreeSet::new();
    for line in rendered.lines().map(str::trim).filter(|line| !own_text.contains(line)) {
        let values: Vec<&str> =
            patterns.iter().filter_map(|literals| values_between(literals, line)).flatten().collect();
        // Any other line may belong to a secret of several lines.
        parts.extend(values.is_empty().then_some(line));
        parts.extend(values);
    }
    parts
}

/// Splits a line of a template into the texts before, between and after its tags.
fn literals(line: &str) -> Vec<&str> {
    let mut literals = Vec::new();
    let mut rest = line;
    while let Some((start, close)) = [("{{", "}}"), ("{%", "%}"), ("{#", "#}")]
        .into_iter()
        .filter_map(|(open, close)| Some((rest.find(open)?, close)))
        .min()
    {
        literals.push(&rest[..start]);
        rest = rest[start..].split_once(close).map_or("", |(_, rest)| rest);
    }
    literals.push(rest);
    literals
}

/// Returns what a rendered `line` has between `literals`, or `None` if it does not consist of them.
fn values_between<'a>(literals: &[&str], line: &'a str) -> Option<Vec<&'a str>> {
    let [first, middle @ .., last] = literals else { return None };
    let mut rest = line.strip_prefix(first)?.strip_suffix(last)?;
    let mut values = Vec::new();
    for literal in middle {
        let (value, after) = rest.split_once(literal)?;
        values.push(value);
        rest = after;
    }
    values.push(rest);
    Some(values)
}

/// Whether a line is like `-----BEGIN CERTIFICATE-----`, and has no content of the PEM file.
fn is_pem_boundary(line: &str) -> bool {
    let label = line.trim().strip_prefix("-----").and_then(|rest| rest.strip_suffix("-----"));
    label.is_some_and(|label| (label.starts_with("BEGIN ") || label.starts_with("END ")) && !label.contains('-'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Redacts `message` for a flow with one variable, whose `template` has given `rendered`.
    fn redact(template: &str, rendered: &str, message: &str) -> String {
        let manifest = json!({"flows": {"main": {"env": {"key": template}}}}).to_string();
        Secrets::of_flow(manifest.as_bytes(), "main", |_| Some(rendered.to_owned()), |_| None).unwrap().redact(message)
    }

    /// Redacts `message` for a flow with one file, whose `template` has given `rendered`.
    fn redact_file(template: &str, rendered: &str, message: &str) -> String {
        let manifest = json!({"flows": {"main": {"files": {"out": "in.j2"}}}}).to_string();
        let read = |path: &Path| Some(if path == Path::new("in.j2") { template } else { rendered }.to_owned());
        Secrets::of_flow(manifest.as_bytes(), "main", |_| None, read).unwrap().redact(message)
    }

    #[test]
    fn secrets_in_a_file_are_removed_and_its_own_text_stays() {
        let rendered = "connection = primary\n{\"pin\": 1234, \"password\": \"Zq7kw3Lm0pRt5\"}\n";
        for template in [
            "connection = primary\n{\"pin\": {{ secrets.pin }}, \"password\": \"{{ secrets.db }}\"}\n",
            "{% set s = secrets %}connection = primary\n{\"pin\": {{ s.pin }}, \"password\": \"{{ s.db }}\"}\n",
        ] {
            let redacted = redact_file(template, rendered, "password Zq7kw3Lm0pRt5, pin 1234");
            assert_eq!(redacted, "password [secret], pin [secret]");
            assert_eq!(redact_file(template, rendered, "no connection"), "no connection");
        }
        assert_eq!(redact_file("{{ labels.site }}", "frankfurt", "in frankfurt"), "in frankfurt");
    }

    #[test]
    fn pem_file_is_removed_without_the_words_of_tls_errors() {
        let rendered = "-----BEGIN CERTIFICATE-----\nMIIBszCCAVmg\nAwIBAgIUQx7z\n-----END CERTIFICATE-----\n";
        for template in ["{{ secrets.pem }}", "{{ secrets.cert }}{{ secrets.chain }}"] {
            let redacted = redact_file(template, rendered, "invalid certificate: AwIBAgIUQx7z");
            assert_eq!(redacted, "invalid certificate: [secret]");
        }
    }

    #[test]
    fn secret_is_removed_in_every_usual_encoding() {
        let secret = "Zq7\"k\u{e4}/9 xV\nw3Lm0pRt5";
        let encoded = utf8_percent_encode(secret, NON_ALPHANUMERIC).to_string();
        let forms = [secret, &secret.to_ascii_lowercase(), &secret[..12], &secret.escape_debug().to_string(), &encoded];
        for form in forms {
            assert_eq!(redact("{{ secrets.key }}", secret, &format!("cannot use <{form}>")), "cannot use <[secret]>");
        }
        for user in ["a", "ab", "abc"] {
            let header = STANDARD_NO_PAD.encode(format!("{user}:{secret}"));
            let redacted = redact("{{ secrets.key }}", secret, &header);
            assert!(redacted.replace(PLACEHOLDER, "").len() <= 10, "{redacted}");
        }
    }

    #[test]
    fn parts_that_connectors_use_alone_are_removed() {
        let template = "{{ secrets.key }}";
        assert_eq!(redact(template, "1234", "pin 1234, port 12345"), "pin [secret], port 12345");
        assert_eq!(redact(template, "nats://u:p%40ss@broker", "wrong password p@ss"), "wrong password [secret]");
        assert_eq!(redact(template, r#"{"password": "abc"}"#, "password 'abc'"), "password '[secret]'");
    }

    #[test]
    fn text_that_comes_from_no_secret_stays() {
        let message = "cannot connect to mqtt://till:p@ssword@broker.example:1883";
        let rendered = "mqtt://till:p@ssword@broker.example:1883";
        assert_eq!(
            redact("mqtt://till:{{ secrets.broker }}@{{ labels.broker }}:1883", rendered, message),
            "cannot connect to mqtt://till:[secret]@broker.example:1883"
        );
        assert_eq!(redact("{{ labels.url }}", rendered, message), message);
        assert_eq!(redact("{{ secrets.key }}", "", message), message);
    }

    #[test]
    fn whole_value_is_secret_if_the_template_has_statements() {
        let template = "{% set key = secrets.key %}{{ 'x' }}-{{ key }}";
        assert_eq!(redact(template, "x-0123456789", "got 0123456789"), "got [secret]");
    }
}
