//! Evaluates expressions and unwinds stacks in process, on [saved](super::saved) guests.

use super::saved::Saved;
use super::{AARCH64, Board, CORTEX_M, Guest, RISCV32, RISCV64, X86_64, line_of, sources};
use heddle_inspect::stack::backtrace;
use heddle_replay_engine::guest::LOOM_ELF;
use heddle_symbols::{ElfFile, Globals, Guest as _, Scope, Symbols};
use heddle_tests::seed;

const BOARDS: [Board; 5] = [RISCV32, RISCV64, CORTEX_M, AARCH64, X86_64];
const LEVELS: [&str; 3] = ["-O0 -gdwarf-4", "-Os", "-O2"];

pub fn evaluate(scope: &Scope, text: &str, mut saved: &Saved) -> String {
    scope.parse(text).unwrap_or_else(|error| panic!("{text}: {error}")).format(&mut saved)
}

#[test]
fn variables_agree_with_gdb() {
    let printed = Vec::from_iter(
        "mixed twice delta wide dev->level dev->halves dev->halves[1] dev->whole dev->state (int)dev->state dev-devices \
         random last_wide devices[1].next==dev sizeof(*dev) results[1]"
            .split(' '),
    );
    let commands = String::from_iter(printed.iter().map(|text| format!("output {text}\necho \\n\n")));
    let line = line_of("values.c", "@mixed") as u32;
    for (board, level) in BOARDS.into_iter().flat_map(|board| LEVELS.map(|level| (board, level))) {
        let Some(guest) = Guest::new(board) else { continue };
        let symbols = guest.symbols(&format!("{} {level} -DSEED={}", sources("values.c"), seed() as u32));
        let globals = Globals::new(&symbols, board.architecture);
        let [start] = &symbols.find_line("values.c", line).unwrap().starts[..] else { panic!("{level}") };
        for saved in guest.save(vec![(format!("tbreak values.c:{line}\ncontinue"), commands.clone()); 5]) {
            assert_eq!(saved.pc, start.pc.0, "{} {level}", board.qemu);
            let scope = Scope::of_line(&globals, saved.pc, "values.c", line);
            let values = Vec::from_iter(printed.iter().map(|text| evaluate(&scope, text, &saved)));
            assert_eq!(values, Vec::from_iter(saved.output.lines()), "{} {level}", board.qemu);
        }
    }
}

#[test]
fn line_names_a_relative_build_directory_once() {
    let symbols = Symbols::new(vec![ElfFile::parse(LOOM_ELF, None).unwrap()], None);
    let start = &symbols.find_line("loom.c", 92).unwrap().starts[0];
    assert_eq!(start.file.as_deref(), Some("replay-engine/guest/loom.c"));
}

/// The steps pass through prologues, epilogues and a recursion.
#[test]
fn backtrace_of_each_instruction_agrees_with_gdb() {
    let source = "volatile int sink; void on_tick(void) {} void on_fault(void) {}
        __attribute__((noipa)) int leaf(int n) { volatile int array[n + 1]; return array[n] = n; }
        __attribute__((noipa)) int depth(int n) { sink = n ? depth(n - 1) : leaf(3); return n; }
        void run(void) { for (;;) depth(1); }";
    for (board, level) in BOARDS.into_iter().flat_map(|board| [(board, "-O0"), (board, "-O2")]) {
        let Some(guest) = Guest::new(board) else { continue };
        guest.write("main.c", source);
        let symbols = guest.symbols(&format!("main.c {level}"));
        let moves = ["tbreak *depth\ncontinue"].into_iter().chain(["stepi"; 40]);
        for saved in guest.save(moves.map(|to_stop| (to_stop.into(), "frame apply all -c p/x $pc".into()))) {
            let found = backtrace(&symbols, saved.cpu(), |address, out| (&saved).read(address, out));
            // The startup code has no unwind table.
            let depth =
                found.frames.iter().position(|frame| frame.function.as_deref() == Some("run")).unwrap() + 1;
            let pcs = Vec::from_iter(found.frames[..depth].iter().map(|frame| format!("{:#x}", frame.pc.0)));
            let expected = heddle_tests::gdb::values(&saved.output);
            assert_eq!(pcs, expected[..depth], "{} {level}: {}", board.qemu, saved.output);
            assert!(found.frames[..depth].iter().all(|frame| !frame.guessed), "{:?}", found.frames);
        }
    }
}

/// gdb shows garbage there, so the expected values are those in the source.
#[test]
fn arguments_are_found_before_the_prologue() {
    let calls = [
        ("large", "a: 8, b: {a = 4, b = -5}, retval: {a = 8, b = 4, c = -5}"),
        (
            "many",
            "a: -1, b: -8589934592, c: true, d: {a = 4, b = -5}, e: 65535, f: 30064771072, g: {a = 8, b = 4, c = -5}, \
             h: -9, i: 10, j: 11, k: 4294967295, retval: -8589934593",
        ),
        ("small", "a: 7, retval: {a = 7, b = -2}"),
        ("floats", "a: 1.5, b: 2, c: -0.1, d: 0.3, retval: -0.1"),
    ];
    let boards = [CORTEX_M, RISCV32].into_iter().chain(super::WITH_FLOATS);
    for (board, level) in boards.flat_map(|board| [(board, "-O0"), (board, "-O2")]) {
        let Some(guest) = Guest::new(board) else { continue };
        let symbols =
            guest.symbols(&format!("{level} -fno-optimize-sibling-calls {}", sources("conventions.c")));
        let globals = Globals::new(&symbols, board.architecture);
        let moves = calls
            .iter()
            .flat_map(|(name, _)| [format!("tbreak *{name}\ncontinue"), "up\ntbreak *$pc\ncontinue".into()]);
        let stops = guest.save(moves.map(|to_stop| (to_stop, String::new())));
        for ((name, expected), [entry, exit]) in calls.iter().zip(stops.as_chunks().0) {
            let values = Scope::of_call(&globals, entry.pc).default_values().into_iter();
            let values = values
                .map(|(name, value)| format!("{name}: {}", value.capture(&mut &*entry).format(&mut &*exit)));
            assert_eq!(Vec::from_iter(values).join(", "), *expected, "{name} on {} {level}", board.qemu);
        }
    }
}

#[test]
fn expressions_agree_with_the_compiler() {
    let expressions = Vec::from_iter(
        "1+2*3<<1|64^3&6 k/2 k%4 k>>1 u>>1 k<u u==-1 u+1 -u ~c c<<4 (char)c (short)70000 (uint8_t)k (bool)256 !p p&&!k||c \
         k<1u k<1l k<0xffffffff k<4294967295 010+0b11+'a'+'\\n' 1ll<<40 sizeof(long) sizeof(grid[1]) sizeof(*p) grid[1][2] \
         *(*grid+4) p[-1] *(1+p) p-grid[0] (char*)p-(char*)grid bits.low-9 bits.high (&bits)->wide>>30 (k)-1 (word)-1 \
         RED+BLUE k<RED hook==on_tick hook!=&on_fault -BLUE (int)(2.5e-1*10) 7/2.0>3 (char)c=='\\xc8'"
            .split(' '),
    );
    let stores =
        expressions.iter().enumerate().map(|(index, text)| format!("results[{index}] = ({text});\n"));
    let source = format!(
        "void on_tick(void) {{}} void on_fault(void) {{}}
        typedef _Bool bool; typedef unsigned char uint8_t; typedef unsigned short word; enum {{ RED = 2, BLUE }} colour;
        int k = -7; unsigned u = -1; unsigned char c = 200; word w; short grid[2][3] = {{1, 2, 3, 4, 5, 6}}, *p = &grid[1][1];
        struct {{ unsigned low : 3; int high : 7; long long wide : 40; }} bits = {{5, -20, -(1ll << 36)}};
        void (*hook)(void) = on_tick; long long results[64]; __attribute__((noipa)) void done(int ignored) {{ finish(); }}
        void run(void) {{ {} done(0); }}",
        String::from_iter(stores)
    );
    for board in BOARDS {
        let Some(guest) = Guest::new(board) else { continue };
        guest.write("main.c", &source);
        let symbols = guest.symbols("main.c");
        let globals = Globals::new(&symbols, board.architecture);
        let commands = format!("set print repeats 0\noutput results[0]@{}", expressions.len());
        let saved = &guest.save([("tbreak *done\ncontinue".into(), commands)])[0];
        let scope = Scope::of_call(&globals, saved.pc);
        let results = Vec::from_iter(saved.output.trim_matches(['{', '}']).split(", "));
        assert_eq!(results.len(), expressions.len());
        for (text, expected) in expressions.iter().zip(results) {
            assert_eq!(
                evaluate(&scope, &format!("(int64_t)({text})"), saved),
                expected,
                "{text} on {}",
                board.qemu
            );
        }
        assert_eq!(evaluate(&scope, "k/0", saved), "<undefined>");
    }
}

#[test]
fn mistakes_are_explained() {
    let Some(guest) = Guest::new(RISCV64) else { return };
    let symbols = guest.symbols(&format!("{} -DSEED=1", sources("values.c")));
    let globals = Globals::new(&symbols, RISCV64.architecture);
    for (function, condition, reason) in [
        ("update", "dev->stat", "device has no field stat; the most similar are state"),
        ("update", "delt", "the names here are dev, delta, wide, retval"),
        ("update", "mixed", "mixed has no value yet"),
        ("update", "delta=1", "use =="),
        ("update", "dev<0", "never negative"),
        ("update", "*dev", "found a structure"),
        ("update", "(delta", "expected `)` at the end"),
        ("run", "retval", "the function has no retval"),
    ] {
        let scope = Scope::of_call(&globals, symbols.find_functions(function).unwrap()[0]);
        let error = scope.parse_condition(condition).err().expect(condition).to_string();
        assert!(error.contains(reason), "{condition}: {error}");
    }
}
