//! Finds the system calls of a 64-bit Linux.
//!
//! A search stops at each call's handler. A call with an unknown number is therefore missing, or is `ni_syscall`.

use super::Scope;
use super::globals::Globals;
use crate::architecture::Architecture;
use crate::expression::Expression;
use crate::expression::parse::parse_type;
use crate::symbol::SymbolKind;
use crate::table::{LookupError, Symbols};
use crate::types::{Style, Type};
use crate::value::{Location, Missing, Value, read_register};
use std::sync::Arc;

/// The prefixes of the functions that take a system call's arguments from the saved registers.
const WRAPPERS: [&str; 3] = ["__x64_sys_", "__arm64_sys_", "__riscv_sys_"];
/// The system calls whose functions have other names, each after that name.
const RENAMED: [(&str, &str); 8] = [
    ("newstat", "stat"),
    ("newlstat", "lstat"),
    ("newfstat", "fstat"),
    ("newuname", "uname"),
    ("umount", "umount2"),
    ("sendfile64", "sendfile"),
    ("fadvise64_64", "fadvise64"),
    ("arm64_personality", "personality"),
];
/// The parameters of type `char *` that are not strings.
const BUFFERS: [&str; 7] = ["buf", "ubuf", "buffer", "optval", "list", "shmaddr", "u_msg_ptr"];

/// A system call that the kernel implements.
pub struct Syscall<'a> {
    /// The name that programs use.
    pub name: &'a str,
    /// The address of the function that handles the call.
    pub address: u64,
    kernel_name: &'a str,
}

impl Symbols {
    /// Returns the ascending addresses of the system calls with these names, or of all if there are no names.
    pub fn find_syscalls(&self, names: &[&str]) -> Result<Vec<u64>, LookupError> {
        let all = self.syscalls();
        let unknown = |what: String, hint: String| Err(LookupError::Unknown(what, hint));
        if all.is_empty() {
            let hint = "; this needs Linux on x86-64 or aarch64, or Linux 6.6 or later on riscv64";
            return unknown("system calls that Heddle can find".into(), hint.into());
        }
        for name in names {
            let nearest = all
                .iter()
                .map(|one| one.name)
                .min_by_key(|one| (!one.contains(name), strsim::osa_distance(one, name)));
            if let Some(nearest) = nearest.filter(|nearest| nearest != name) {
                return unknown(format!("system call {name}"), format!("; the most similar is {nearest}"));
            }
        }
        Ok(all
            .iter()
            .filter(|one| names.is_empty() || names.contains(&one.name))
            .map(|one| one.address)
            .collect())
    }

    /// Returns the system calls of the guest's Linux, in the order of their addresses.
    pub fn syscalls(&self) -> Vec<Syscall<'_>> {
        let functions = self.all().iter().filter(|symbol| symbol.kind == SymbolKind::Function);
        let mut found = Vec::from_iter(functions.filter_map(|symbol| {
            let kernel_name = WRAPPERS.iter().find_map(|prefix| symbol.raw_name.strip_prefix(prefix))?;
            let name =
                RENAMED.iter().find(|(old, _)| *old == kernel_name).map_or(kernel_name, |(_, new)| new);
            (!name.contains('.')).then_some(Syscall { name, address: symbol.address, kernel_name })
        }));
        found.sort_by_key(|syscall| syscall.address);
        found.dedup_by_key(|syscall| syscall.address);
        found
    }
}

impl<'a> Scope<'a> {
    /// Returns the scope at the start of a system call, which has its arguments and its result.
    pub fn of_syscall(globals: &'a Globals<'a>, syscall: &Syscall) -> Scope<'a> {
        let mut scope = Scope { is_syscall: true, ..Scope::anywhere(globals) };
        let architecture = scope.architecture();
        let first = scope.convention.argument_registers().first().copied().unwrap_or(0);
        // These are the indices of the arguments among the words of `struct pt_regs`.
        let slots: [u64; 6] = match architecture {
            Architecture::X86_64 => [14, 13, 12, 7, 9, 8],
            Architecture::Aarch64 => [0, 1, 2, 3, 4, 5],
            _ => [35, 11, 12, 13, 14, 15],
        };
        let saved = |slot: u64| -> Location {
            Arc::new(
                move |guest| Ok(Value::Memory(read_register(guest, architecture, first)?).skip(8 * slot)),
            )
        };
        let mut call = scope.untyped_call();
        call.raw_arguments =
            slots.map(|slot| Expression::variable(call.raw_result.ty.clone(), saved(slot))).into();
        let style = if ["brk", "mmap", "mremap", "shmat"].contains(&syscall.name) {
            Style::Hex
        } else {
            Style::Decimal
        };
        let result = Expression { ty: Type::integer(8, true, style), ..call.raw_result.clone() };
        let exits = matches!(syscall.name, "exit" | "exit_group");
        call.result = Some(if exits { result.without_result(Missing::NoReturn) } else { result });
        let declared = globals.symbols.kernel.syscall_parameters.get(syscall.kernel_name);
        call.has_signature = declared.is_some();
        for (index, raw) in call.raw_arguments.iter().enumerate().take(declared.map_or(slots.len(), Vec::len))
        {
            let [ty, name] = declared.map(|declared| declared[index].clone()).unwrap_or_default();
            let ty = match ty.as_str() {
                "unsigned int" | "unsigned long" if name.ends_with("fd") => Some(Type::INT),
                // Most arguments of this type are addresses or flags.
                "unsigned long" => Some(Type::integer(8, false, Style::Hex)),
                "char *" | "const char *" if BUFFERS.contains(&name.as_str()) => parse_type("u8 *", &scope),
                other => parse_type(other, &scope).filter(Type::is_scalar),
            };
            // In a list of many system calls, the built-in names must keep their meanings.
            let name = match name.as_str() {
                "pid" => "target_pid".into(),
                "arg1" | "arg2" | "arg3" | "arg4" | "arg5" => String::new(),
                _ => name,
            };
            scope.locals.push((name, Expression { ty: ty.unwrap_or(raw.ty.clone()), ..raw.clone() }));
        }
        Scope { call: Some(call), ..scope }
    }
}

impl Globals<'_> {
    pub(super) fn is_syscall_parameter(&self, name: &str) -> bool {
        self.symbols.kernel.syscall_parameters.values().flatten().any(|[_, parameter]| parameter == name)
            || name == "target_pid"
    }
}
