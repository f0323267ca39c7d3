//! No message or page advises deleting a node's files: an operator in trouble follows it, and they may be the only copy.

use super::{files, root};

/// Phrases of such advice, in lower case. Advise moving the directory aside, or using another one.
const DESTRUCTIVE_ADVICE: &[&str] = &[
    "an empty node.data_dir",
    "clear the directory",
    "delete it once",
    "delete its data directory",
    "delete the data directory",
    "delete the directory and",
    "delete the original",
    "empty its ",
    "empty the data director",
    "empty the directory",
    "empty this ",
    "remove its data directory",
    "remove the whole data",
    "rm -rf /var",
    "wipe ",
];

#[test]
fn no_message_or_page_advises_deleting_data() {
    let mut found = Vec::new();
    for file in [files(&root(), "rs"), files(&root().join("docs"), "md")].concat() {
        let path = file.strip_prefix(root()).expect("the file is in the workspace").display().to_string();
        if path.contains("tests") {
            continue;
        }
        let text = std::fs::read_to_string(&file).expect("a source file is readable").to_lowercase();
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        // Join the lines, because a message may be wrapped anywhere.
        let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
        let words: Vec<&str> = lines.flat_map(str::split_whitespace).filter(|word| *word != "\\").collect();
        let joined = words.join(" ");
        let phrases = DESTRUCTIVE_ADVICE.iter().filter(|phrase| joined.contains(**phrase));
        found.extend(phrases.map(|phrase| format!("{path}: {phrase}")));
    }
    assert!(found.is_empty(), "advise moving the data aside instead: {found:#?}");
}
