//! Checks that Rust, Markdown and JavaScript files use standard technical terms.
//!
//! The word list is only a minimum: it cannot detect unclear sentences or vague names.

use super::{files, root};
use std::collections::HashMap;
use std::path::Path;
use std::sync::LazyLock;

/// Words and two-word phrases that are banned everywhere, including inside identifiers, with suggested replacements.
const BANNED: &[(&[&str], &str)] = &[
    (&["wish", "wishes", "wished"], "desired state, request"),
    (&["patience"], "timeout"),
    (&["passage", "passages"], "bind mount, path"),
    (&["farewell", "farewells"], "close, shutdown"),
    (&["refound", "refounds", "refounded", "refounding"], "restore, recover"),
    (&["stranger", "strangers"], "unauthenticated peer"),
    (&["whoever", "whom"], "an explicit noun, such as the caller"),
    (&["under way"], "in progress, in flight"),
    (&["goes on"], "continues, resumes"),
    (&["so many"], "this many, the number of"),
    (&["shall"], "must, should"),
    (&["lets go"], "releases"),
    (&["no line"], "not connected; for text, \"nothing\" or \"no newline\""),
    (&["no right"], "permission denied, not allowed"),
    (&["withdrawn right", "withdrawn rights", "right withdrawn"], "revoked"),
    (&["webhook delivery", "webhook deliveries"], "sending to a webhook"),
    (&["secret delivery", "deliver secrets", "deliverable"], "roll out, send"),
    (&["unproved"], "the name of a stage of the rollout"),
];

/// The replacement for each term of [`BANNED`].
static REPLACEMENTS: LazyLock<HashMap<&str, &str>> = LazyLock::new(|| {
    BANNED.iter().flat_map(|(terms, replacement)| terms.iter().map(move |term| (*term, *replacement))).collect()
});

const DELIVERY: &[&str] = &["deliver", "delivers", "delivered", "delivering", "delivery", "deliveries", "undelivered"];
const HOLD: &[&str] = &["hold", "held"];
const WITHDRAWAL: &[&str] = &["withdraw", "withdraws", "withdrawn", "withdrew", "withdrawal", "withdrawals"];

/// Words that the glossary reserves, the path prefixes of code that is about something else, and the replacement there.
const RESERVED: &[(&[&str], &[&str], &str)] = &[
    (DELIVERY, &["control/src/workers/", "crates/state/src/queue", "worker/src/socket/mailbox"], "run, send"),
    (DELIVERY, &["control/src/leader/webhooks", "crates/state/src/webhooks"], "send"),
    (DELIVERY, &["crates/state/src/secrets", "crates/state/src/flows/secrets"], "roll out, send"),
    (HOLD, &["crates/state/src/rollouts"], "wait for promotion, wait for the wave"),
    (WITHDRAWAL, &["worker/src/services", "control/src/services", "cli/src/commands/service"], "revoke"),
];

/// Words that are banned only in prose, because a configuration key, API types and fixture files contain them.
const BANNED_IN_PROSE: (&[&str], &str) = (&["folder", "folders", "subfolder", "subfolders"], "directory");

/// Stored or wire names that contain a banned word. Each is allowed as a whole code span or string literal.
const STORED_NAMES: &[&str] = &["passage", "wish"];

/// (file, term) pairs for text that must not change. This list may only shrink: an unused entry fails the test.
const EXCEPTIONS: &[(&str, &str)] = &[];

/// The suggested replacement for a doc comment that says nothing.
const EMPTY_COMMENT_ADVICE: &str = "a comment that adds information, or none";

/// A banned term or an uninformative doc comment, with its 1-based line number.
#[derive(Debug)]
struct Violation {
    line: usize,
    term: String,
    replacement: &'static str,
}

#[test]
fn sources_and_docs_contain_no_banned_words() {
    let paths: Vec<_> = ["rs", "md", "js"].iter().flat_map(|extension| files(&root(), extension)).collect();
    assert!(paths.contains(&root().join("README.md")));

    let mut errors = Vec::new();
    let mut unused_exceptions = EXCEPTIONS.to_vec();
    for file in paths {
        let path = file.strip_prefix(root()).expect("the file is in the workspace").to_string_lossy();
        let text = std::fs::read_to_string(&file).expect("a source file is readable");
        for Violation { line, term, replacement } in check(&path, &text) {
            let key = (path.as_ref(), term.as_str());
            if EXCEPTIONS.contains(&key) {
                unused_exceptions.retain(|exception| *exception != key);
            } else {
                errors.push(format!("{path}:{line}: \"{term}\"; use: {replacement}"));
            }
        }
    }
    assert!(errors.is_empty(), "{} banned terms:\n{}", errors.len(), errors.join("\n"));
    assert!(unused_exceptions.is_empty(), "remove these unused entries from EXCEPTIONS: {unused_exceptions:?}");
}

/// Returns the violations in `text`. `path` is relative to the workspace root and selects the rules that apply.
fn check(path: &str, text: &str) -> Vec<Violation> {
    if is_exempt(path) {
        return Vec::new();
    }
    let is_markdown = path.ends_with(".md");
    let reserved: Vec<_> =
        RESERVED.iter().filter(|(_, prefixes, _)| prefixes.iter().any(|prefix| path.starts_with(prefix))).collect();
    let mut violations = Vec::new();
    let mut in_code_block = false;
    // Carried across lines, so that a phrase is detected even if it wraps.
    let mut previous_token = String::new();
    for (index, line) in text.lines().enumerate() {
        if line.contains("serde(") && (line.contains("rename") || line.contains("alias")) {
            continue;
        }
        let mut line = without_stored_names(line.trim());
        if path.starts_with("crates/data-migrate/") {
            // The string literals of this crate reproduce text that an old build stored.
            line = strip_delimited(&line, '"');
        }
        if line.starts_with("```") {
            in_code_block = !in_code_block;
        }
        let mut report = |term: &str, replacement| {
            violations.push(Violation { line: index + 1, term: term.to_owned(), replacement });
        };

        for token in tokenize(line.trim_start_matches(['/', '!', '*'])) {
            for term in [&token, &format!("{previous_token} {token}")] {
                if let Some(replacement) = REPLACEMENTS.get(term.as_str()) {
                    report(term, *replacement);
                }
            }
            if let Some((_, _, replacement)) = reserved.iter().find(|(words, ..)| words.contains(&token.as_str())) {
                report(&token, *replacement);
            }
            previous_token = token;
        }
        let prose = if is_markdown && !in_code_block { line.clone() } else { comments_and_messages(&line) };
        for word in strip_delimited(&prose, '`').to_lowercase().split_whitespace() {
            let word = word.trim_matches(|letter| ".,:;!?()[]*|\"'".contains(letter)).trim_end_matches("'s");
            if BANNED_IN_PROSE.0.contains(&word) {
                report(word, BANNED_IN_PROSE.1);
            }
        }
        if is_empty_doc_comment(&line) {
            report(&line, EMPTY_COMMENT_ADVICE);
        }
    }
    violations
}

/// Exempts this file, third-party code, and `legacy` modules, whose text released peers match on.
fn is_exempt(path: &str) -> bool {
    let module_path = Path::new(path).with_extension("");
    path == "tests/house/words.rs" || module_path.iter().any(|name| name == "vendor" || name == "legacy")
}

/// Removes the code spans and string literals that consist of one of `STORED_NAMES`, so that they are not reported.
fn without_stored_names(line: &str) -> String {
    let mut line = line.to_owned();
    for name in STORED_NAMES {
        for quote in ["`", "\\\"", "\""] {
            line = line.replace(&format!("{quote}{name}{quote}"), &quote.repeat(2));
        }
    }
    line
}

/// Removes the text between each pair of `delimiter`s.
fn strip_delimited(line: &str, delimiter: char) -> String {
    line.split(delimiter).step_by(2).collect::<Vec<_>>().join(" ")
}

/// Returns the prose in a line of code: its comment, and its string literals of more than one word.
fn comments_and_messages(line: &str) -> String {
    if line.starts_with("//") || line.starts_with("/*") || line.starts_with("* ") {
        return line.to_owned();
    }
    let (code, comment) = line.split_once(" // ").unwrap_or((line, ""));
    let mut parts: Vec<_> = code.split('"').skip(1).step_by(2).filter(|literal| literal.contains(' ')).collect();
    parts.push(comment);
    parts.join(" ")
}

/// Splits text into lowercase words at whitespace, `_` and camel case boundaries. Any other character that is not a
/// letter becomes its own token, so a phrase never matches across punctuation.
fn tokenize(text: &str) -> Vec<String> {
    let letters: Vec<char> = text.chars().collect();
    let mut spaced = String::new();
    for (index, &letter) in letters.iter().enumerate() {
        let follows_lowercase = index > 0 && letters[index - 1].is_lowercase();
        let precedes_lowercase = letters.get(index + 1).is_some_and(|next| next.is_lowercase());
        if letter == '_' {
            spaced.push(' ');
        } else if !letter.is_alphabetic() {
            spaced.extend([' ', letter, ' ']);
        } else if letter.is_uppercase() && (follows_lowercase || precedes_lowercase) {
            spaced.extend([' ', letter]);
        } else {
            spaced.push(letter);
        }
    }
    spaced.split_whitespace().map(str::to_lowercase).collect()
}

/// Detects doc comments such as "Which.", "Which one." and "Its name.".
fn is_empty_doc_comment(line: &str) -> bool {
    let Some(sentence) = line.strip_prefix("/// ").and_then(|comment| comment.strip_suffix('.')) else {
        return false;
    };
    let words: Vec<_> = sentence.split(' ').collect();
    matches!(
        words[..],
        ["Which" | "What" | "Who" | "Whose" | "Why" | "How" | "Where" | "When"]
            | ["Which", "one" | "ones"]
            | ["How", "many" | "much" | "long"]
            | ["Its" | "Their", _]
    )
}

/// Asserts that checking `text` as the file `path` reports exactly the `expected` terms.
#[track_caller]
fn assert_terms(path: &str, text: &str, expected: &[&str]) {
    let terms: Vec<_> = check(path, text).into_iter().map(|violation| violation.term).collect();
    assert_eq!(terms, expected, "{path}: {text}");
}

#[test]
fn banned_words_are_detected_in_identifiers_and_across_lines() {
    assert_terms("a.rs", "const MAX_PATIENCE: TLSStranger = startWish();", &["patience", "stranger", "wish"]);
    assert_terms("a.rs", "fn owner_lets_go() {}\n/// The task goes\n/// on.", &["lets go", "goes on"]);
    assert_terms("a.md", "A shallow swish. If so, many fail. It goes only once.", &[]);
    assert_eq!(check("a.js", "\n// Whoever calls.")[0].line, 2);
}

#[test]
fn reserved_words_are_banned_only_where_they_would_mean_something_else() {
    assert_terms("control/src/workers/queue.rs", "struct Delivery; // No right.", &["delivery", "no right"]);
    assert_terms("worker/src/socket/outbox.rs", "struct Delivery;", &[]);
    assert_terms("crates/state/src/webhooks.rs", "#[serde(rename = \"delivery\")]", &[]);
}

#[test]
fn folder_is_banned_only_in_prose() {
    assert_terms("a.md", "The **folder's** size. Folders.", &["folder", "folders"]);
    assert_terms("a.rs", "/// A folder.\nfail(\"no such folder\"); // Two folders.", &["folder", "folder", "folders"]);
    assert_terms("a.md", "Set `folder`.\n```toml\nfolder = \"/backups\"\n```\nA subfolder.", &["subfolder"]);
    assert_terms("a.rs", "let folder: DataFolder = get(\"folder\", \"set snapshots.folder to {folder}\");", &[]);
}

#[test]
fn empty_doc_comments_are_detected() {
    assert_terms("a.rs", "    /// Which.\n/// Its name.\n/// Why the task failed.", &["/// Which.", "/// Its name."]);
}

#[test]
fn stored_names_and_exempt_files_are_allowed() {
    assert_terms("a.rs", "#[serde(default, rename = \"patience\")]\n/// Stored as `wish`.\nget(\"wish\");", &[]);
    assert_terms("a.md", "`Wish` and `patience` are not stored names.", &["wish", "patience"]);
    assert_terms("crates/data-migrate/src/a.rs", "let wish = \"it goes on\";", &["wish"]);
    for path in ["src/legacy.rs", "src/legacy/a.rs", "ui/vendor/a.js", "tests/house/words.rs"] {
        assert_terms(path, "patience", &[]);
    }
}
