//! Recognizes Linux, FreeRTOS and Zephyr by their symbols and types, and provides the names that describe a task.

use super::globals::Globals;
use super::{Result, Scope};
use crate::architecture::Architecture;
use crate::expression::{Expression, ExpressionError};
use crate::memory_areas::MemoryAreas;
use crate::symbol::SymbolKind;
use crate::tasks::{Kernel, Linux, Read, Rtos, Tasks};
use crate::types::{Namespace, Type};
use crate::value::{Guest, Location, Missing, Register, Value};
use std::ops::Range;
use std::sync::Arc;

const CPUS_MAX: u64 = 64;

impl Globals<'_> {
    /// Returns the guest's tasks, if it runs a kernel that Heddle knows.
    pub fn tasks(&self) -> Result<Arc<Tasks>> {
        self.tasks
            .get_or_init(|| of_linux(self).or_else(|| of_rtos(self)).map(Arc::new))
            .clone()
            .ok_or(ExpressionError::NoProcesses)
    }

    pub(crate) fn has_rtos(&self) -> bool {
        self.tasks().is_ok_and(|tasks| tasks.is_rtos())
    }

    /// Looks up a built-in name that describes the running task.
    pub(super) fn task_value(&self, name: &str) -> Option<Result> {
        let linux_field = match name {
            "current" => None,
            "comm" | "task" => Some("comm"),
            "pid" => Some("tgid"),
            "tid" => Some("pid"),
            _ => return None,
        };
        Some(self.remember(&format!("the task's {name}"), || {
            let tasks = self.tasks()?;
            match linux_field {
                None => Ok(tasks.current.clone()),
                Some(field) if !tasks.is_rtos() => tasks.current.clone().field(field, 8),
                Some("comm") => Ok(Expression::variable(
                    Type::Text,
                    Arc::new(move |guest| Ok(Value::of_bytes(tasks.running(guest)?.name.as_bytes()))),
                )),
                Some(_) => {
                    Err(ExpressionError::Invalid(format!("only Linux has a {name}; use task or current")))
                }
            }
        }))
    }
}

fn of_linux(globals: &Globals) -> Option<Tasks> {
    let &Globals { symbols, architecture, .. } = globals;
    symbols.address_of("start_kernel").filter(|address| is_in_kernel(*address))?;
    let task = globals.find_type(Namespace::Tag, "task_struct")?;
    // `current_task` is the first field of `pcpu_hot` in the versions that have that structure.
    let variable = ["current_task", "pcpu_hot", "__entry_task"].into_iter().find_map(|name| {
        let offset = globals.per_cpu(name).map(|symbol| symbol.address);
        let offset = offset.or_else(|| symbols.btf()?.per_cpu_offset(name))?;
        Some(offset.wrapping_add(symbols.per_cpu_section()))
    });
    let location: Location =
        Arc::new(move |guest| current_task(guest, architecture, variable).map(Value::of_integer));
    let linux = Linux {
        tgid: field(&task, "tgid")?.start,
        pid: field(&task, "pid")?.start,
        group_leader: field(&task, "group_leader")?.start,
        mm: field(&task, "mm").map(|mm| mm.start),
        switch: symbols.address_of("__switch_to"),
        rename: symbols.address_of("__set_task_comm"),
        architecture,
        argument_registers: Scope::anywhere(globals).convention.argument_registers().to_vec(),
        areas: MemoryAreas::new(|tag, name| {
            Some(field(&globals.find_type(Namespace::Tag, tag)?, name)?.start)
        }),
    };
    let name = field(&task, "comm");
    Some(Tasks {
        current: Expression::variable(task.pointer(8), location),
        name,
        kernel: Kernel::Linux(linux),
    })
}

fn of_rtos(globals: &Globals) -> Option<Tasks> {
    let symbols = globals.symbols;
    // A failed lookup is slow, because it searches for similar names.
    let has_mark = symbols
        .all()
        .iter()
        .any(|symbol| ["pxCurrentTCB", "_kernel"].iter().any(|name| symbol.raw_name.starts_with(name)));
    (has_mark && !symbols.has_running_linux() && !symbols.is_big_endian()).then_some(())?;
    let parse = |text: &str| Scope::anywhere(globals).parse(text).ok();
    let per_cpu = |array: &str, field: &str| {
        let Type::Array { count, .. } = parse(array)?.ty else { return None };
        (0..count.min(CPUS_MAX)).map(|cpu| parse(&format!("{array}[{cpu}]{field}"))).collect()
    };
    let single = parse("pxCurrentTCB").map(|pointer| vec![pointer]);
    let all =
        single.or_else(|| per_cpu("pxCurrentTCBs", "")).or_else(|| per_cpu("_kernel.cpus", ".current"))?;
    let address = |variable: &Expression| Some(variable.fixed_range()?.0);
    let pointers: Vec<u64> = all.iter().map(address).collect::<Option<_>>()?;
    let started = parse("xSchedulerRunning").as_ref().and_then(address);
    let pointer @ Type::Pointer { target: task, .. } = &all.first()?.ty else { return None };
    let task_bytes = task.bytes().filter(|bytes| *bytes > 0)?;
    let variables = symbols.all().iter().filter(|symbol| {
        symbol.kind == SymbolKind::Variable && !symbol.is_size_estimated && symbol.bytes >= task_bytes
    });
    let variables = variables.map(|symbol| (symbol.address..symbol.end(), symbol.name().into())).collect();
    let rtos = Rtos { pointers: pointers.clone(), started, variables, task_bytes };
    let location: Location = Arc::new(move |guest| {
        let is_running = started.map_or(Ok(1), |flag| Value::Memory(flag).byte(0, guest))? != 0;
        // A kernel for one CPU need not run on the first.
        let own =
            if let [only] = &pointers[..] { Some(only) } else { pointers.get(usize::from(guest.cpu())) };
        Ok(own.filter(|_| is_running).map_or(Value::of_integer(0), |address| Value::Memory(*address)))
    });
    Some(Tasks {
        current: Expression::variable(pointer.clone(), location),
        name: field(task, "pcTaskName").or_else(|| field(task, "name")),
        kernel: Kernel::Rtos(rtos),
    })
}

/// Returns the offsets of a field that is not empty.
fn field(structure: &Type, name: &str) -> Option<Range<u64>> {
    let field = structure.fields().into_iter().find(|field| field.name == name)?;
    let start = field.offset_bits / 8;
    Some(start..start.checked_add(field.ty.bytes().filter(|bytes| *bytes > 0)?)?)
}

fn is_in_kernel(address: u64) -> bool {
    address >> 56 == 0xff
}

/// Returns the address of the running task. `variable` is the address that the linker has given to the per-CPU variable
/// which holds it. The kernel moves its register elsewhere while a program runs.
fn current_task(guest: &mut dyn Guest, architecture: Architecture, variable: Option<u64>) -> Read<u64> {
    use Register::{Dwarf, System};
    let (direct, bases): (&[Register], &[Register]) = match architecture {
        Architecture::X86_64 => (&[], &[System("gs_base"), System("k_gs_base")]),
        Architecture::Aarch64 => (&[System("SP_EL0")], &[System("TPIDR_EL2"), System("TPIDR_EL1")]),
        _ => (&[Dwarf(4), System("sscratch")], &[]),
    };
    let mut first = |registers: &[Register], is_valid: fn(&u64) -> bool| {
        registers.iter().find_map(|register| guest.register(architecture, *register).filter(is_valid))
    };
    if let Some(task) = first(direct, |task| is_in_kernel(*task)) {
        return Ok(task);
    }
    let is_base = if architecture == Architecture::X86_64 {
        |base: &u64| is_in_kernel(*base)
    } else {
        |base: &u64| *base != 0
    };
    // Only x86-64 has linked its per-CPU variables at 0. Elsewhere, that means that their address is not known.
    let variable = variable.filter(|address| architecture == Architecture::X86_64 || is_in_kernel(*address));
    let (base, variable) = first(bases, is_base).zip(variable).ok_or(Missing::Unavailable)?;
    let task = Value::Memory(base.wrapping_add(variable)).unsigned(8, guest)? as u64;
    if is_in_kernel(task) { Ok(task) } else { Err(Missing::Unavailable) }
}
