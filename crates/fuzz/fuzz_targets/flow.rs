//! libFuzzer entry point for `troy/tests/fuzz/target.rs`.
#![no_main]

#[path = "../../../troy/tests/fuzz/target.rs"]
mod target;

// The included sources import these modules from the crate root.
use target::{format, troy};

libfuzzer_sys::fuzz_target!(
    // The Avro scanner catches panics of its schema parser, on which the fuzzer's hook would abort.
    init: drop(std::panic::take_hook()),
    |data: &[u8]| target::run(data)
);
