//! Fuzz checks and seed inputs for the files that queries read: symbol files and the console index.

use super::values::evaluate;
use crate::run;
use heddle_proto::compress::{compress, decompress};
use heddle_proto::query::console::ConsolePiece;
use heddle_proto::query::{Search, Subject};
use heddle_proto::v1;
use heddle_symbols::{Architecture, Cpu, ElfFile, Globals, Scope, Stack, Symbols};
use std::process::Command;

/// A program with a variable, an inlined function, and names that C++ and Rust have mangled.
const PROGRAM: &str = r#"
volatile int counter; struct loom { enum { OFF } mode : 2; char rows[2][3]; struct loom *next; } loom;
static inline __attribute__((always_inline)) void count(int step) { counter += step; }
void weave(int) __asm__("_ZN4loom5weaveEi");
void spin(void) __asm__("_ZN4loom4spin17h0123456789abcdefE");
__attribute__((noinline)) void weave(int step) { count(step); count(2); }
__attribute__((noinline)) void spin(void) { weave(counter); weave(3); }
void _start(void) { for (;;) spin(); }
"#;
/// The maximum number of functions of one file that the check looks up.
const FUNCTIONS_MAX: usize = 8;

/// A stack on which every word is the same address.
struct RepeatingStack(u64);

impl Stack for RepeatingStack {
    fn read(&mut self, _: u64, out: &mut [u8]) -> Option<()> {
        out.iter_mut().zip(self.0.to_le_bytes().into_iter().cycle()).for_each(|(out, byte)| *out = byte);
        Some(())
    }

    fn has_trap_return(&mut self, code: std::ops::Range<u64>) -> bool {
        code.start % 64 == 0
    }

    fn follows_call(&mut self, _: u64) -> bool {
        true
    }
}

/// Parses a symbol file and uses it, because the debug information is parsed only during lookups.
pub(super) fn check_symbols(bytes: &[u8]) -> bool {
    // At the second address, the file's symbols wrap around the end of the address space.
    for address in [None, Some(u64::MAX - 0x20)] {
        let Ok(file) = ElfFile::parse(bytes, address) else { return false };
        let symbols = Symbols::new(vec![file], None);
        let _ = (symbols.find_variable("counter"), symbols.find_functions("weave"));
        let globals = Globals::new(&symbols, Architecture::X86_64);
        for start in symbols.find_line("loom.c", 3).unwrap_or_default().starts.iter().take(FUNCTIONS_MAX) {
            evaluate(&Scope::of_line(&globals, start.pc.0, "loom.c", 3), "counter + OFF, *loom.next");
        }
        for range in symbols.function_ranges().take(FUNCTIONS_MAX) {
            evaluate(&Scope::of_call(&globals, range.start), "(struct loom *)arg0 + 1");
            let middle = range.start.midpoint(range.end);
            let _ = symbols.function_at(middle).map(|function| symbols.find_functions(&function.name()));
            assert_eq!(symbols.frame(middle).pc.0, middle);
            symbols.visit_statements(range, |_| {});
            for architecture in [Architecture::X86_64, Architecture::Aarch64, Architecture::Riscv32] {
                let cpu = Cpu::new(architecture, middle, std::iter::repeat(Some(0x8000)));
                symbols.backtrace(cpu, &mut RepeatingStack(middle));
            }
        }
    }
    true
}

/// Compiles the program with the host's compiler, which Rust needs as its linker anyway.
pub(super) fn symbols_seeds() -> Vec<Vec<u8>> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("loom.c"), PROGRAM).unwrap();
    let compile = |options: &str| {
        let mut cc = Command::new("cc");
        cc.current_dir(&dir).args("-O1 -nostdlib -static -Wl,-n,--build-id=none loom.c -o loom".split(' '));
        // The file must not depend on the directory, so that a seed always gives the same mutation.
        cc.arg(format!("-fdebug-prefix-map={}=/src", dir.path().display()));
        run(cc.args(options.split(' ')), b"").expect(0);
        std::fs::read(dir.path().join("loom")).unwrap()
    };
    ["-gdwarf-5", "-gdwarf-4 -fno-asynchronous-unwind-tables", "-g -gz"].map(compile).into()
}

/// Decodes a piece of the console index. Few mutations of a zstd frame are valid, so the input may also be the
/// contents of a frame.
pub(super) fn check_console(bytes: &[u8]) -> bool {
    let Some(piece) = ConsolePiece::decode(bytes).or_else(|| ConsolePiece::decode(&compress(bytes, 1)))
    else {
        return false;
    };
    assert_eq!(piece.text.len(), piece.icounts.len());
    if let Some(stored) = piece.encode() {
        assert_eq!(ConsolePiece::decode(&stored).as_ref(), Some(&piece));
    }
    if let Some(whole) = ConsolePiece::join(std::slice::from_ref(&piece), piece.from, piece.end) {
        assert_eq!(whole.text, piece.text);
    }
    let search = Search { subject: Subject::Console("o".into()), limit: Some(100), is_backward: true };
    piece.into_answers("o", &search, &v1::QueryTarget::default()).for_each(drop);
    true
}

pub(super) fn console_seeds() -> Vec<Vec<u8>> {
    let piece = |from: u64, text: &str, is_last: bool| {
        let icounts = (1..=text.len() as u64).map(|index| from + index.pow(4)).collect();
        let to = from + (1 << 30);
        let end = 1 << 40;
        ConsolePiece { from, to, end, is_last, is_approximate: from > 0, text: text.into(), icounts }
    };
    let pieces =
        [piece(0, "", false), piece(0, "boot\r\nlogin: ", true), piece(1 << 33, "Oops: no\n\nroot", false)];
    let forms = |piece: ConsolePiece| {
        let stored = piece.encode().unwrap();
        [decompress(&stored, 1 << 10).unwrap(), stored]
    };
    pieces.into_iter().flat_map(forms).collect()
}
