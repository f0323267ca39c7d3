//! libFuzzer entry point for `tests/fuzz/targets/segment.rs`.
#![no_main]

#[path = "../../../tests/fuzz/targets/all.rs"]
#[allow(dead_code)] // Each fuzz binary uses only one of the targets.
mod targets;

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::segment::run(data));
