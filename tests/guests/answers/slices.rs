//! A guest whose function `check` evaluates the array in the file EXPRESSIONS, and stores it in `results`.
#![no_std]
#![allow(warnings)]

use core::hint::black_box;

#[derive(Clone, Copy, PartialEq)]
pub enum Light {
    Idle = 3,
    Busy = 9,
}

pub struct Point {
    x: i32,
    y: i32,
}

#[unsafe(no_mangle)]
static mut results: [i64; 64] = [0; 64];
#[unsafe(no_mangle)]
static mut FLAGS: u32 = 6;
static mut COUNT: u32 = 1;

pub mod net {
    use super::{FLAGS, Light, Point, black_box};
    static mut COUNT: u32 = 50;

    #[inline(never)]
    pub unsafe fn check(v: &[i16], s: &str, r: &i32, same: &i32, a: &[u8; 3], p: &Point, t: (u8, (i32, u64)), byte: u8, light: Light) {
        let values = include!(env!("EXPRESSIONS"));
        core::ptr::copy_nonoverlapping(values.as_ptr(), (&raw mut super::results).cast(), values.len());
        black_box((v, s, r, same, a, p, t, byte, light, &raw mut COUNT, &raw mut FLAGS)); // @stored
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn run() {
    // The compiler uses the SSE registers.
    core::arch::asm!("mov cr4, {}", in(reg) 0x220u64);
    black_box(&raw mut COUNT);
    let [first, second] = black_box([-5, -5]);
    net::check(&[4, -7, 8], "hello", &first, &second, &[1, 2, 3], &Point { x: 1, y: 2 }, (9, (-3, 1 << 40)), 0xf0, Light::Busy);
    loop {}
}
