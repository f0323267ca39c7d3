//! The names, numbers and limits that the document lists.

use super::*;

/// Returns the message classes (request type names) listed in the table under a heading.
fn classes(heading: &str, column: usize) -> BTreeSet<String> {
    let table = tables(heading).into_iter().next().unwrap();
    let names = |row: &Vec<String>| row[column].split('`').map(str::to_owned).collect::<Vec<_>>();
    let all = table[1..].iter().flat_map(names);
    all.filter(|name| !name.is_empty() && name.chars().all(|ch| ch.is_ascii_lowercase() || "._".contains(ch))).collect()
}

#[test]
fn every_class_is_documented() {
    let code = include_str!("../../src/class.rs").lines().filter_map(|line| {
        let (_, value) = line.strip_prefix("pub const ")?.split_once(" = \"")?;
        Some(value.trim_end_matches("\";").to_owned()).filter(|class| !class.ends_with('.'))
    });
    let mut documented = classes("## Messages", 3);
    documented.extend(classes("## Messages between control nodes", 1));
    assert_eq!(documented, code.collect());
}

#[test]
fn reject_codes_are_documented() {
    let documented = rows("### reject").into_iter().filter_map(|row| Some((row[0].parse().ok()?, row[1].clone())));
    let documented: Vec<(u16, String)> = documented.collect();
    let known = (0..=1000_u16).map(|number| (number, RejectCode::from(number)));
    let known = known.filter(|(_, code)| !matches!(code, RejectCode::Other(_)));
    assert_eq!(documented, known.map(|(number, code)| (number, format!("{code:?}"))).collect::<Vec<_>>());
}

#[test]
fn frame_kinds_are_documented() {
    let documented: Vec<(String, String, String)> = rows("## Session")
        .into_iter()
        .filter(|row| row[0].parse::<u8>().is_ok())
        .map(|row| (row[0].clone(), row[1].clone(), row[3].clone()))
        .collect();
    let known = Kind::ALL
        .into_iter()
        .map(|kind| ((kind as u8).to_string(), format!("{kind:?}"), kind.max_payload().to_string()));
    assert_eq!(documented, known.collect::<Vec<_>>());
}

#[test]
fn failure_codes_are_documented() {
    let next_code = |code: Code| match code {
        Code::Invalid => Code::NotFound,
        Code::NotFound => Code::Conflict,
        Code::Conflict => Code::TooLarge,
        Code::TooLarge => Code::Unsupported,
        Code::Unsupported => Code::NotReady,
        Code::NotReady => Code::NotConnected,
        Code::NotConnected => Code::StaleEpoch,
        Code::StaleEpoch => Code::NotOwner,
        Code::NotOwner => Code::NoQuorum,
        Code::NoQuorum => Code::Unavailable,
        Code::Unavailable => Code::Busy,
        Code::Busy => Code::Timeout,
        Code::Timeout => Code::Unauthenticated,
        Code::Unauthenticated => Code::Forbidden,
        Code::Forbidden => Code::Corrupt,
        Code::Corrupt => Code::NoSpace,
        Code::NoSpace => Code::Forgotten,
        Code::Forgotten => Code::Internal,
        Code::Internal | Code::Other => Code::Other,
    };
    let known = std::iter::successors(Some(Code::Invalid), |code| Some(next_code(*code)));
    let known = known.take_while(|code| *code != Code::Other).map(|code| code.name().to_owned());
    assert_eq!(first_column("### Failure", "code"), known.collect());
}

#[test]
fn limits_ports_and_states_are_documented() {
    let limits = rows("## Limits and deadlines");
    let number = |what: &str| {
        let row = limits.iter().find(|row| row[0].starts_with(what)).unwrap_or_else(|| panic!("no limit '{what}'"));
        row[1].split(' ').next().unwrap().parse::<usize>().unwrap()
    };
    assert_eq!(number("handshake message"), MAX_MESSAGE_BYTES);
    assert_eq!(number("request, reply, notification"), frame::MAX_MESSAGE_BYTES);
    assert_eq!(number("data frame"), frame::MAX_DATA_BYTES);
    assert_eq!(number("credit at the start"), frame::INITIAL_WINDOW_BYTES as usize);
    assert!(DOCUMENT.contains(&format!("| `nonce` | bytes, {NONCE_BYTES} |")));
    assert_eq!((MIN_ITERATIONS, MAX_ITERATIONS), (4096, 5_000_000));
    assert!(DOCUMENT.contains("PBKDF2 rounds of the credential, 4,096 to 5,000,000"));
    assert!(DOCUMENT.contains(&format!("protocol version {VERSION}.")));
    let ports = rows("## Byte streams");
    for transport in Transport::ALL {
        let row = ports.iter().find(|row| row[0] == transport.name()).unwrap();
        assert!(row[1].starts_with(&transport.default_port().to_string()), "{row:?}");
    }
    for state in ["ready", "standby", "stopping", "stopped"] {
        assert!(serde_json::from_value::<NodeState>(state.into()).is_ok());
    }
    let states = rows("### TaskStatus").into_iter().find(|row| row[0] == "state").unwrap();
    for state in states[2].split(", ") {
        let state = state.trim_matches('`');
        assert!(serde_json::from_value::<TaskState>(state.into()).is_ok(), "{state}");
    }
}
