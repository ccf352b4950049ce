//! Fuzz checks and seed inputs for a kernel's BTF, and for the expressions that are evaluated with it.

use heddle_symbols::{
    Architecture, Globals, Guest, Kallsyms, Register, Scope, Symbol, SymbolKind, Symbols, split_list,
};

const ADDRESS: u64 = 0xffff_ffff_8100_0000;
const EXPRESSIONS: [&str; 3] = [
    "*task, *current, task->next->next[2].state == RUNNING, comm",
    "str(comm, retval) != \"a\\x41\\n\" || strcontains(&task->comm[1], 'xy'), hex(~pid % $arg1 << 3)",
    "sizeof(struct task_struct) / (pid_t)-1.5e3, *(const u8 **)arg0 - (unsigned char *)0x10",
];

/// A guest in which every register and every word points to the kernel.
struct CyclicGuest;

impl Guest for CyclicGuest {
    fn cpu(&self) -> u8 {
        0
    }

    fn register(&mut self, _: Architecture, _: Register) -> Option<u64> {
        Some(ADDRESS)
    }

    fn read(&mut self, address: u64, out: &mut [u8]) -> Option<()> {
        out.iter_mut()
            .zip(address as usize % 8..)
            .for_each(|(byte, at)| *byte = ADDRESS.to_le_bytes()[at % 8]);
        Some(())
    }
}

/// Evaluates the default values of a scope and a list of expressions. Returns whether all of these are valid.
pub(super) fn evaluate(scope: &Scope, list: &str) -> bool {
    let parsed = Vec::from_iter(split_list(list).into_iter().take(16).map(|text| scope.parse(text)));
    for expression in scope.default_values().iter().map(|(_, value)| value).chain(parsed.iter().flatten()) {
        let text = expression.format(&mut CyclicGuest);
        assert!(text.len() < 64 << 10);
        // The guest does not change, so it must not matter when the parts are evaluated.
        assert_eq!(expression.capture(&mut CyclicGuest).format(&mut CyclicGuest), text);
        let _ = expression.fixed_range();
    }
    parsed.iter().all(Result::is_ok)
}

fn evaluate_in_kernel(btf: Vec<u8>, list: &str) -> bool {
    let raw_name = "start_kernel".into();
    let function = Symbol {
        address: ADDRESS,
        bytes: 16,
        is_size_estimated: true,
        kind: SymbolKind::Function,
        raw_name,
        module: None,
        file: None,
    };
    let symbols = Symbols::new(vec![], Some(Kallsyms::with_btf(vec![function], btf)));
    evaluate(&Scope::of_call(&Globals::new(&symbols, Architecture::X86_64), ADDRESS), list)
}

pub(super) fn check_btf(bytes: &[u8]) -> bool {
    evaluate_in_kernel(bytes.to_vec(), &EXPRESSIONS.join(","))
}

pub(super) fn check_expression(bytes: &[u8]) -> bool {
    evaluate_in_kernel(btf(), &String::from_utf8_lossy(bytes))
}

pub(super) fn btf_seeds() -> Vec<Vec<u8>> {
    vec![btf()]
}

pub(super) fn expression_seeds() -> Vec<Vec<u8>> {
    EXPRESSIONS.map(Vec::from).into()
}

/// Describes a small `task_struct`, `int start_kernel(struct task_struct *task)` and the per-CPU `current_task`.
fn btf() -> Vec<u8> {
    let strings = "\0int\0char\0task_struct\0tgid\0comm\0next\0state\0RUNNING\0pid_t\0pid\0group_leader\0\
                   task\0start_kernel\0current_task\0.data..percpu\0";
    let name = |name: &str| strings.find(&format!("\0{name}\0")).unwrap() as u32 + 1;
    let types: [&[u32]; 14] = [
        &[name("int"), 1 << 24, 4, 1 << 24 | 32],
        &[name("char"), 1 << 24, 1, 8],
        &[0, 3 << 24, 0, 2, 1, 16],
        &[0, 6 << 24 | 1, 4, name("RUNNING"), 0],
        &[name("pid_t"), 8 << 24, 1],
        &[0, 0x85 << 24 | 1, 4, name("state"), 4, 3 << 24],
        &[name("task_struct"), 4 << 24 | 6, 48],
        &[name("tgid"), 5, 0, 0, 6, 32, name("comm"), 3, 64, name("next"), 8, 192],
        &[name("group_leader"), 8, 256, name("pid"), 5, 320],
        &[0, 2 << 24, 7],
        &[0, 13 << 24 | 1, 1, name("task"), 8],
        &[name("start_kernel"), 12 << 24, 9],
        &[name("current_task"), 14 << 24, 8, 1],
        &[name(".data..percpu"), 15 << 24 | 1, 8, 11, 0, 8],
    ];
    let types = types.concat();
    let bytes = 4 * types.len() as u32;
    let header = [0x1_eb9f, 24, 0, bytes, bytes, strings.len() as u32];
    header.into_iter().chain(types).flat_map(u32::to_le_bytes).chain(strings.bytes()).collect()
}
