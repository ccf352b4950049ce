//! Compares two [traces](heddle_observe::trace) instruction by instruction. It uses only the registers and values that
//! both have.

use heddle_observe::trace::{Access, REGISTER_BYTES_MAX, Record};
use heddle_proto::units::grouped;
use heddle_qemu::adaptation::fields::RESUME_FLAG;
use std::collections::{BTreeMap, BTreeSet};

/// The kinds of finding: the states differ, the candidate waits forever, or its QEMU has ended.
pub(super) const STATE: &str = "state";
pub(super) const STALL: &str = "stall";
pub(super) const EXIT: &str = "wrong kind";

const PAGE: u64 = 4096;
/// The most registers of a CPU that are compared.
const REGISTERS_MAX: usize = 512;
/// The most differing words of memory that a difference lists.
const STORES_LISTED_MAX: usize = 8;

/// An instruction that the baseline has executed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Executed {
    /// The number of instructions before it.
    pub(super) icount: u64,
    pub(super) cpu: u16,
    pub(super) pc: u64,
    pub(super) bytes: Vec<u8>,
    pub(super) accesses: Vec<Access>,
    /// The name and the value of each register before the instruction.
    pub(super) registers: Vec<(String, Vec<u8>)>,
    /// The registers that it has changed on either side.
    pub(super) changed: Vec<String>,
}

impl Executed {
    /// Returns the port that the instruction accesses, if it is one of x86's `in` and `out`.
    pub(super) fn port(&self) -> Option<u64> {
        let dx = self.registers.iter().find(|(name, _)| name == "rdx" || name == "edx")?;
        match port_operand(&self.bytes)? {
            [port] => Some((*port).into()),
            _ => Some(u16::from_le_bytes(*dx.1.first_chunk()?).into()),
        }
    }
}

/// Returns the bytes after the opcode, if `bytes` would be an `in` or `out` on x86.
fn port_operand(bytes: &[u8]) -> Option<&[u8]> {
    match heddle_observe::instructions::without_x86_prefixes(bytes) {
        [0xe4..=0xe7 | 0xec..=0xef | 0x6c..=0x6f, operand @ ..] => Some(operand),
        _ => None,
    }
}

/// The start of a difference between two traces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Difference {
    /// The instruction that has caused it, unless that precedes the traces.
    pub(super) executed: Option<Executed>,
    pub(super) kind: &'static str,
    /// The registers and the memory that differ, each with both values.
    pub(super) differs: Vec<String>,
    /// The icount of the step that has shown it.
    pub(super) seen_at: u64,
    /// Whether that step follows the instruction.
    pub(super) is_after_instruction: bool,
    /// The icount from which the registers are equal again, if the difference has had no effect until then.
    pub(super) equal_at: Option<u64>,
}

impl Difference {
    /// Describes a difference that had no effect.
    pub(super) fn masked_note(&self) -> String {
        let pc = self.executed.as_ref().map_or(0, |executed| executed.pc);
        format!(
            "at icount {} and pc {pc:#x}, {} differed until it was overwritten",
            grouped(self.seen_at),
            self.differs.join(", ")
        )
    }
}

/// A step of one trace, with the records that belong to it.
struct Step<'a> {
    cpu: u16,
    icount: u64,
    pc: u64,
    bytes: &'a [u8],
    records: &'a [u8],
}

impl<'a> Step<'a> {
    fn split_off(trace: &mut &'a [u8]) -> Option<Step<'a>> {
        let Record::Step { cpu, icount, pc, bytes } = Record::decode(trace)? else { return None };
        let start = *trace;
        let mut rest = start;
        while Record::decode(&mut rest).is_some_and(|record| !matches!(record, Record::Step { .. })) {
            *trace = rest;
        }
        Some(Step { cpu, icount, pc, bytes, records: &start[..start.len() - trace.len()] })
    }

    fn records(&self) -> impl Iterator<Item = Record<'a>> + use<'a> {
        let mut rest = self.records;
        std::iter::from_fn(move || Record::decode(&mut rest))
    }

    fn accesses(&self) -> impl Iterator<Item = Access> + use<'a> {
        self.records()
            .filter_map(|record| if let Record::Access(access) = record { Some(access) } else { None })
    }

    /// Returns whether this would be a store of Arm's SVE that QEMU has not reported, as early releases do not.
    fn hides_sve_store(&self) -> bool {
        matches!(self.bytes, [_, _, _, 0xe4 | 0xe5]) && self.accesses().next().is_none()
    }

    /// Returns the bytes that the instruction leaves in memory. Builds may divide them into different stores.
    fn stored(&self) -> BTreeMap<u64, Option<u8>> {
        let bytes = |access: Access| {
            (0..access.size).map(move |at| {
                (access.address.wrapping_add(at.into()), access.value.map(|value| value[at as usize]))
            })
        };
        self.accesses().filter(|access| access.is_store).flat_map(bytes).collect()
    }
}

#[derive(Default)]
struct Register {
    name: String,
    /// The value on each side. It is empty if a side lacks the register.
    values: [Vec<u8>; 2],
    /// The baseline's value before the last change on either side, and the number of the CPU's steps at that change.
    previous: Vec<u8>,
    changed_at: u64,
}

impl Register {
    fn differs(&self) -> bool {
        self.values[0].iter().zip(&self.values[1]).any(|(a, b)| a != b)
    }
}

#[derive(Default)]
struct Cpu {
    registers: Vec<Register>,
    /// For each side, the positions in `registers` of the trace's names.
    positions: [Vec<usize>; 2],
    differing: BTreeSet<usize>,
    steps: u64,
    /// The CPU's last instruction, without its registers.
    last: Option<Executed>,
}

impl Cpu {
    /// Applies the changes of registers that precede a step.
    fn update(&mut self, steps: [&Step; 2], ignores_resume_flag: bool) {
        self.steps += 1;
        for (side, step) in steps.into_iter().enumerate() {
            for record in step.records() {
                match record {
                    Record::Name(name) => self.declare(side, &String::from_utf8_lossy(name)),
                    Record::Register { index, value } => self.set(side, index, value),
                    Record::Step { .. } | Record::Access(_) => break,
                }
            }
        }
        let is_ignored = |Register { name, values, .. }: &Register| {
            let [x, y] = values.each_ref().map(|value| value.first_chunk().copied().map(u32::from_le_bytes));
            ignores_resume_flag && name == "eflags" && x.zip(y).is_some_and(|(x, y)| x ^ y == RESUME_FLAG)
        };
        self.differing.retain(|at| self.registers[*at].differs() && !is_ignored(&self.registers[*at]));
    }

    fn declare(&mut self, side: usize, name: &str) {
        if self.positions[side].len() < REGISTERS_MAX {
            let known = self.registers.iter().position(|register| register.name == name);
            self.positions[side].push(known.unwrap_or(self.registers.len()));
            self.registers
                .extend(known.is_none().then(|| Register { name: name.into(), ..Register::default() }));
        }
    }

    fn set(&mut self, side: usize, index: u16, value: &[u8]) {
        let Some(&at) = self.positions[side].get(usize::from(index)) else { return };
        let register = &mut self.registers[at];
        if std::mem::replace(&mut register.changed_at, self.steps) != self.steps {
            register.previous.clone_from(&register.values[0]);
        }
        value[..value.len().min(REGISTER_BYTES_MAX)].clone_into(&mut register.values[side]);
        self.differing.insert(at);
    }

    /// Returns the last instruction. `has_results` says whether the registers have been updated since it started.
    fn executed(&self, has_results: bool) -> Option<Executed> {
        let is_changed = |register: &&Register| has_results && register.changed_at == self.steps;
        let before = |register: &Register| {
            let value = if is_changed(&register) { &register.previous } else { &register.values[0] };
            (register.name.clone(), value.clone())
        };
        Some(Executed {
            registers: self.registers.iter().map(before).collect(),
            changed: self.registers.iter().filter(is_changed).map(|register| register.name.clone()).collect(),
            ..self.last.clone()?
        })
    }

    fn remember(&mut self, step: &Step) {
        let last = self.last.get_or_insert_default();
        (last.icount, last.cpu, last.pc) = (step.icount, step.cpu, step.pc);
        step.bytes.clone_into(&mut last.bytes);
        last.accesses.clear();
        last.accesses.extend(step.accesses());
    }

    fn has_on_both_sides(&self, names: &[&str]) -> bool {
        let has_values = |register: &Register| register.values.iter().all(|value| !value.is_empty());
        self.registers.iter().any(|register| names.contains(&register.name.as_str()) && has_values(register))
    }
}

/// The state of comparing two traces.
#[derive(Default)]
pub(super) struct Traces {
    cpus: BTreeMap<u16, Cpu>,
    running: u16,
    is_across_releases: bool,
    /// The start of the difference that the registers have now, which has had no effect yet.
    open: Option<Difference>,
    /// The first difference that has changed the control flow or memory, or may have reached a device.
    pub(super) lasting: Option<Difference>,
    /// The first difference that was overwritten without such an effect.
    pub(super) masked: Option<Difference>,
}

impl Traces {
    pub(super) fn new(is_across_releases: bool) -> Traces {
        Traces { is_across_releases, ..Traces::default() }
    }

    /// Compares the next part of both traces, up to a lasting difference. Returns whether both have ended together.
    pub(super) fn compare(&mut self, mut a: &[u8], mut b: &[u8]) -> bool {
        while self.lasting.is_none() {
            match (Step::split_off(&mut a), Step::split_off(&mut b)) {
                (Some(p), Some(q)) => self.step(&p, &q),
                (p, q) => return p.is_none() && q.is_none(),
            }
        }
        false
    }

    fn step(&mut self, p: &Step, q: &Step) {
        let difference = |executed, differs, is_after_instruction| Difference {
            executed,
            kind: STATE,
            differs,
            seen_at: p.icount,
            is_after_instruction,
            equal_at: None,
        };
        self.running = p.cpu;
        let cpu = self.cpus.entry(p.cpu).or_default();
        cpu.update([p, q], self.is_across_releases);
        // A build without symbols reports the page at which it has first translated the code.
        let has_jumped =
            p.cpu != q.cpu || (p.pc != q.pc && (p.pc % PAGE != q.pc % PAGE || p.bytes != q.bytes));
        if self.open.is_none() && (has_jumped || !cpu.differing.is_empty()) {
            let line = |at: &usize| {
                let Register { name, values: [a, b], .. } = &cpu.registers[*at];
                format!("{name} {} / {}", hexadecimal(a), hexadecimal(b))
            };
            let pc = has_jumped.then(|| format!("pc {:#x} / {:#x}", p.pc, q.pc));
            self.open = Some(difference(
                cpu.executed(true),
                cpu.differing.iter().map(line).chain(pc).collect(),
                true,
            ));
        }
        cpu.remember(p);
        let is_store = |access: &Access| access.is_store;
        let is_hidden = [p, q].iter().any(|step| step.hides_sve_store()) && cpu.has_on_both_sides(&["z0"]);
        let stores = match has_jumped
            || is_hidden
            || p.accesses().filter(is_store).eq(q.accesses().filter(is_store))
        {
            true => vec![],
            false => differing_stores(&p.stored(), &q.stored()),
        };
        let may_be_output = || {
            p.accesses().any(|access| access.is_store && access.value.is_none())
                || (cpu.has_on_both_sides(&["rdx", "edx"]) && port_operand(p.bytes).is_some())
        };
        let has_effect = has_jumped || (!cpu.differing.is_empty() && may_be_output());
        let own = (!stores.is_empty()).then(|| difference(cpu.executed(false), stores, false));
        if !has_jumped {
            self.close(p.icount);
        }
        if has_effect || own.is_some() {
            self.lasting = self.open.take().or(own);
        }
    }

    /// Ends the open difference if the registers of all CPUs are equal at `icount`.
    fn close(&mut self, icount: u64) {
        let is_over = |_: &mut Difference| self.cpus.values().all(|cpu| cpu.differing.is_empty());
        if let Some(open) = self.open.take_if(is_over).filter(|open| open.executed.is_some()) {
            self.masked.get_or_insert(Difference { equal_at: Some(icount), ..open });
        }
    }

    /// Notes that the candidate has not reached `icount`, for the reason in `line`.
    pub(super) fn end(&mut self, kind: &'static str, line: String, icount: u64) {
        let executed = self.last();
        let ended = Difference {
            executed,
            kind,
            differs: vec![line],
            seen_at: icount,
            is_after_instruction: false,
            equal_at: None,
        };
        self.open.get_or_insert(ended);
    }

    pub(super) fn has_open_difference(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the last instruction that has been compared.
    pub(super) fn last(&self) -> Option<Executed> {
        self.cpus.get(&self.running)?.executed(false)
    }

    /// Returns whether both traces have the registers of each CPU, including any flags.
    pub(super) fn has_all_registers(&self) -> bool {
        self.cpus.values().all(|cpu| cpu.has_on_both_sides(&["eflags", "cpsr", "xpsr", "ra"]))
    }

    /// Returns the first difference that has not disappeared, and the first that has.
    pub(super) fn finish(self) -> (Option<Difference>, Option<Difference>) {
        (self.lasting.or(self.open), self.masked)
    }
}

/// Returns the instructions that one CPU has executed in a trace, up to `limit` of them.
pub(super) fn instructions(mut trace: &[u8], number: u32, limit: usize) -> Vec<Executed> {
    let mut cpu = Cpu::default();
    let mut all = vec![];
    let steps = std::iter::from_fn(|| Step::split_off(&mut trace));
    for step in steps.filter(|step| u32::from(step.cpu) == number).take(limit) {
        cpu.update([&step, &step], false);
        all.extend(cpu.executed(true));
        cpu.remember(&step);
    }
    all.extend(cpu.executed(false));
    all
}

/// Lists the runs of bytes that differ after two executions of an instruction.
fn differing_stores(a: &BTreeMap<u64, Option<u8>>, b: &BTreeMap<u64, Option<u8>>) -> Vec<String> {
    let differs = |address: &u64| match (a.get(address), b.get(address)) {
        (Some(Some(x)), Some(Some(y))) => x != y,
        (x, y) => x.is_some() != y.is_some(),
    };
    let addresses = Vec::from_iter(BTreeSet::from_iter(a.keys().chain(b.keys()).copied()));
    let words = addresses.chunk_by(|x, y| {
        x.wrapping_add(1) == *y
            && a.contains_key(x) == a.contains_key(y)
            && b.contains_key(x) == b.contains_key(y)
    });
    let line = |word: &[u64]| {
        let value = |side: &BTreeMap<u64, Option<u8>>| match side.contains_key(&word[0]) {
            true => word
                .iter()
                .map(|at| side[at])
                .collect::<Option<Vec<u8>>>()
                .map_or("written".into(), |bytes| hexadecimal(&bytes)),
            false => "unwritten".into(),
        };
        format!("memory at {:#x} {} / {}", word[0], value(a), value(b))
    };
    let differing = words.flat_map(|run| run.chunks(8)).filter(|word| word.iter().any(differs));
    differing.take(STORES_LISTED_MAX).map(line).collect()
}

/// Formats little-endian bytes as a number.
pub(super) fn hexadecimal(bytes: &[u8]) -> String {
    let digits = hex::encode(Vec::from_iter(bytes.iter().rev().copied()));
    let digits = digits.trim_start_matches('0');
    format!("0x{}", if digits.is_empty() { "0" } else { digits })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes steps of the form `PC [NAME=VALUE]... [@ADDRESS=BYTES]...`, in hexadecimal. `BYTES` may be `?`.
    fn trace(names: &[&str], steps: &str) -> Vec<u8> {
        let mut bytes = vec![];
        let mut push = |record: Record| record.encode(|parts| bytes.extend(parts.concat()));
        let number = |text| u64::from_str_radix(text, 16).unwrap();
        for (icount, step) in steps.split(", ").enumerate() {
            let mut words = step.split(' ');
            push(Record::Step {
                cpu: 0,
                icount: icount as u64,
                pc: number(words.next().unwrap()),
                bytes: &[0x90],
            });
            names.iter().filter(|_| icount == 0).for_each(|name| push(Record::Name(name.as_bytes())));
            for (name, text) in words.map(|word| word.split_once('=').unwrap()) {
                let Some(address) = name.strip_prefix('@') else {
                    let index = names.iter().position(|known| *known == name).unwrap() as u16;
                    push(Record::Register { index, value: &number(text).to_le_bytes() });
                    continue;
                };
                let known = hex::decode(text).ok();
                let size = known.as_ref().map_or(1, Vec::len) as u8;
                let value = known.map(|known| std::array::from_fn(|at| known.get(at).copied().unwrap_or(0)));
                push(Record::Access(Access {
                    address: number(address),
                    size,
                    value,
                    is_store: true,
                    is_device: false,
                }));
            }
        }
        bytes
    }

    fn summary(difference: Option<Difference>) -> String {
        let Some(Difference { executed, differs, equal_at, .. }) = difference else { return String::new() };
        let until = equal_at.map(|icount| format!(" until {icount}")).unwrap_or_default();
        format!("{:x}: {}{until}", executed.map_or(0, |executed| executed.pc), differs.join(", "))
    }

    #[test]
    fn blames_the_start_of_each_difference() {
        for (a, b, lasting, masked) in [
            ("1 a=0, 2 a=1, 3", "1 a=0, 2 a=1, 3", "", ""),
            ("1 a=0, 2 a=1, 3", "1 a=0, 2, 3", "1: a 0x1 / 0x0", ""),
            ("1 a=0, 2 a=1, 3 a=5", "1 a=0, 2 a=2, 3 a=5", "", "1: a 0x1 / 0x2 until 2"),
            ("1 a=0, 2 a=1 @8=01, 3 a=5", "1 a=0, 2 a=2 @8=02, 3 a=5", "1: a 0x1 / 0x2", ""),
            ("1 a=0, 2 a=1 @8=?, 3 a=5", "1 a=0, 2 a=2 @8=?, 3 a=5", "1: a 0x1 / 0x2", ""),
            ("1 a=0, 2 a=1, 3 a=5 b=1, 4", "1 a=0, 2 a=2, 3 a=5 b=2, 4", "1: a 0x1 / 0x2", ""),
            (
                "1 a=0, 2 a=1, 3 a=5, 4 b=1",
                "1 a=0, 2 a=2, 3 a=5, 4 b=2",
                "3: b 0x1 / 0x2",
                "1: a 0x1 / 0x2 until 2",
            ),
            (
                "1 a=0, 2 a=1, 3 a=5 @8=01",
                "1 a=0, 2 a=2, 3 a=5 @8=02",
                "3: memory at 0x8 0x1 / 0x2",
                "1: a 0x1 / 0x2 until 2",
            ),
            ("1 a=0, 2 a=1, 3 a=5", "1 a=0, 2 a=2, 7 a=5", "1: a 0x1 / 0x2", ""),
            ("1, 2, 3", "1, 2, 7", "2: pc 0x3 / 0x7", ""),
            ("1 @8=0102", "1 @9=02 @8=01", "", ""),
            ("1 @8=0102", "1 @8=01", "1: memory at 0x9 0x2 / unwritten", ""),
            ("1 a=1, 2", "1 a=2, 2", "0: a 0x1 / 0x2", ""),
            ("1 a=1, 2 a=0", "1 a=2, 2 a=0", "", ""),
        ] {
            let mut traces = Traces::default();
            traces.compare(&trace(&["a", "b"], a), &trace(&["b", "a"], b));
            let found = traces.finish();
            assert_eq!([summary(found.0), summary(found.1)], [lasting, masked], "{a} against {b}");
        }
    }

    #[test]
    fn ignores_a_register_that_one_side_lacks_and_says_so() {
        let mut traces = Traces::default();
        assert!(traces.compare(&trace(&["a", "eflags"], "1 a=1 eflags=2, 2"), &trace(&["a"], "1 a=1, 2")));
        assert!(!traces.has_all_registers());
        assert_eq!(traces.finish(), (None, None));
    }

    #[test]
    fn keeps_the_registers_before_the_instruction() {
        let mut traces = Traces::default();
        traces.compare(&trace(&["a", "b"], "1 a=3 b=4, 2 a=7"), &trace(&["a", "b"], "1 a=3 b=4, 2 a=8"));
        let executed = traces.finish().0.unwrap().executed.unwrap();
        let values = Vec::from_iter(executed.registers.iter().map(|(_, value)| hexadecimal(value)));
        assert_eq!(values, ["0x3", "0x4"]);
        assert_eq!(executed.changed, ["a"]);
    }
}
