//! Translates selectors of build 650837d, such as `core;group=a;master, !node=edge-7`, to the current grammar.

use longshore_wire::NodeId;

const MAX_SELECTOR_BYTES: usize = 4096;
/// Words that refer to a node field unless they are quoted.
const NODE_FIELDS: [&str; 7] = ["name", "id", "short_id", "role", "state", "wanted", "version"];

/// Translates an old selector. Returns `None` if build 650837d would have rejected it.
pub(crate) fn translate(old: &str) -> Option<String> {
    if old.len() > MAX_SELECTOR_BYTES {
        return None;
    }
    if old.trim().is_empty() {
        return Some(String::new());
    }
    let terms = old.split(',').map(translate_term).collect::<Option<Vec<_>>>()?;
    Some(terms.join(" && "))
}

/// Translates one comma-separated term, which a leading `!` negates as a whole.
fn translate_term(old: &str) -> Option<String> {
    let Some(negated) = old.trim().strip_prefix('!') else {
        return Some(translate_conditions(old.trim())?.join(" && "));
    };
    Some(match translate_conditions(negated.trim())?.as_slice() {
        [one] => format!("!{one}"),
        all => format!("!({})", all.join(" && ")),
    })
}

/// Translates `node=NAME` or `item;key=value;…` into conditions that must all hold.
fn translate_conditions(term: &str) -> Option<Vec<String>> {
    if let Some(node) = term.strip_prefix("node=") {
        let node = trim_non_empty(node).filter(|node| !node.contains([';', '!', '=']))?;
        let id = node.to_ascii_uppercase().parse::<NodeId>();
        let name = format!("name={}", quote_if_needed(&crate::records::sanitize_name(node)));
        let condition = match id {
            Ok(id) => format!("(id={id} || {name})"),
            Err(_) => name,
        };
        return Some(vec![condition]);
    }
    let mut parts = term.split(';');
    let item = trim_non_empty(parts.next()?).filter(|item| !item.contains(['=', '!']))?;
    let label = |key| Some(quote_if_needed(&format!("{item};{}", trim_non_empty(key)?)));
    let keys = parts.map(|part| match part.split_once('=') {
        Some((key, value)) => Some(format!("{}={}", label(key)?, quote_if_needed(trim_non_empty(value)?))),
        None => label(part),
    });
    let keys = keys.collect::<Option<Vec<_>>>()?;
    Some(if keys.is_empty() { vec![quote_if_needed(item)] } else { keys })
}

/// Trims whitespace; `None` if nothing remains.
fn trim_non_empty(text: &str) -> Option<&str> {
    Some(text.trim()).filter(|text| !text.is_empty())
}

/// Quotes a word of a selector if it has special characters, or would otherwise refer to a node field.
fn quote_if_needed(text: &str) -> String {
    if text.chars().all(|c| c.is_alphanumeric() || "-_.;".contains(c)) && !NODE_FIELDS.contains(&text) {
        return text.to_owned();
    }
    let quote = if text.contains('"') { '\'' } else { '"' };
    format!("{quote}{text}{quote}")
}
