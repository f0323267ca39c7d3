//! Runs the fuzz target over its corpus, with each input truncated and mutated at every byte.

#![allow(clippy::unwrap_used)]

mod target;

use std::fs;
use target::{format, troy};

const CORPUS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fuzz/corpus");

#[test]
fn target_does_not_panic_on_corpus_or_its_mutations() {
    for file in fs::read_dir(CORPUS).unwrap() {
        let input = fs::read(file.unwrap().path()).unwrap();
        for at in 0..input.len() {
            let mutations = [0, 0xff, input[at] ^ 1].map(|byte| [&input[..at], &[byte], &input[at + 1..]].concat());
            for bytes in mutations.iter().map(Vec::as_slice).chain([&input[..=at]]) {
                assert!(std::panic::catch_unwind(|| target::run(bytes)).is_ok(), "{bytes:02x?}");
            }
        }
    }
}

#[test]
fn each_scanner_accepts_its_seed() {
    for codec in ["avro", "binflux", "tremor", "yaml"] {
        assert!(format::scan(&fs::read(format!("{CORPUS}/{codec}")).unwrap()).contains(&codec), "{codec}");
    }
}
