//! Looks up the global variables, enumerators and types of all of a guest's programs.

use crate::architecture::Architecture;
use crate::dwarf::Entry;
use crate::dwarf::names::{Ambiguous, Fit};
use crate::elf_file::ElfFile;
use crate::expression::{Expression, ExpressionError, Notes};
use crate::object::Object;
use crate::symbol::{Symbol, SymbolKind};
use crate::table::Symbols;
use crate::tasks::Tasks;
use crate::types::{EnumRules, Namespace, PointerKind, Signature, Style, Type};
use crate::value::{Missing, Value};
use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::sync::Arc;

type Result = std::result::Result<Expression, ExpressionError>;

/// The global names of a guest. Lookups are remembered, because one expression may be parsed in hundreds of scopes.
pub struct Globals<'a> {
    pub(crate) symbols: &'a Symbols,
    pub(crate) architecture: Architecture,
    known: RefCell<HashMap<String, Result>>,
    /// The names in the symbol table, by qualified name.
    raw_names: RefCell<HashMap<String, Option<Box<str>>>>,
    notes: Notes,
    pub(super) tasks: OnceCell<Option<Arc<Tasks>>>,
}

impl<'a> Globals<'a> {
    /// Prepares lookups for a guest whose emulator has this architecture. A bare-metal guest may run 32-bit code on it.
    pub fn new(symbols: &'a Symbols, emulated: Architecture) -> Globals<'a> {
        let of_file =
            symbols.files().find_map(|file| file.convention).filter(|_| !symbols.has_running_linux());
        let architecture = of_file.map_or(emulated, |convention| convention.architecture);
        Globals {
            symbols,
            architecture,
            known: RefCell::default(),
            raw_names: RefCell::default(),
            notes: Notes::default(),
            tasks: OnceCell::new(),
        }
    }

    /// Returns the addresses of the symbols that expressions have named so far.
    pub fn used_addresses(&self) -> Vec<u64> {
        self.known.borrow().values().flatten().filter_map(|value| Some(value.fixed_range()?.0)).collect()
    }

    /// Returns the notes on the expressions that have been parsed with these names.
    pub fn notes(&self) -> &Notes {
        &self.notes
    }

    /// Returns the variable with exactly this name, or with a suffix from link-time optimization.
    pub(crate) fn object(&self, name: &str) -> Option<Object> {
        let is_named = |symbol: &&Symbol| {
            symbol.kind == SymbolKind::Variable && symbol.raw_name.split('.').next() == Some(name)
        };
        self.symbols.all().iter().find(is_named).map(|symbol| self.type_of(symbol).at(symbol.address))
    }

    pub(super) fn value(&self, name: &str) -> Result {
        self.remember(name, || {
            if let Some(symbol) = self.per_cpu(name) {
                let offset = symbol.address;
                let areas = self.symbols.kernel.per_cpu_areas.clone();
                return Ok(Expression::variable(
                    self.type_of(symbol),
                    Arc::new(move |guest| {
                        let area = if let [only] = &areas[..] {
                            Some(only)
                        } else {
                            areas.get(usize::from(guest.cpu()))
                        };
                        Ok(Value::Memory(area.ok_or(Missing::Unavailable)?.wrapping_add(offset)))
                    }),
                ));
            }
            match self.symbols.find_variable(name) {
                Ok(found) => {
                    let address = found[0].address;
                    Ok(Expression::variable(
                        self.type_of(&found[0]),
                        Arc::new(move |guest| {
                            guest.loaded_address(address).map(Value::Memory).ok_or(Missing::Unmapped)
                        }),
                    ))
                }
                Err(error) => {
                    let found = self.enumerator(name)?;
                    found.ok_or_else(|| ExpressionError::Invalid(error.to_string()))
                }
            }
        })
    }

    pub(crate) fn find_type(&self, namespace: Namespace, name: &str) -> Option<Type> {
        let in_file = |file: &ElfFile| Some(file.entries.find(namespace, name, Fit::End).ok()??.to_type());
        let in_files = || self.symbols.files().find_map(in_file);
        self.symbols.btf().and_then(|btf| btf.find_type(namespace, name)).or_else(in_files)
    }

    /// Looks up an enumerator in all files.
    fn enumerator(&self, name: &str) -> std::result::Result<Option<Expression>, ExpressionError> {
        if let Some(ty) = self.symbols.btf().and_then(|btf| btf.find_type(Namespace::Enumerator, name)) {
            return Ok(enumerator(ty, name));
        }
        let in_file = |file: &ElfFile| file.entries.find(Namespace::Enumerator, name, Fit::End).transpose();
        let found =
            self.symbols.files().find_map(in_file).transpose().map_err(|error| ambiguous(name, error))?;
        Ok(found.and_then(|entry| enumerator(entry.to_type(), name)))
    }

    /// Looks up the variable that has exactly this qualified name in all units.
    pub(super) fn shared_variable(&self, name: &str) -> Option<Result> {
        let mut known = self.raw_names.borrow_mut();
        let raw_name = known
            .entry(name.into())
            .or_insert_with(|| Some(self.symbols.shared_variable(name)?.raw_name.clone()));
        Some(self.value(raw_name.as_ref()?))
    }

    /// Returns whether a variable is a reference of C++.
    pub fn is_reference(&self, variable: &Symbol) -> bool {
        matches!(self.type_of(variable), Type::Pointer { kind: PointerKind::Reference, .. })
    }

    /// Returns whether a name is that of a variable of Rust.
    pub(super) fn is_rust(&self, name: &str) -> bool {
        let found =
            self.symbols.find_variable(name).ok().filter(|found| found[0].kind == SymbolKind::Variable);
        found.and_then(|found| self.entry_at(found[0].address)).is_some_and(|entry| entry.is_rust())
    }

    fn entry_at(&self, address: u64) -> Option<Entry> {
        self.symbols.files().find_map(|file| file.entries.variable_at(address.wrapping_sub(file.bias)))
    }

    /// Returns the signature of a function from BTF, which can identify a function only by its name.
    pub(super) fn kernel_signature(&self, pc: u64) -> Option<Signature> {
        let function = self
            .symbols
            .function_at(pc)
            .filter(|symbol| symbol.module.is_none() && self.symbols.is_in_linux(pc))?;
        let is_other = |other: &Symbol| {
            other.kind == SymbolKind::Function
                && other.address != pc
                && other.module.is_none()
                && self.symbols.is_in_linux(other.address)
        };
        self.symbols
            .btf()
            .filter(|_| !self.symbols.named(&function.raw_name).any(is_other))?
            .signature(&function.raw_name)
    }

    /// Returns whether a name is only that of a static variable in a function, whose symbol GCC numbers as in `count.0`.
    pub(super) fn is_local_static(&self, name: &str) -> bool {
        let is_numbered = |symbol: &Symbol| {
            symbol.raw_name.split_once('.').is_some_and(|(_, suffix)| suffix.parse::<u32>().is_ok())
        };
        self.symbols.named(name).next().is_none()
            && self.value(name).is_ok()
            && self.symbols.find_variable(name).is_ok_and(|found| is_numbered(&found[0]))
    }

    pub(super) fn per_cpu(&self, name: &str) -> Option<&Symbol> {
        self.symbols.named(name).next().filter(|symbol| symbol.kind == SymbolKind::PerCpu)
    }

    pub(super) fn remember(&self, name: &str, find: impl FnOnce() -> Result) -> Result {
        let known = self.known.borrow().get(name).cloned();
        let found = known.unwrap_or_else(find);
        self.known.borrow_mut().insert(name.into(), found.clone());
        found
    }

    pub(crate) fn type_of(&self, symbol: &Symbol) -> Type {
        let described = match symbol.kind {
            SymbolKind::Function => Some(Type::Function),
            SymbolKind::Variable => {
                // Only the library describes a variable that a program has copied.
                let programs = &self.symbols.programs;
                let originals = programs
                    .at(symbol.address)
                    .into_iter()
                    .flat_map(|_| self.symbols.named(&symbol.raw_name));
                let mut all =
                    [symbol].into_iter().chain(originals.filter(|other| {
                        other.bytes == symbol.bytes && programs.may_be_copied(other.address)
                    }));
                all.find_map(|one| Some(self.entry_at(one.address)?.value_type()))
            }
            SymbolKind::PerCpu => {
                let in_btf =
                    self.symbols.btf().and_then(|btf| btf.find_type(Namespace::Variable, &symbol.raw_name));
                let in_file = |file: &ElfFile| {
                    Some(
                        file.entries
                            .find(Namespace::Variable, &symbol.raw_name, Fit::Whole)
                            .ok()??
                            .value_type(),
                    )
                };
                in_btf.or_else(|| self.symbols.files().find_map(in_file))
            }
        };
        let is_word = !symbol.is_size_estimated && matches!(symbol.bytes, 1 | 2 | 4 | 8);
        described.unwrap_or(if is_word {
            Type::integer(symbol.bytes, false, Style::Hex)
        } else {
            Type::Unknown
        })
    }
}

pub(super) fn ambiguous(name: &str, Ambiguous(choices): Ambiguous) -> ExpressionError {
    ExpressionError::Invalid(match &choices[..] {
        [_] => format!("{name} has several definitions with different values; use a number"),
        _ => format!("{name} has several definitions; write one of {}", choices.join(", ")),
    })
}

/// Returns the constant with this name in an enumeration.
pub(super) fn enumerator(ty: Type, name: &str) -> Option<Expression> {
    let value = ty.enumerator(name.rsplit("::").next()?)?;
    let ty = match ty {
        Type::Integer { style: style @ Style::Enum(_, EnumRules::IntNames), .. }
            if i32::try_from(value).is_ok() =>
        {
            Type::integer(4, true, style)
        }
        other => other,
    };
    Some(Expression::constant(ty, Value::of_integer(value)))
}
