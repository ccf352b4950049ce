//! Mutates valid inputs in ways that commonly expose decoder bugs.

use rand::rngs::ChaCha8Rng;
use rand::{Rng, RngExt};

/// The maximum length of a mutated input.
const BYTES_MAX: usize = 4 << 20;
/// Boundary values that tend to cause overflows, and JSON delimiters.
const BYTES: [u8; 8] = [0, 1, 0x7f, 0x80, 0xfe, 0xff, b'"', b'{'];
const NUMBERS: [u64; 10] =
    [0, 1, 0x7f, 0xffff, i32::MAX as u64, u32::MAX as u64, 1 << 32, i64::MAX as u64, u64::MAX - 1, u64::MAX];

/// Picks one of the example inputs in `seeds` at random, and returns a copy with one to four mutations.
pub fn mutate(rng: &mut ChaCha8Rng, seeds: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = seeds[rng.random_range(0..seeds.len())].clone();
    for _ in 0..rng.random_range(1..=4) {
        change(rng, &mut bytes, seeds);
    }
    bytes.truncate(BYTES_MAX);
    bytes
}

fn change(rng: &mut ChaCha8Rng, bytes: &mut Vec<u8>, seeds: &[Vec<u8>]) {
    let at = random_offset(rng, bytes);
    match rng.random_range(0..10) {
        0 | 1 if !bytes.is_empty() => bytes[at] ^= 1u8 << rng.random_range(0..8u32),
        2 if !bytes.is_empty() => bytes[at] = BYTES[rng.random_range(0..BYTES.len())],
        3 if !bytes.is_empty() => {
            bytes[at] =
                if rng.random_bool(0.5) { bytes[at].wrapping_add(1) } else { bytes[at].wrapping_sub(1) };
        }
        4 => bytes.truncate(at),
        5 => {
            let mut more = vec![0; rng.random_range(1..64)];
            rng.fill_bytes(&mut more);
            bytes.extend(more);
        }
        6 => {
            let other = &seeds[rng.random_range(0..seeds.len())];
            let from = random_offset(rng, other);
            bytes.truncate(at);
            bytes.extend_from_slice(&other[from..]);
        }
        7 => {
            let end = (at + rng.random_range(1..200)).min(bytes.len());
            let copy = bytes[at..end].to_vec();
            let to = random_offset(rng, bytes);
            bytes.splice(to..to, copy);
        }
        8 => {
            let end = (at + rng.random_range(1..64)).min(bytes.len());
            bytes.drain(at..end);
        }
        _ => put_number(rng, bytes, at),
    }
}

/// Overwrites the bytes at `at` with a boundary value or the input's length, in a random width and byte
/// order.
fn put_number(rng: &mut ChaCha8Rng, bytes: &mut [u8], at: usize) {
    let number = match rng.random_range(0..NUMBERS.len() + 1) {
        i if i < NUMBERS.len() => NUMBERS[i],
        _ => bytes.len() as u64,
    };
    let len = (1usize << rng.random_range(0..4u32)).min(bytes.len() - at);
    if rng.random_bool(0.5) {
        bytes[at..at + len].copy_from_slice(&number.to_le_bytes()[..len]);
    } else {
        bytes[at..at + len].copy_from_slice(&number.to_be_bytes()[8 - len..]);
    }
}

/// Returns a random offset: anywhere, near the start, or at a non-zero byte.
fn random_offset(rng: &mut ChaCha8Rng, bytes: &[u8]) -> usize {
    if bytes.is_empty() {
        return 0;
    }
    match rng.random_range(0..3) {
        0 => rng.random_range(0..bytes.len()),
        1 => {
            let near = 1usize << rng.random_range(2..10u32);
            rng.random_range(0..bytes.len().min(near))
        }
        _ => {
            let mut tries = (0..64).map(|_| rng.random_range(0..bytes.len()));
            tries.find(|at| bytes[*at] != 0).unwrap_or(0)
        }
    }
}
