//! Combines the symbols of all of a guest's programs, and looks up names, addresses and source lines.

use crate::btf::Btf;
use crate::elf_file::ElfFile;
use crate::kallsyms::Kallsyms;
use crate::program::Programs;
use crate::symbol::{Symbol, SymbolKind, demangle};
use heddle_proto::query::{Frame, split_file};
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, OnceLock};

/// The maximum number of inlined frames at one address.
const INLINED_MAX: usize = 64;
/// The maximum number of similar names that an error suggests.
const SUGGESTIONS_MAX: usize = 5;
/// The maximum number of variables with one name that an error lists.
const CHOICES_MAX: usize = 32;

/// The symbols of a guest.
#[derive(Default)]
pub struct Symbols {
    /// The ELF files. If several have code at one address, the first applies.
    files: Vec<Option<ElfFile>>,
    /// All symbols at their addresses in the guest, in the order of `files`, followed by those of a running Linux.
    all: Vec<Symbol>,
    /// The ranges of the functions, which are ascending and do not overlap, and the index of each function in `all`.
    functions: Vec<(Range<u64>, usize)>,
    /// The index in `all` of the first symbol of a running Linux.
    first_of_kernel: usize,
    /// The facts about a running Linux, without its symbols.
    pub(crate) kernel: Kallsyms,
    /// The files that are programs or libraries of Linux.
    pub programs: Programs,
    btf: OnceLock<Option<Arc<Btf>>>,
    /// The indices of `all`, in the order of the names.
    by_name: OnceLock<Vec<usize>>,
}

/// The reason why a name does not identify a symbol.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    /// The guest has no symbols at all.
    #[error(
        "cannot find {0}, because the recording has no symbols; pass the guest's ELF file with --symbols"
    )]
    NoSymbols(String),
    /// No symbol has the name. The second field is a hint.
    #[error("the guest has no {0}{1}")]
    Unknown(String, String),
    /// Several variables have the name. The second field lists them.
    #[error("several variables are named {0}; choose one of these: {1}")]
    Ambiguous(String, String),
    /// The variable has a copy for each CPU, and their addresses are not known.
    #[error(
        "{0} is a per-CPU variable, and Heddle cannot find its copies, because the kernel lacks CONFIG_KALLSYMS_ALL or \
         has not set them up; add __per_cpu_offset[CPU] to its address yourself"
    )]
    PerCpu(String),
    /// A source line starts at more places than the limit in the second field.
    #[error("{0} is inlined at more than {1} places; choose a line of one of its callers")]
    TooManyCopies(String, usize),
}

/// The instructions of one statement.
pub struct Statement<'a> {
    /// The guest addresses of the instructions.
    pub addresses: Range<u64>,
    /// The path of the source file.
    pub file: &'a str,
    /// The line in the source file.
    pub line: u32,
}

impl Symbols {
    /// Combines ELF files with the symbols of a running Linux, and moves a Linux among the files to its randomized
    /// address. Leaves out such a file if it is another build than the running kernel; see [`Symbols::file`].
    pub fn new(files: Vec<ElfFile>, kernel: Option<Kallsyms>) -> Symbols {
        let mut kernel = kernel.unwrap_or_default();
        let mut files: Vec<Option<ElfFile>> =
            files.into_iter().map(|file| align_with_kernel(file, &kernel.symbols)).collect();
        let mut programs = Programs::default();
        for file in files.iter_mut().flatten() {
            file.program.take_if(|_| kernel.symbols.is_empty());
            if let Some(program) = file.program.clone() {
                file.bias = programs.add(program);
            }
        }
        let mut all: Vec<Symbol> = vec![];
        for file in files.iter().flatten() {
            let moved = |symbol: &Symbol| Symbol {
                address: symbol.address.wrapping_add(if symbol.kind == SymbolKind::PerCpu {
                    0
                } else {
                    file.bias
                }),
                ..symbol.clone()
            };
            all.extend(file.symbols.iter().map(moved));
        }
        let first_of_kernel = all.len();
        all.extend(std::mem::take(&mut kernel.symbols));
        Symbols {
            functions: function_ranges(&all),
            files,
            all,
            first_of_kernel,
            kernel,
            programs,
            ..Symbols::default()
        }
    }

    /// Returns an ELF file for gdb with those symbols of a running Linux that no other file has, if there are any.
    /// `qemu_target` is the architecture as QEMU names it.
    pub fn kernel_elf(&self, qemu_target: &str) -> Option<Vec<u8>> {
        let has_vmlinux = self.files().any(ElfFile::is_linux);
        let symbols =
            self.all[self.first_of_kernel..].iter().filter(|symbol| !has_vmlinux || symbol.module.is_some());
        crate::kernel_elf::write(&symbols.collect::<Vec<_>>(), qemu_target)
    }

    /// Returns whether there are no symbols.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns a file by its position in the call of [`Symbols::new`], unless it was left out.
    pub fn file(&self, index: usize) -> Option<&ElfFile> {
        self.files.get(index)?.as_ref()
    }

    /// Returns the ranges of all functions in ascending order.
    pub fn function_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.functions.iter().map(|(range, _)| range.clone())
    }

    /// Returns the ranges of the variables outside Linux's programs, including each CPU's copies. None is empty.
    pub fn variable_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.all.iter().flat_map(|symbol| {
            let bases: &[u64] = match symbol.kind {
                SymbolKind::Function => &[],
                SymbolKind::Variable if self.programs.at(symbol.address).is_some() => &[],
                SymbolKind::Variable => &[0],
                SymbolKind::PerCpu => &self.kernel.per_cpu_areas,
            };
            let starts = bases.iter().map(|base| base.wrapping_add(symbol.address));
            starts
                .map(|start| start..start.saturating_add(symbol.bytes.max(1)))
                .filter(|range| !range.is_empty())
        })
    }

    /// Returns the name of the variable that contains `address`, as in `table+8`. This searches all symbols.
    pub fn variable_at(&self, address: u64) -> Option<String> {
        let variable = self.variable_containing(address)?;
        Some(match address - variable.address {
            0 => variable.name().into(),
            offset => format!("{}+{offset}", variable.name()),
        })
    }

    pub(crate) fn variable_containing(&self, address: u64) -> Option<&Symbol> {
        let contains = |symbol: &&Symbol| (symbol.address..symbol.end()).contains(&address);
        let variables = self.all.iter().filter(|symbol| symbol.kind == SymbolKind::Variable).filter(contains);
        variables.min_by_key(|symbol| (symbol.is_size_estimated, symbol.bytes))
    }

    /// Names the function that starts at an address in a process whose running code has this shift.
    pub fn function_starting_at(&self, address: u64, shift: u64) -> Option<String> {
        // The lowest bit of a pointer to Thumb code is set.
        let at =
            |address: u64| self.function_at(address).filter(|function| function.address | 1 == address | 1);
        let function = at(address.wrapping_add(shift)).or_else(|| at(address)).filter(|_| address != 0)?;
        Some(function.name().into())
    }

    /// Returns the function that contains `pc`.
    pub fn function_at(&self, pc: u64) -> Option<&Symbol> {
        let (range, index) =
            self.functions.get(self.functions.partition_point(|(range, _)| range.end <= pc))?;
        range.contains(&pc).then(|| &self.all[*index])
    }

    /// Returns the start addresses of the functions that `name` refers to. Static functions, overloads and generic
    /// functions may have several.
    pub fn find_functions(&self, name: &str) -> Result<Vec<u64>, LookupError> {
        let found = self.find(name, |symbol| symbol.kind == SymbolKind::Function, "function")?;
        let starts = found.iter().map(|symbol| symbol.address);
        let starts: Vec<u64> =
            starts.filter(|at| self.function_at(*at).is_some_and(|f| f.address == *at)).collect();
        match (starts.is_empty(), self.function_at(found[0].address)) {
            (true, Some(outer)) => Err(LookupError::Unknown(
                format!("function {name}"),
                format!("; it is a label in {}", outer.name()),
            )),
            _ => Ok(starts),
        }
    }

    /// Returns the variable, or else the function, that `name` refers to. If its program runs at several addresses, the
    /// result has one symbol for each, in the order of the files.
    pub fn find_variable(&self, name: &str) -> Result<Vec<Symbol>, LookupError> {
        let variables = self.find(name, |symbol| symbol.kind != SymbolKind::Function, "variable");
        let mut found = variables.or_else(|error| self.find(name, |_| true, "variable").or(Err(error)))?;
        // A program's global variable hides that of a library, and both hide the others.
        let rank = |symbol: &Symbol| {
            self.programs
                .at(symbol.address)
                .filter(|_| symbol.file.is_none())
                .map(|_| !self.programs.may_be_copied(symbol.address))
        };
        let best = found.iter().filter_map(|symbol| rank(symbol)).max();
        found.retain(|symbol| rank(symbol) == best);
        // Each symbol is paired with its label in the error message, such as `uart.c:state`.
        let mut choices: Vec<(Symbol, String)> = vec![];
        for &symbol in &found {
            let is_unique =
                |file: &&str| found.iter().filter(|other| other.file.as_deref() == Some(file)).count() == 1;
            let file = symbol.file.as_deref().filter(|_| found.len() <= CHOICES_MAX).filter(is_unique);
            let label = file.map_or_else(|| symbol.name().into(), |file| format!("{file}:{}", symbol.name()));
            if symbol.kind != SymbolKind::PerCpu {
                choices.push((symbol.clone(), label));
                continue;
            }
            choices.extend(self.kernel.per_cpu_areas.iter().enumerate().map(|(cpu, area)| {
                (
                    Symbol { address: area.wrapping_add(symbol.address), ..symbol.clone() },
                    format!("{label} of CPU {cpu}"),
                )
            }));
        }
        let (first, _) = choices.first().ok_or_else(|| LookupError::PerCpu(name.into()))?;
        let biases = || self.files().map(ElfFile::bias);
        let is_copy = |other: &Symbol| {
            let distance = other.address.wrapping_sub(first.address);
            distance == 0 || biases().any(|a| biases().any(|b| a.wrapping_sub(b) == distance))
        };
        if choices.iter().all(|(symbol, _)| is_copy(symbol)) {
            return Ok(choices.into_iter().map(|(symbol, _)| symbol).collect());
        }
        let describe =
            |(symbol, label): &(Symbol, String)| format!("{:#x}:{} ({label})", symbol.address, symbol.bytes);
        let listed = Vec::from_iter(choices.iter().take(CHOICES_MAX).map(describe));
        Err(LookupError::Ambiguous(name.into(), listed.join(", ")))
    }

    /// Returns the variable with this qualified name that all units can see.
    pub(crate) fn shared_variable(&self, name: &str) -> Option<&Symbol> {
        let last = name.rsplit("::").next().unwrap_or(name);
        // C++ marks a static variable with an `L`.
        let mark = format!("L{}{last}", last.len());
        let is_static = |symbol: &Symbol| {
            symbol.raw_name.contains(&mark) || (symbol.file.is_some() && *symbol.raw_name == *name)
        };
        let mut similar = self
            .all
            .iter()
            .filter(|symbol| symbol.kind == SymbolKind::Variable && symbol.raw_name.contains(last));
        similar.find(|symbol| !is_static(symbol) && symbol.name() == name)
    }

    /// Returns the symbols with this name or, if there are none, with a longer form of it. The result is not empty.
    /// The name may start with a source file or a module, as in `uart.c:state`.
    fn find(
        &self,
        name: &str,
        is_wanted: fn(&Symbol) -> bool,
        noun: &str,
    ) -> Result<Vec<&Symbol>, LookupError> {
        if self.is_empty() {
            return Err(LookupError::NoSymbols(name.into()));
        }
        if let Some((file, name)) = split_file(name) {
            let mut found = self.find(name, is_wanted, noun)?;
            let path_of = |symbol: &Symbol| {
                let code =
                    (symbol.kind == SymbolKind::Function).then(|| self.frames(symbol.address).pop()?.file);
                [
                    code.flatten(),
                    symbol.file.as_deref().map(String::from),
                    symbol.module.as_ref().map(|module| format!("{module}.ko")),
                ]
            };
            let is_file = |path: &String| Path::new(path).ends_with(file);
            let files = BTreeSet::from_iter(
                found.iter().filter_map(|symbol| path_of(symbol).into_iter().flatten().next()),
            );
            found.retain(|symbol| path_of(symbol).iter().flatten().any(is_file));
            let hint = match Vec::from_iter(files.into_iter().take(CHOICES_MAX)).join(", ") {
                files if files.is_empty() => "; only a static variable has a file".into(),
                files => format!("; it is in {files}"),
            };
            return if found.is_empty() {
                Err(LookupError::Unknown(format!("{noun} {name} in {file}"), hint))
            } else {
                Ok(found)
            };
        }
        // Every mangling keeps identifiers as they are, so most symbols need not be demangled.
        let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
        let identifier =
            name.split('(').next().and_then(|path| path.rsplit(is_separator).next()).unwrap_or(name);
        // An operator is mangled as a code.
        let identifier = if identifier == "operator" { "" } else { identifier };
        let similar =
            || self.all.iter().filter(|symbol| is_wanted(symbol) && symbol.raw_name.contains(identifier));
        let mut found: Vec<&Symbol> = similar().filter(|symbol| &*symbol.raw_name == name).collect();
        if found.is_empty() {
            found = similar().filter(|symbol| symbol.resembles(name)).collect();
        }
        let mut addresses = BTreeSet::new();
        found.retain(|symbol| addresses.insert(symbol.address));
        if !found.is_empty() {
            return Ok(found);
        }
        // A short identifier occurs in too many unrelated names.
        let containing = similar().filter(|_| identifier.len() > 2).take(100);
        let mut names: Vec<String> = containing.map(|symbol| symbol.name().into_owned()).collect();
        if names.is_empty() {
            let is_typo = |other: &str| {
                let other =
                    if name.contains("::") { other } else { other.rsplit("::").next().unwrap_or(other) };
                other.len().abs_diff(name.len()) <= 2
                    && (other.eq_ignore_ascii_case(name)
                        || strsim::osa_distance(other, name) <= (name.len() / 4).min(2))
            };
            let all = self.all.iter().filter(|symbol| is_wanted(symbol)).map(Symbol::name);
            names.extend(
                all.filter(|other| is_typo(other.split('(').next().unwrap_or_default()))
                    .take(100)
                    .map(Into::into),
            );
        }
        names.sort_by(|a, b| (a.len(), a).cmp(&(b.len(), b)));
        names.dedup();
        names.truncate(SUGGESTIONS_MAX);
        let hint = match (names.is_empty(), noun) {
            _ if matches!(name, "do_coredump" | "vfs_coredump") => {
                "; with CONFIG_COREDUMP, Linux has do_coredump before 6.17 and vfs_coredump since".into()
            }
            (_, "function")
                if self.all.iter().any(|symbol| &*symbol.raw_name == name && !is_wanted(symbol)) =>
            {
                "; a variable has that name".into()
            }
            (false, _) => format!("; similar names: {}", names.join(", ")),
            (true, "function") if name.starts_with("0x") || name.contains("+0x") => {
                "; give a function's name, without an address or an offset".into()
            }
            (true, _) if name.len() >= 8 && name.chars().all(|c| c.is_ascii_hexdigit()) => {
                "; a hexadecimal address starts with 0x".into()
            }
            (true, "function") if name.replace("::", "").contains(':') => {
                "; a source line has the form FILE:LINE".into()
            }
            (true, "function") => {
                "; a function that is always inlined has no symbol, so name one of its lines".into()
            }
            (true, _) => "; only global and static variables have symbols, and macros have none".into(),
        };
        Err(LookupError::Unknown(format!("{noun} {name}"), hint))
    }

    /// Returns the file that has code at `pc`, and the address in that file.
    pub(crate) fn file_at(&self, pc: u64) -> Option<(&ElfFile, u64)> {
        self.files().find_map(|file| Some((file, file.code_address(pc)?)))
    }

    /// Returns the innermost function and the source line at `pc`.
    pub fn frame(&self, pc: u64) -> Frame {
        self.frames(pc).swap_remove(0)
    }

    /// Returns the functions that were inlined at `pc`, innermost first, followed by the function that contains them.
    pub fn frames(&self, pc: u64) -> Vec<Frame> {
        let mut frames = vec![];
        if let Some((file, address)) = self.file_at(pc)
            && let Ok(mut found) = file.debug_info.lock().find_frames(address).skip_all_loads()
        {
            while let Some(frame) = found.next().ok().flatten().filter(|_| frames.len() < INLINED_MAX) {
                let name = frame.function.as_ref().and_then(|function| function.raw_name().ok());
                frames.push(Frame {
                    function: name.map(|name| demangle(&name).into_owned()),
                    file: frame.location.as_ref().and_then(|location| location.file).map(String::from),
                    line: frame.location.as_ref().and_then(|location| location.line),
                    inlined: true,
                    ..Frame::unknown(pc)
                });
            }
        }
        let mut outermost = Frame { inlined: false, ..frames.pop().unwrap_or(Frame::unknown(pc)) };
        if let Some(symbol) = self.function_at(pc) {
            outermost.function = Some(symbol.name().into_owned());
            outermost.module = symbol.module.as_deref().map(String::from);
        }
        frames.push(outermost);
        frames
    }

    /// Calls `visit` for each statement that overlaps `addresses`, which must lie in one file.
    pub fn visit_statements(&self, addresses: Range<u64>, mut visit: impl FnMut(Statement)) {
        let Some((file, start)) = self.file_at(addresses.start) else { return };
        let debug_info = file.debug_info.lock();
        let end = start.saturating_add(addresses.end.saturating_sub(addresses.start));
        for (address, bytes, location) in debug_info.find_location_range(start, end).into_iter().flatten() {
            if let (Some(path), Some(line @ 1..)) = (location.file, location.line) {
                let address = address.wrapping_add(file.bias);
                visit(Statement { addresses: address..address.saturating_add(bytes), file: path, line });
            }
        }
    }

    /// Returns the paths of the source files that have code.
    pub fn source_files(&self) -> BTreeSet<String> {
        let mut paths = BTreeSet::new();
        for file in self.files() {
            let debug_info = file.debug_info.lock();
            let rows = file
                .code
                .iter()
                .flat_map(|code| debug_info.find_location_range(code.start, code.end))
                .flatten();
            let in_file: BTreeSet<&str> = rows.filter_map(|(_, _, location)| location.file).collect();
            paths.extend(in_file.into_iter().map(String::from));
        }
        paths
    }

    /// Returns whether a function is where a program starts.
    pub(crate) fn is_entry_point(&self, function: &Symbol) -> bool {
        self.file_at(function.address).is_some_and(|(file, address)| address == file.entry & !1)
    }

    /// Returns whether `pc` is in the code of a running Linux.
    pub(crate) fn is_in_linux(&self, pc: u64) -> bool {
        pc >> 56 == 0xff && self.has_running_linux()
    }

    /// Returns whether some symbols come from the memory of a running Linux.
    pub fn has_running_linux(&self) -> bool {
        self.first_of_kernel < self.all.len()
    }

    /// Returns an address of a running Linux that KPTI unmaps while a program runs.
    pub fn isolated_address(&self) -> Option<u64> {
        self.has_running_linux().then(|| self.address_of("init_task").or(self.address_of("__switch_to")))?
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = &ElfFile> {
        self.files.iter().flatten()
    }

    pub(crate) fn all(&self) -> &[Symbol] {
        &self.all
    }

    pub(crate) fn btf(&self) -> Option<&Arc<Btf>> {
        self.btf.get_or_init(|| Btf::parse(&self.kernel.btf)).as_ref()
    }

    /// Returns the address of the section with Linux's per-CPU variables, or 0 if that is unknown. KASLR does not move a
    /// section that is linked at 0.
    pub(crate) fn per_cpu_section(&self) -> u64 {
        let moved =
            |file: &ElfFile| Some(file.per_cpu_section.filter(|at| *at != 0)?.wrapping_add(file.bias));
        self.kernel.per_cpu_section.or_else(|| self.files().find_map(moved)).unwrap_or(0)
    }

    /// Returns the symbols with exactly this name.
    pub(crate) fn named(&self, name: &str) -> impl Iterator<Item = &Symbol> {
        let order = self.by_name.get_or_init(|| {
            let mut order = Vec::from_iter(0..self.all.len());
            order.sort_by_key(|index| &self.all[*index].raw_name);
            order
        });
        let first = order.partition_point(|index| &*self.all[*index].raw_name < name);
        order[first..]
            .iter()
            .map(|index| &self.all[*index])
            .take_while(move |symbol| &*symbol.raw_name == name)
    }

    /// Returns whether the first ELF file is big-endian.
    pub fn is_big_endian(&self) -> bool {
        self.files().next().is_some_and(|file| file.is_big_endian)
    }

    /// Returns the address of a symbol with exactly this name.
    pub(crate) fn address_of(&self, name: &str) -> Option<u64> {
        self.named(name).next().map(|symbol| symbol.address)
    }
}

/// Moves a Linux kernel to the address at which it runs. Returns `None` if it is not the running kernel.
fn align_with_kernel(mut file: ElfFile, kernel: &[Symbol]) -> Option<ElfFile> {
    let distance = |name: &str| {
        let running = kernel.iter().find(|symbol| &*symbol.raw_name == name)?;
        Some(running.address.wrapping_sub(file.address_of(name)?))
    };
    if file.is_linux()
        && let (Some(first), Some(last)) = (distance("_stext"), distance("start_kernel"))
    {
        let is_same_build = first == last && distance("schedule").is_none_or(|middle| middle == first);
        file.bias = is_same_build.then_some(first)?;
    }
    Some(file)
}

/// Chooses one function for each address of code. A label is ignored if it lies within a function that has a size.
/// In assembly code, a function's name ends where a nested function starts.
fn function_ranges(all: &[Symbol]) -> Vec<(Range<u64>, usize)> {
    let is_function = |index: &usize| all[*index].kind == SymbolKind::Function && all[*index].bytes > 0;
    let mut order: Vec<usize> = (0..all.len()).filter(is_function).collect();
    order.sort_by_key(|index| (all[*index].address, all[*index].is_size_estimated));
    let mut ranges: Vec<(Range<u64>, usize)> = vec![];
    for index in order {
        let symbol = &all[index];
        if let Some((previous, other)) =
            ranges.last_mut().filter(|(previous, _)| previous.contains(&symbol.address))
        {
            if previous.start == symbol.address
                || (symbol.is_size_estimated && !all[*other].is_size_estimated)
            {
                continue;
            }
            previous.end = symbol.address;
        }
        ranges.push((symbol.address..symbol.end(), index));
    }
    ranges
}
