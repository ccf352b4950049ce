//! Names a kernel's object after the variable that holds it or points to it, as in `devices[1].lock`.

use crate::expression::Expression;
use crate::scope::{Globals, Scope};
use crate::symbol::{Symbol, SymbolKind};
use crate::types::Type;
use crate::value::{Guest, Value};
use heddle_observe::code_pages::{PAGE, is_user_address};
use heddle_proto::query::Frame;
use std::cell::OnceCell;
use std::collections::HashMap;

/// The structure of glibc's `pthread_mutex_t`, and the fields that wrap it in C and in C++.
pub(super) const PTHREAD_MUTEX: &str = "__pthread_mutex_s";
const WRAPPERS: [&str; 2] = [".__data", "._M_mutex"];
/// The maximum number of parts of one variable that a search enters.
const VISITS_MAX: u32 = 256;
/// The size of the largest variable that is searched for pointers.
const VARIABLE_BYTES_MAX: u64 = 4096;

/// Finds the names of the objects that one task sees.
pub struct ObjectNames<'a> {
    globals: &'a Globals<'a>,
    /// The [shifts](heddle_observe::code_pages) of the programs in the task's process, each with an address in that
    /// program.
    shifts: Vec<(u64, u64)>,
    /// By their values, the words in the variables of an RTOS, each as its variable and its offset.
    words: OnceCell<HashMap<u64, Vec<(&'a Symbol, u64)>>>,
}

impl<'a> ObjectNames<'a> {
    /// Prepares lookups among the variables of the kernel.
    pub fn new(globals: &'a Globals<'a>) -> ObjectNames<'a> {
        ObjectNames { globals, shifts: vec![], words: OnceCell::new() }
    }

    /// Makes lookups include the variables of the Linux programs that a backtrace passes through, and of no others.
    pub fn enter(&mut self, backtrace: &[Frame], guest: &mut dyn Guest) {
        let pages = &self.globals.symbols.programs.pages;
        let code = backtrace.iter().map(|frame| frame.pc.0).filter(|pc| pages.may_contain(*pc));
        let located = code.filter_map(|pc| {
            let contents = &mut [0; PAGE as usize];
            guest.read(pc / PAGE * PAGE, contents)?;
            let shift = pages.shift(pc, Some(contents));
            Some((shift, pc.wrapping_add(shift)))
        });
        self.shifts = located.collect();
    }

    /// Names the structure to which an expression points.
    pub fn of_pointer(&self, pointer: &Expression, guest: &mut dyn Guest) -> Option<String> {
        let Type::Pointer { target, .. } = &pointer.ty else { return None };
        self.find(pointer.integer(guest).ok().filter(|address| *address != 0)? as u64, target.tag()?, guest)
    }

    /// Names the structure `tag` at an address.
    pub fn find(&self, address: u64, tag: &str, guest: &mut dyn Guest) -> Option<String> {
        let points_to = |ty: &Type, is_target: &dyn Fn(&Type) -> bool| matches!(ty, Type::Pointer { target, .. } if is_target(target));
        let name = self
            .part(address, &|ty| ty.tag() == Some(tag))
            .or_else(|| self.pointer(address, &|ty| points_to(ty, &|to| to.tag() == Some(tag)), guest))
            .or_else(|| self.pointer(address, &|ty| points_to(ty, &|to| matches!(to, Type::Void)), guest))
            .or_else(|| self.part(address, &|_| true))?;
        Some(WRAPPERS.iter().fold(&*name, |name, field| name.trim_end_matches(field)).into())
    }

    /// Returns whether a variable has the structure `tag` at an address.
    pub(super) fn has_type(&self, address: u64, tag: &str) -> bool {
        self.part(address, &|ty| ty.tag() == Some(tag)).is_some()
    }

    /// Names the outermost part of a variable that starts at an address and has a wanted type.
    fn part(&self, address: u64, is_wanted: &dyn Fn(&Type) -> bool) -> Option<String> {
        let symbols = self.globals.symbols;
        let in_table = if self.globals.has_rtos() || !is_user_address(address) {
            address
        } else {
            self.shifts.iter().find_map(|(shift, code)| {
                let moved = address.wrapping_add(*shift);
                symbols.programs.at(*code)?.addresses.contains(&moved).then_some(moved)
            })?
        };
        let variable = symbols.variable_containing(in_table)?;
        self.path(variable, in_table - variable.address, is_wanted)
    }

    /// Names a variable of an RTOS, or a part of one, that has a wanted type and the value `address`.
    fn pointer(
        &self,
        address: u64,
        is_wanted: &dyn Fn(&Type) -> bool,
        guest: &mut dyn Guest,
    ) -> Option<String> {
        if !self.globals.has_rtos() {
            return None;
        }
        let places = self.words.get_or_init(|| self.read_words(guest)).get(&address)?;
        let names = places.iter().filter_map(|(variable, offset)| self.path(variable, *offset, is_wanted));
        let name = names
            .min_by_key(|name| (name.starts_with("xQueueRegistry["), name.matches(['.', '[']).count()))?;
        // FreeRTOS keeps the names of queues for debuggers.
        let Some(entry) = name.strip_suffix(".xHandle").filter(|_| name.starts_with("xQueueRegistry["))
        else {
            return Some(name);
        };
        Some(Scope::anywhere(self.globals).parse(&format!("str({entry}.pcQueueName)")).ok()?.format(guest))
    }

    fn read_words(&self, guest: &mut dyn Guest) -> HashMap<u64, Vec<(&'a Symbol, u64)>> {
        let word = self.globals.architecture.word_bytes();
        let variables = self.globals.symbols.all().iter().filter(|symbol| {
            symbol.kind == SymbolKind::Variable
                && !symbol.is_size_estimated
                && symbol.bytes <= VARIABLE_BYTES_MAX
        });
        let mut words: HashMap<u64, Vec<_>> = HashMap::new();
        for variable in variables {
            for offset in (0..variable.bytes / word).map(|index| index * word) {
                if let Ok(value @ 1..) = Value::Memory(variable.address).skip(offset).unsigned(word, guest) {
                    words.entry(value as u64).or_default().push((variable, offset));
                }
            }
        }
        words
    }

    fn path(&self, variable: &Symbol, offset: u64, is_wanted: &dyn Fn(&Type) -> bool) -> Option<String> {
        let fields = path(&self.globals.type_of(variable), offset, is_wanted, &mut { VISITS_MAX })?;
        // GCC numbers the static variables of functions.
        Some(format!("{}{fields}", variable.name().split('.').next()?))
    }
}

/// Returns the fields and indices that lead from a type to its outermost wanted part at an offset.
fn path(ty: &Type, offset: u64, is_wanted: &dyn Fn(&Type) -> bool, visits_left: &mut u32) -> Option<String> {
    if offset == 0 && is_wanted(ty) {
        return Some(String::new());
    }
    if offset >= ty.bytes()? {
        return None;
    }
    *visits_left = visits_left.checked_sub(1)?;
    if let Type::Array { element, .. } = ty {
        let bytes = element.bytes()?;
        return Some(format!(
            "[{}]{}",
            offset / bytes,
            path(element, offset % bytes, is_wanted, visits_left)?
        ));
    }
    ty.fields().into_iter().find_map(|field| {
        let within = offset.checked_sub(field.offset_bits / 8)?;
        Some(format!(".{}{}", field.name, path(&field.ty, within, is_wanted, visits_left)?))
    })
}
