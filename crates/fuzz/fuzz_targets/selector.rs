//! The fuzzer's entry to `tests/fuzz/targets/selector.rs`.
#![no_main]

#[path = "../../../tests/fuzz/targets/all.rs"]
#[allow(dead_code)] // each program runs one of them
mod targets;

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::selector::run(data));
