//! Describes what an observation collects. The node passes a job to the QEMU plugin as a list of 64-bit words.

use crate::code_pages::CodePages;
use crate::entries::{Handover, Resumption, is_near_entry};
use crate::hits::{AccessFilter, Window};
use crate::ranges::Ranges;
use crate::words::{push_list, split_list, to_bytes, to_words};
use alloc::vec::Vec;

/// The value that stands for the function of code that has no symbol.
pub const NO_FUNCTION: u64 = u64::MAX;

/// The data that an observation collects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Goal {
    /// The accesses that pass the filter.
    Accesses(AccessFilter),
    /// The calls of the functions at these addresses.
    Calls(Vec<u64>),
    /// The executions of the instructions at these ascending addresses.
    Points(Vec<u64>),
    /// All interrupts and exceptions.
    Traps,
    /// The exceptions that the guest handles itself.
    Exceptions,
    /// The traps, the returns from their handlers, and the first call after each of these. The replay may end at the
    /// end of the window.
    Handlers,
    /// The first instruction that each of the programs runs at each of its addresses.
    Loads,
    /// The [races and interruptions](crate::races).
    Races,
    /// The [trace](crate::trace) of the window. If that is empty, only the hash.
    Trace {
        /// Whether to read the value of each access from memory, because the other build of the hunt must do so.
        reads_values_back: bool,
    },
}

/// An observation of one span.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// The data to collect.
    pub goal: Goal,
    /// The hits to keep.
    pub window: Window,
    /// The start and end of each function, in ascending order.
    pub functions: Vec<[u64; 2]>,
    /// The ranges of icounts in which an earlier observation has found a change of memory without its exact position.
    /// They are ascending and do not overlap.
    pub doubts: Vec<[u64; 2]>,
    /// The variables, if the observation must also summarize the span.
    pub summarized: Option<Variables>,
    /// Whether to count the instructions of each call stack and each basic block within the window. Any hits are then the
    /// switches between tasks, and the window does not apply to them.
    pub is_profiled: bool,
    /// All addresses of the range of [`Goal::Accesses`] in ascending order, if it may have several.
    pub copies: Vec<u64>,
    /// Whether the guest is a Linux, whose processes run the same code at different addresses.
    pub has_processes: bool,
    /// The code of its programs. Functions and points have their addresses in the symbol table.
    pub programs: CodePages,
    /// The end of the previous span. It is empty unless a search for calls has needed it.
    pub handover: Handover,
}

/// The virtual memory on which a [summary](crate::summary) has details.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Variables {
    /// The pages that hold variables.
    pub pages: Ranges,
    /// The words whose last stores are wanted.
    pub words: Ranges,
}

/// The facts about a span that the QEMU plugin cannot get from QEMU.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpanFacts {
    /// The version of the plugin API to declare.
    pub api_version: u64,
    /// Whether the CPU is a Cortex-M.
    pub is_cortex_m: bool,
    /// Whether the CPU is a RISC-V.
    pub has_riscv_cpu: bool,
    /// Whether the CPU starts in big-endian mode.
    pub is_big_endian: bool,
    /// Whether QEMU can translate any virtual address without changing the guest's page tables.
    pub can_translate: bool,
    /// Whether QEMU has version 7.2, whose internal structures the plugin knows.
    pub is_qemu_7: bool,
    /// The icount at the start of the span.
    pub from: u64,
    /// The icount at the end of the span.
    pub to: u64,
    /// The icount of each trap in the log, and 1 for an interrupt or 0 for an exception.
    pub traps: Vec<[u64; 2]>,
    /// The CPU that runs at the start of the span.
    pub first_cpu: u8,
    /// The number of traps before each switch of CPUs.
    pub switches: Vec<[u64; 1]>,
    /// The icounts at which the log has input from the host, which a device may write to memory.
    pub inputs: Vec<[u64; 1]>,
    /// The offset in the feed and the icount of each event, in the order in which QEMU reads them.
    pub events: Vec<[u64; 2]>,
}

/// The function that contains an address.
#[derive(Clone, Copy, Debug)]
pub struct FunctionAt {
    /// The start of the function, or [`NO_FUNCTION`].
    pub function: u64,
    /// The next address at which the function changes.
    pub boundary: u64,
}

impl Job {
    /// Returns the job that collects the data of `goal` within `window`, for a guest without symbols.
    pub fn new(goal: Goal, window: Window) -> Job {
        Job {
            goal,
            window,
            functions: Vec::new(),
            doubts: Vec::new(),
            summarized: None,
            is_profiled: false,
            copies: Vec::new(),
            has_processes: false,
            programs: CodePages::default(),
            handover: Handover::default(),
        }
    }

    /// Returns the function that contains `pc`.
    pub fn function_at(&self, pc: u64) -> FunctionAt {
        match self.functions.get(self.functions.partition_point(|[_, end]| *end <= pc)) {
            Some(&[start, end]) if start <= pc => FunctionAt { function: start, boundary: end },
            Some(&[start, _]) => FunctionAt { function: NO_FUNCTION, boundary: start },
            None => FunctionAt { function: NO_FUNCTION, boundary: u64::MAX },
        }
    }

    /// Describes a trap after which the code may continue at these addresses.
    pub fn resumption(&self, addresses: [u64; 2], is_exception: bool) -> Resumption {
        Resumption {
            addresses,
            is_near_entry: addresses != [0; 2]
                && is_near_entry(addresses[0], self.function_at(addresses[0]).function),
            is_exception,
        }
    }

    /// Returns whether a profile receives the switches between tasks.
    pub fn follows_tasks(&self) -> bool {
        self.is_profiled && self.goal != Goal::Points(Vec::new())
    }

    /// Returns whether the job needs the call tree in addition to its hits.
    pub fn follows_calls(&self) -> bool {
        self.is_profiled || self.summarized.is_some()
    }

    /// Returns whether the job lists the executions of the instruction at `pc`.
    pub fn is_point(&self, pc: u64) -> bool {
        matches!(&self.goal, Goal::Points(points) if points.binary_search(&pc).is_ok())
    }

    /// Encodes the job for the plugin.
    pub fn encode(&self, span: &SpanFacts) -> Vec<u8> {
        let Window { from, before, limit, keeps_last } = self.window;
        let mut words =
            Vec::from([span.api_version, span.from, span.to, from, before, limit, keeps_last.into()]);
        words.extend(
            [span.is_cortex_m, span.has_riscv_cpu, span.is_big_endian, span.can_translate, span.is_qemu_7]
                .map(u64::from),
        );
        for list in [&span.traps, &span.events, &self.functions, &self.doubts] {
            push_list(&mut words, list);
        }
        for list in [&span.inputs, &span.switches] {
            push_list(&mut words, list);
        }
        push_list(&mut words, &self.programs.encode());
        self.handover.encode(&mut words);
        words.push(self.copies.len() as u64);
        words.extend(&self.copies);
        words.extend([self.is_profiled, self.has_processes].map(u64::from));
        words.push(span.first_cpu.into());
        words.push(self.summarized.is_some().into());
        for ranges in self.summarized.iter().flat_map(|variables| [&variables.pages, &variables.words]) {
            push_list(&mut words, ranges.as_slice());
        }
        match &self.goal {
            Goal::Accesses(filter) => {
                let flags = [filter.clips, filter.is_write, filter.is_physical, filter.value.is_some()];
                let value = filter.value.unwrap_or(0);
                words.extend([0, filter.address, filter.bytes, value as u64, (value >> 64) as u64]);
                words.extend(flags.map(u64::from));
            }
            Goal::Calls(functions) => words.extend([1].iter().chain(functions)),
            Goal::Traps => words.push(2),
            Goal::Loads => words.push(3),
            Goal::Exceptions => words.push(4),
            Goal::Handlers => words.push(5),
            Goal::Races => words.push(6),
            Goal::Trace { reads_values_back } => words.extend([8, u64::from(*reads_values_back)]),
            Goal::Points(points) => words.extend([7].iter().chain(points)),
        }
        to_bytes(&words)
    }

    /// Decodes the result of [`Job::encode`].
    pub fn decode(bytes: &[u8]) -> Option<(Job, SpanFacts)> {
        let words = to_words(bytes);
        let (&[api_version, span_from, to, from, before, limit, keeps_last], rest) =
            words.split_first_chunk()?;
        let (flags, mut rest) = rest.split_first_chunk()?;
        let [is_cortex_m, has_riscv_cpu, is_big_endian, can_translate, is_qemu_7] =
            flags.map(|flag| flag != 0);
        let traps = split_list(&mut rest)?.to_vec();
        let events = split_list(&mut rest)?.to_vec();
        let functions = split_list(&mut rest)?.to_vec();
        let doubts = split_list(&mut rest)?.to_vec();
        let inputs = split_list(&mut rest)?.to_vec();
        let switches = split_list(&mut rest)?.to_vec();
        let programs = CodePages::decode(split_list(&mut rest)?);
        let handover = Handover::decode(&mut rest)?;
        let copies = split_list::<1>(&mut rest)?.as_flattened().to_vec();
        let is_profiled = *rest.split_off_first()? != 0;
        let has_processes = *rest.split_off_first()? != 0;
        let first_cpu = *rest.split_off_first()? as u8;
        let is_summarized = *rest.split_off_first()? != 0;
        let mut ranges = || Some(split_list(&mut rest)?.iter().map(|[start, end]| *start..*end).collect());
        let summarized =
            if is_summarized { Some(Variables { pages: ranges()?, words: ranges()? }) } else { None };
        let goal = match *rest {
            [0, address, bytes, low, high, clips, is_write, is_physical, has_value] => {
                let value = (has_value != 0).then_some(i128::from(high as i64) << 64 | i128::from(low));
                let [clips, is_write, is_physical] = [clips, is_write, is_physical].map(|flag| flag != 0);
                Goal::Accesses(AccessFilter { address, bytes, clips, is_write, is_physical, value })
            }
            [1, ref functions @ ..] => Goal::Calls(functions.to_vec()),
            [2] => Goal::Traps,
            [3] => Goal::Loads,
            [4] => Goal::Exceptions,
            [5] => Goal::Handlers,
            [6] => Goal::Races,
            [8, reads_back] => Goal::Trace { reads_values_back: reads_back != 0 },
            [7, ref points @ ..] => Goal::Points(points.to_vec()),
            _ => return None,
        };
        let window = Window { from, before, limit, keeps_last: keeps_last != 0 };
        let span = SpanFacts {
            api_version,
            is_cortex_m,
            has_riscv_cpu,
            is_big_endian,
            can_translate,
            is_qemu_7,
            from: span_from,
            to,
            traps,
            first_cpu,
            switches,
            inputs,
            events,
        };
        Some((
            Job {
                goal,
                window,
                functions,
                doubts,
                summarized,
                is_profiled,
                copies,
                has_processes,
                programs,
                handover,
            },
            span,
        ))
    }
}
