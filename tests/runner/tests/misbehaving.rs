//! Tests that misbehave on purpose. `tests/runner/self-test` runs them to check that `./test` contains them.
#![allow(clippy::disallowed_methods, clippy::unwrap_used)]

use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

#[test]
#[ignore = "run by ./test runner"]
fn hangs() {
    sleep(Duration::from_secs(600));
}

/// Passes if nothing stops it.
#[test]
#[ignore = "run by ./test runner"]
fn allocates_a_gibibyte() {
    let mut blocks = vec![];
    for _ in 0..128 {
        blocks.push(vec![1_u8; 8 << 20]);
        sleep(Duration::from_millis(10));
    }
    sleep(Duration::from_secs(10));
    std::hint::black_box(blocks);
}

#[test]
#[ignore = "run by ./test runner"]
fn leaves_a_daemon_and_a_mount() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/litter");
    assert!(Command::new(script).status().unwrap().success());
}

#[test]
#[ignore = "run by ./test runner"]
fn is_left_out() {
    println!("left out: nobody has asked for it");
}

#[test]
#[ignore = "run by ./test runner"]
fn lacks_a_program() {
    println!("left out: nobody has asked for one variant");
    println!("skipped: it is not installed");
}
