//! Tests every format's decoder with seeded mutations of valid examples. The targets in `fuzz/` run the same
//! checks.

use bytes::Bytes;
use heddle_replay_engine::guest;
use heddle_replay_engine::machine::loader::{self, Images};
use heddle_replay_engine::machine::{Exit, MachineVersion, NullHost};
use heddle_tests::formats::mutate::mutate;
use heddle_tests::formats::{FORMATS, Format};
use heddle_tests::{count, root};
use rand::SeedableRng;
use rand::rngs::ChaCha8Rng;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// The maximum number of input bytes to print after a panic.
const SHOWN_BYTES: usize = 2048;

/// Checks one input, and returns whether the decoder accepted it. After a panic, prints the input and returns
/// `None`.
fn run(format: &Format, description: &str, bytes: &[u8]) -> Option<bool> {
    let accepted = catch_unwind(AssertUnwindSafe(|| (format.check)(bytes)));
    if accepted.is_err() {
        let hex: String = bytes.iter().take(SHOWN_BYTES).map(|byte| format!("{byte:02x}")).collect();
        let more = if bytes.len() > SHOWN_BYTES { "..." } else { "" };
        println!("{} panicked at {description}: {} bytes {hex}{more}", format.name, bytes.len());
    }
    accepted.ok()
}

/// Checks `count` mutations on two threads. Returns the number of accepted inputs and the seeds that caused a
/// panic.
fn mutations(format: &Format, from: u64, count: u64) -> (u64, Vec<u64>) {
    let seeds = (format.seeds)();
    let next = AtomicU64::new(from);
    let accepted = AtomicU64::new(0);
    let failed = Mutex::new(vec![]);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= from + count || failed.lock().unwrap().len() >= 5 {
                        return;
                    }
                    let bytes = mutate(&mut ChaCha8Rng::seed_from_u64(seed), &seeds);
                    match run(format, &format!("seed {seed}"), &bytes) {
                        Some(true) => _ = accepted.fetch_add(1, Ordering::Relaxed),
                        Some(false) => {}
                        None => failed.lock().unwrap().push(seed),
                    }
                }
            });
        }
    });
    (accepted.into_inner(), failed.into_inner().unwrap())
}

#[test]
fn decoders_accept_encoder_output() {
    for format in FORMATS {
        let seeds = (format.seeds)();
        assert!(!seeds.is_empty(), "{} has no example", format.name);
        for (i, seed) in seeds.iter().enumerate() {
            let accepted = run(format, &format!("example {i}"), seed);
            assert_eq!(accepted, Some(true), "{}: example {i} is refused", format.name);
        }
    }
}

#[test]
fn elf_examples_have_architectural_test_symbols() {
    let format = FORMATS.iter().find(|format| format.name == "elf").unwrap();
    let mut found = 0;
    for seed in (format.seeds)().into_iter().filter(|seed| loader::signature(seed).is_some()) {
        let images = Images { kernel: Some(Bytes::from(seed)), ..Images::default() };
        let mut machine = loader::build(MachineVersion::NEWEST, &guest::spec(), &images).unwrap();
        while machine.run(100, &mut NullHost) == Exit::Work {}
        assert_eq!(machine.exit_code(), Some(0), "the example must exit through tohost");
        found += 1;
    }
    assert!(found > 0);
}

#[test]
fn decoders_do_not_panic_on_mutated_input() {
    let only_seed: Option<u64> = std::env::var("HEDDLE_SEED").ok().map(|seed| seed.parse().unwrap());
    let all = count(3_000, 200_000);
    let mut found = vec![];
    for format in FORMATS {
        let (from, count) = only_seed.map_or((0, all / format.cost), |seed| (seed, 1));
        let (accepted, failed) = mutations(format, from, count);
        println!("{}: {count} mutations, {accepted} accepted", format.name);
        found.extend(failed.into_iter().map(|seed| format!("{} at seed {seed}", format.name)));
    }
    let again = "to repeat one seed, run HEDDLE_SEED=N ./test decoders_do_not_panic_on_mutated_input";
    assert!(found.is_empty(), "{}; {again}", found.join(", "));
}

#[test]
fn decoders_do_not_panic_on_empty_or_garbage_input() {
    for format in FORMATS {
        for bytes in [vec![], vec![0; 100_000], vec![0xff; 100_000], vec![b'['; 10_000]] {
            let description = format!("{} times {:?}", bytes.len(), bytes.first());
            assert!(run(format, &description, &bytes).is_some(), "{}: {description}", format.name);
        }
    }
}

/// Writes the fuzzing corpus to `HEDDLE_CORPUS`, a path relative to the workspace root, or to a temporary
/// directory if that is unset.
#[test]
fn seeds_are_written() {
    let temporary = tempfile::tempdir().unwrap();
    let given = std::env::var_os("HEDDLE_CORPUS");
    let corpus = given.map_or_else(|| temporary.path().to_path_buf(), |dir| root().join(dir));
    for format in FORMATS {
        let dir = corpus.join(format.name);
        std::fs::create_dir_all(&dir).unwrap();
        for (i, seed) in (format.seeds)().iter().enumerate() {
            std::fs::write(dir.join(format!("seed-{i}")), seed).unwrap();
        }
        assert!(std::fs::read_dir(&dir).unwrap().count() > 0, "{}: the corpus is empty", format.name);
    }
}

#[test]
fn every_format_has_a_fuzz_target() {
    let dir = root().join("fuzz");
    let manifest = std::fs::read_to_string(dir.join("Cargo.toml")).unwrap();
    for format in FORMATS {
        let file = format!("fuzz_targets/{}.rs", format.name);
        let target = std::fs::read_to_string(dir.join(&file)).unwrap();
        assert!(target.contains(&format!("\"{}\"", format.name)), "{file} checks another format");
        assert!(manifest.contains(&format!("path = \"{file}\"")), "fuzz/Cargo.toml does not name {file}");
    }
    assert_eq!(std::fs::read_dir(dir.join("fuzz_targets")).unwrap().count(), FORMATS.len());
}
