//! Compares the values of C++ and Rust expressions with those that the compiled guest has computed.

use super::expressions::evaluate;
use super::saved::Saved;
use super::{CORTEX_M, Guest, RISCV32, RISCV64, X86_64, line_of, sources};
use heddle_symbols::{Globals, Scope};
use heddle_tests::run;
use std::process::Command;

/// Stops at the start of `function`, and at the line of `file` before which the guest has stored `count` results.
fn save(guest: &Guest, function: u64, file: &str, count: usize) -> [Saved; 2] {
    let stored = format!("tbreak {file}:{}\ncontinue", line_of(file, "@stored"));
    let print = format!("set print repeats 0\noutput *(long long *)&results@{count}");
    let stops = guest.save([(format!("tbreak *{function}\ncontinue"), String::new()), (stored, print)]);
    stops.try_into().ok().unwrap()
}

fn assert_stored(scope: &Scope, expressions: &[&str], saved: &Saved) {
    let results = Vec::from_iter(saved.output.trim().trim_matches(['{', '}']).split(", "));
    let found = expressions.iter().map(|text| (*text, evaluate(scope, &format!("(int64_t)({text})"), saved)));
    let expected = expressions.iter().enumerate().map(|(index, text)| (*text, results[index].to_string()));
    assert_eq!(Vec::from_iter(found), Vec::from_iter(expected));
}

fn assert_refused(scope: &Scope, cases: &[(&str, &str)]) {
    for (text, reason) in cases {
        let error = scope.parse(text).err().expect(text).to_string();
        assert!(error.contains(reason), "{text}: {error}");
    }
}

#[test]
fn expressions_agree_with_the_cxx_compiler() {
    let expressions = Vec::from_iter(
        "n n==5 n>100 n+1 -n sizeof(n) point.y sizeof(point) *cursor cursor[1] cursor!=nullptr &linked==&::level linked \
         count ::count other::count net::count level other::level hidden LIMIT Base::LIMIT ::LIMIT SIZE ::SIZE own later \
         sockets Socket::sockets Open Mode::Shut net::Socket::Shut Green Colour::Red Light::Busy other::Light::Idle \
         light==Light::Busy moved==Light::Idle vector.items[1] colour-6 ~colour Low-2 sizeof(Point) flags>1 flags deep sizeof(Unit) \
         Small-2<5 Small<<40 Ok-2 Red-6+0u flags-1 cursor[Green-5] 1ll<<40&~Red packed.code-6 merged this->merged \
         redone sizeof(Word)"
            .split(' '),
    );
    let stores = String::from_iter(expressions.iter().map(|text| format!("*next++ = (long long)({text}); ")));
    for (board, options) in [(RISCV64, "-O0"), (RISCV32, "-O0 -gdwarf-4")] {
        let Some(guest) = Guest::new(board) else { continue };
        guest.write("private.cc", "namespace net { static int SIZE = 98; namespace { int level = 99; } int f() { return SIZE++ + level++; } }");
        guest.tool(&format!("gcc -g -c {} private.cc", board.options));
        guest.write("stores.h", &format!("#define EXPRESSIONS {stores}"));
        let symbols = guest.symbols(&format!(
            "{options} -std=c++17 -fno-rtti -fno-exceptions -include stores.h {} private.o -Wl,--no-gc-sections",
            sources("names.cc")
        ));
        let globals = Globals::new(&symbols, board.architecture);
        let function = symbols.find_functions("Socket::check").unwrap()[0];
        let [entry, stored] = save(&guest, function, "names.cc", expressions.len());
        let line = line_of("names.cc", "@stored") as u32;
        assert_stored(&Scope::of_line(&globals, stored.pc, "names.cc", line), &expressions, &stored);

        let scope = Scope::of_call(&globals, function);
        for (text, expected) in
            [("n", "5"), ("*n", "5"), ("point->x", "-1"), ("(*point).y", "6"), ("only_here", "30")]
        {
            assert_eq!(evaluate(&scope, text, &entry), expected, "{text}");
        }
        assert_refused(
            &scope,
            &[
                ("::only_here", "only_here"),
                ("vector[1]", "cannot call the operator [] of Vector"),
                ("Idle", "write one of Light::Idle, other::Light::Idle"),
                ("second == this", "the base is not at the start"),
                ("(struct Second *)this", "the base is not at the start"),
            ],
        );
        assert_eq!(evaluate(&scope, "second && this", &entry), "1");
        let line = line_of("names.cc", "@imported") as u32;
        let pc = symbols.find_line("names.cc", line).unwrap().starts[0].pc.0;
        assert_refused(&Scope::of_line(&globals, pc, "names.cc", line), &[("level", "write ::other::level")]);
        let method = Scope::of_call(&globals, symbols.find_functions("limit").unwrap()[0]);
        assert_eq!(
            ["LIMIT", "SIZE", "later", "sizeof(Point)"].map(|text| evaluate(&method, text, &entry)),
            ["40", "17", "43", "4"]
        );
        assert_refused(&method, &[("own", "cannot reach"), ("this->later", "is static")]);
        let lambda = Scope::of_call(&globals, symbols.find_functions("operator()").unwrap()[0]);
        assert_eq!(["count", "SIZE+0"].map(|text| evaluate(&lambda, text, &entry)), ["50", "80"]);
        assert!(lambda.default_values().iter().any(|(name, _)| name == "level"));
        assert_refused(&lambda, &[("next", "has not captured")]);
        let template = Scope::of_call(&globals, symbols.find_functions("lookup").unwrap()[0]);
        assert_refused(
            &template,
            &[
                ("count", "means ::net::count if that base depends"),
                ("level", "means ::level if"),
                ("sizeof(Unit)", "means ::Unit if"),
            ],
        );
        for (scope, text, note) in [
            (&scope, "only_here", "only_here is not declared"),
            (&scope, "alias", "alias means ::alias, the nearest"),
            (&scope, "::colour - 6", "`::colour - 6` depends on whether"),
            (&scope, "::flags > 0 && ::colour > -1", "`::flags > 0 && ::colour > -1` depends on whether"),
            (&scope, "::colour - 5 + own + ::Ok", ""),
            (&scope, "::flags - 1", ""),
            (&scope, "(unsigned)::colour - 6", ""),
            (&method, "LIMIT", "LIMIT is a member of a base class, but means ::LIMIT if"),
            (&template, "stored", "stored is a member of a base class, but means any outer name if"),
            (&template, "this->count + ::net::count", ""),
        ] {
            globals.notes().take();
            evaluate(scope, text, &entry);
            let notes = globals.notes().take();
            assert!(notes.iter().any(|one| one.starts_with(note)) != note.is_empty(), "{text}: {notes:?}");
        }
        assert!(globals.is_reference(&symbols.find_variable("alias").unwrap()[0]));
        let anywhere = Scope::anywhere(&globals);
        assert_eq!(
            ["count", "net::count", "Light::Idle"].map(|text| evaluate(&anywhere, text, &entry)),
            ["1", "50", "Idle"]
        );
    }
}

#[test]
fn expressions_agree_with_the_rust_compiler() {
    let expressions = Vec::from_iter(
        "v[1];v[v.len() - 1];s.len();*r;r + 1;r == same;a[2];a.len();p.y;t.0;t.1.0;t.1.1 & 1 << 40 != 0;!byte;byte << 1;\
         byte & !0x10 == 0xe0;!(byte & 0x30);FLAGS & 1 == 0;FLAGS == !0;!FLAGS;010 + 1_000;!(*r < 0);(byte > 1) & (*r > 1);\
         COUNT;crate::COUNT;Light::Idle;byte + byte;byte + 0x20 < byte;t.0 - 10;byte * 3 / 2;v[2] * 0x1000;-(v[2] << 12);\
         FLAGS - (1 << t.0);!0 >> 4 & byte;byte == 0x78 << 1;byte == 0xf8 << 1;v[0] + -32768;-r;(1 << t.0 + 22) < 0;!0xf0 + 1 & byte;-9223372036854775808;\
         1u64 << t.0 * 5;0x20_u8 + byte"
            .split(';'),
    );
    let Some(guest) = Guest::new(X86_64) else { return };
    guest.write(
        "values.rs",
        &format!("[{}]", String::from_iter(expressions.iter().map(|text| format!("({text}) as i64,")))),
    );
    guest.write("main.c", "void on_tick(void) {} void on_fault(void) {}
        void *memcpy(char *to, volatile char *from, long count) { while (count--) to[count] = from[count]; return to; }");
    let mut rustc = Command::new("rustc");
    rustc.args(
        "--crate-type=lib --emit=obj -g -Cpanic=abort -Crelocation-model=static -Cdebug-assertions=off"
            .split(' '),
    );
    rustc.args(["--edition=2024", &sources("slices.rs"), "-o"]).arg(guest.dir.path().join("slices.o"));
    run(rustc.env("EXPRESSIONS", guest.dir.path().join("values.rs")), b"").expect(0);
    // The guest never panics.
    let symbols = guest.symbols("main.c slices.o -Wl,--unresolved-symbols=ignore-all -fno-builtin");
    let globals = Globals::new(&symbols, X86_64.architecture);
    let function = symbols.find_functions("net::check").unwrap()[0];
    let [entry, stored] = save(&guest, function, "slices.rs", expressions.len());
    let scope = Scope::of_line(&globals, stored.pc, "slices.rs", line_of("slices.rs", "@stored") as u32);
    assert_stored(&scope, &expressions, &stored);
    for (text, expected) in [
        ("v[3]", "<undefined>"),
        ("byte << 8", "<undefined>"),
        ("byte + 256", "496"),
        ("byte + (1 << 8)", "496"),
        ("byte > 0 - 1", "1"),
        ("FLAGS * 1000000000ull", "6000000000"),
        ("a[-1]", "<undefined>"),
        ("light == Light::Busy", "1"),
        ("p->x", "1"),
    ] {
        assert_eq!(evaluate(&scope, text, &stored), expected, "{text}");
    }
    assert_refused(
        &scope,
        &[("p == p", "cannot compare the targets"), ("v.first()", "cannot call first"), ("s[0]", "[]")],
    );
    let notes = globals.notes().take();
    assert!(
        notes.iter().any(|note| note.starts_with("COUNT means ::slices::net::COUNT, the nearest")),
        "{notes:?}"
    );
    assert_eq!(evaluate(&scope, "::slices::net::COUNT + ::FLAGS", &stored), "56");
    assert_eq!(globals.notes().take(), [""; 0]);
    assert_eq!(scope.parse_condition("!byte").unwrap().is_true(&mut &stored), Ok(false));

    let scope = Scope::of_call(&globals, function);
    for (text, expected) in
        [("v[1]", "-7"), ("s == \"hello\"", "1"), ("str(s)", "\"hello\""), ("r == -5", "1")]
    {
        assert_eq!(evaluate(&scope, text, &entry), expected, "{text}");
    }
    assert_eq!(scope.parse("s").unwrap().detail(&mut &entry, |_| None).unwrap(), "\"hello\"");
    assert_eq!(evaluate(&Scope::anywhere(&globals), "FLAGS & 1 == 0", &entry), "1");
}

#[test]
fn optimized_c_arguments_are_right_or_missing() {
    let source = "void on_tick(void) {} void on_fault(void) {} struct point { short x, y; }; float sink;
        __attribute__((noipa)) void use(int v) {}
        __attribute__((noipa)) struct point move(struct point p) { use(p.x); use(p.y); p.x++; return p; }
        __attribute__((noipa)) void old(f) float f; { sink = f; }
        void run(void) { move((struct point){-3, 4}); old(1.5); finish(); }";
    for board in [RISCV32, CORTEX_M] {
        let Some(guest) = Guest::new(board) else { continue };
        guest.write("main.c", source);
        // The guest stops before it converts the number.
        let symbols = guest.symbols("main.c -Wl,--unresolved-symbols=ignore-all");
        let globals = Globals::new(&symbols, board.architecture);
        let stops =
            guest.save(["move", "old"].map(|name| (format!("tbreak *{name}\ncontinue"), String::new())));
        let value =
            |index: usize, name| evaluate(&Scope::of_call(&globals, stops[index].pc), name, &stops[index]);
        assert_eq!([value(0, "p"), value(1, "f")], ["{x = -3, y = 4}", "<unavailable>"]);
    }
}
