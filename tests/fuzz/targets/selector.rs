//! Fuzzes selectors, which operators type and every control node parses again during apply.

use longshore_state::Selector;

/// Fuzzes selector parsing. The stored form of a selector must mean the same as the text that it was parsed from.
pub(crate) fn run(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    // An older release may have stored any text.
    let _ = Selector::parse_for_flow(&text);
    let Ok(typed) = Selector::parse(&text) else { return };
    let stored = typed.to_string();
    assert_eq!(Selector::parse(&stored).expect("the server accepts what the client sends"), typed);
    match Selector::parse_for_flow(&stored) {
        Ok(read) => assert_eq!(read, typed),
        Err(failure) => assert!(failure.message.contains("cannot use `state`"), "{failure}"),
    }
}
