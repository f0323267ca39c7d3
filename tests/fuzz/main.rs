//! Runs the fuzz targets on their corpora and on mutations of them. The run is bounded and deterministic, and works on
//! any toolchain.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod seeds;
#[path = "targets/all.rs"]
mod targets;

use std::path::Path;

const MUTATIONS_PER_INPUT: u64 = 40;

/// A deterministic random number generator (xorshift64*).
struct Rng(u64);

impl Rng {
    /// Returns a random number in `0..limit`, or 0 if `limit` is 0.
    fn below(&mut self, limit: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        let number = self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33;
        usize::try_from(number).unwrap() % limit.max(1)
    }

    /// Returns a copy of `input` after a few random truncations, insertions, duplications or byte changes.
    fn mutate(&mut self, input: &[u8]) -> Vec<u8> {
        let mut bytes = input.to_vec();
        for _ in 0..=self.below(3) {
            let at = self.below(bytes.len());
            match self.below(5) {
                0 => bytes.truncate(at),
                1 => bytes.insert(at.min(bytes.len()), u8::try_from(self.below(256)).unwrap()),
                2 => bytes.extend_from_within(at..),
                _ if bytes.is_empty() => {}
                3 => bytes[at] ^= 1 << self.below(8),
                _ => bytes[at] = [0, 1, 0x7f, 0x80, 0xff][self.below(5)],
            }
        }
        bytes
    }
}

#[test]
fn every_target_passes_on_its_corpus_and_mutations() {
    for (name, run) in targets::ALL {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("crates/fuzz/corpus").join(name);
        let mut files: Vec<_> = std::fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path()).collect();
        files.sort();
        assert!(!files.is_empty(), "{name} has no corpus");
        let mut inputs = 0;
        for (number, file) in files.iter().enumerate() {
            let input = std::fs::read(file).unwrap();
            let mut rng = Rng(u64::try_from(number).unwrap() + 1);
            let mutations =
                std::iter::repeat_with(|| rng.mutate(&input)).take(usize::try_from(MUTATIONS_PER_INPUT).unwrap());
            for bytes in std::iter::once(input.clone()).chain(mutations.collect::<Vec<_>>()) {
                inputs += 1;
                std::panic::catch_unwind(|| run(&bytes))
                    .unwrap_or_else(|_| panic!("target {name}, from {}: {bytes:02x?}", file.display()));
            }
        }
        println!("{name}: {inputs} inputs");
    }
}

/// With `WRITE_SEEDS=1`, rewrites the seed files first. Inputs that the fuzzer has found are not touched.
#[test]
fn seeds_match_the_current_messages() {
    let seeds = seeds::seeds();
    for (name, _) in targets::ALL {
        assert!(seeds.iter().any(|(target, seeds)| target == name && !seeds.is_empty()), "no seeds for {name}");
    }
    for (target, seeds) in seeds {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("crates/fuzz/corpus").join(target);
        for (number, bytes) in seeds.iter().enumerate() {
            let file = dir.join(format!("seed-{number:02}"));
            if std::env::var_os("WRITE_SEEDS").is_some() {
                std::fs::create_dir_all(&dir).unwrap();
                std::fs::write(&file, bytes).unwrap();
            }
            let on_disk = std::fs::read(&file).unwrap_or_default();
            assert!(
                on_disk == *bytes,
                "{} is out of date; run `WRITE_SEEDS=1 cargo test --test fuzz seeds`",
                file.display()
            );
        }
    }
}

#[test]
fn the_corpora_stay_small() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("crates/fuzz/corpus");
    let mut bytes = 0;
    for target in std::fs::read_dir(&dir).unwrap() {
        let target = target.unwrap();
        assert!(targets::ALL.iter().any(|(name, _)| target.file_name() == *name), "{target:?} is not a fuzz target");
        bytes +=
            std::fs::read_dir(target.path()).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>();
    }
    assert!(bytes <= 200 * 1024, "{bytes} bytes");
}

#[test]
fn every_target_has_a_fuzz_binary() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    for (name, _) in targets::ALL {
        assert!(root.join(format!("crates/fuzz/fuzz_targets/{name}.rs")).exists(), "{name}");
    }
}
