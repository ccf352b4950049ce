//! Resolves the names in an expression at one instruction of the guest.
//!
//! A name is first looked up among the parameters and local variables, then among the built-in names such as `retval`,
//! and last among the global ones. With a `$` in front, it is always a built-in name.

mod globals;
mod linux;
mod tasks;
mod unit;

pub use globals::Globals;
pub use linux::Syscall;

use crate::architecture::Architecture;
use crate::convention::{Assignment, Convention, ResultLocation};
use crate::dwarf::Entry;
use crate::dwarf::enclosing::Line;
use crate::dwarf::lines::own_blocks;
use crate::dwarf::locations::CodePoint;
use crate::expression::parse::{Names, parse};
use crate::expression::{Expression, ExpressionError, Notes, Operator, invalid};
use crate::types::{Namespace, Signature, Style, Type};
use crate::value::{Location, Missing, Value, fixed};
use std::sync::Arc;
use unit::Unit;

/// The number of words that `arg0` and its successors can name without a signature.
const RAW_ARGUMENTS: usize = 12;
/// The maximum number of variables that are shown by default, or listed in an error.
const LISTED_MAX: usize = 32;

type Result<T = Expression> = std::result::Result<T, ExpressionError>;

/// The names that are visible at one instruction.
pub struct Scope<'a> {
    globals: &'a Globals<'a>,
    convention: Convention,
    /// The parameters in their order, followed by the variables from the outermost block to the innermost.
    locals: Vec<(String, Expression)>,
    /// The indices of the locals that are declared after the line. They have a place already, but hide no other name.
    later: Vec<usize>,
    call: Option<Call>,
    unit: Option<Unit<'a>>,
    is_syscall: bool,
}

/// The further names at the start of a function.
struct Call {
    has_signature: bool,
    /// The result, unless the function is void.
    result: Option<Expression>,
    raw_arguments: Vec<Expression>,
    raw_result: Expression,
}

impl<'a> Scope<'a> {
    /// Returns the scope that has only global names.
    pub fn anywhere(globals: &'a Globals<'a>) -> Scope<'a> {
        let convention = Convention { architecture: globals.architecture, float_bytes: 0, is_c: true };
        Scope {
            globals,
            convention,
            locals: vec![],
            later: vec![],
            call: None,
            unit: None,
            is_syscall: false,
        }
    }

    /// Returns the scope before the first instruction of a function, which has its arguments and its result.
    pub fn of_call(globals: &'a Globals<'a>, pc: u64) -> Scope<'a> {
        let mut scope = Scope::at(globals, pc);
        let function =
            scope.unit.as_ref().and_then(|unit| unit.point.function.clone()).filter(Entry::has_types);
        let signature = function.as_ref().map(Entry::signature).or_else(|| globals.kernel_signature(pc));
        let mut call = Call { has_signature: signature.is_some(), ..scope.untyped_call() };
        if let Some(signature) = signature {
            let Assignment { arguments, result } = scope.assign(pc, &signature);
            let mut arguments = arguments.into_iter();
            let mut described = function.iter().flat_map(Entry::variables).filter(Entry::is_parameter);
            for (name, ty) in signature.parameters {
                let location = match (arguments.next(), described.next(), &scope.unit) {
                    (passed, Some(parameter), Some(Unit { point, .. })) => {
                        argument(&parameter, &ty, point, passed)
                    }
                    (passed, ..) => passed,
                };
                let location = location.unwrap_or_else(|| fixed(Err(Missing::Unavailable)));
                scope.locals.push((name, Expression::variable(ty, location)));
            }
            call.result =
                (!matches!(signature.result, Type::Void)).then(|| scope.result(signature.result, result));
        } else {
            let shown = &call.raw_arguments[..scope.convention.argument_registers().len().clamp(4, 6)];
            scope.locals = shown.iter().map(|raw| (String::new(), raw.clone())).collect();
        }
        if let Some(unit) = &mut scope.unit {
            unit.blocks.truncate(1);
        }
        Scope { call: Some(call), ..scope }
    }

    /// Returns the scope before an instruction at which a source line starts.
    pub fn of_line(globals: &'a Globals<'a>, pc: u64, file: &str, line: u32) -> Scope<'a> {
        Scope::in_function(globals, pc, file, line, false, None)
    }

    /// Returns the scope of the function into which the innermost `frames` functions at an instruction were inlined.
    pub fn of_outer_frame(globals: &'a Globals<'a>, pc: u64, frames: usize) -> Option<Scope<'a>> {
        let frame = globals.symbols.frames(pc).into_iter().nth(frames)?;
        Some(Scope::in_function(globals, pc, &frame.file?, frame.line?, false, Some(frames)))
    }

    /// Returns the scope of a source line. Within the function's prologue, variables have not reached their places yet.
    fn in_function(
        globals: &'a Globals<'a>,
        pc: u64,
        file: &str,
        line: u32,
        is_in_prologue: bool,
        inner_frames: Option<usize>,
    ) -> Scope<'a> {
        let mut scope = Scope::at(globals, pc);
        let Some(Unit { point, blocks, line: own_line, .. }) = &mut scope.unit else { return scope };
        *blocks = match inner_frames {
            Some(frames) => {
                blocks.chunk_by(|_, inner| inner.is_block()).nth_back(frames).unwrap_or_default().to_vec()
            }
            None => own_blocks(blocks, file, line.into()).to_vec(),
        };
        // Rust starts a block with each variable. Lines in other files or before the function belong to macros.
        let is_own = |function: &Entry| {
            !function.is_rust() && function.line_in(file).is_some_and(|start| start <= line.into())
        };
        *own_line =
            blocks.first().is_some_and(is_own).then(|| Line { file: file.into(), number: line.into() });
        let arguments = if point.is_entry { Scope::of_call(globals, pc).locals } else { vec![] };
        for variable in blocks.iter().flat_map(Entry::variables) {
            let Some(name) = variable.name().filter(|name| name != "__func__") else { continue };
            let is_unmoved = variable.is_parameter()
                && (variable.needs_prologue(point) || is_widened(&variable.value_type(), point));
            let argument = arguments.iter().find(|(other, _)| is_unmoved && *other == name).cloned();
            let location = match is_in_prologue && variable.needs_prologue(point) {
                true => fixed(Err(Missing::Unavailable)),
                false => variable.location(point),
            };
            let located = || (name, Expression::variable(variable.value_type(), location));
            let is_later = own_line.as_ref().is_some_and(|line| variable.is_declared_after(line));
            scope.later.extend(is_later.then_some(scope.locals.len()));
            scope.locals.push(argument.unwrap_or_else(located));
        }
        scope
    }

    /// Returns the scope before any instruction.
    pub fn of_instruction(globals: &'a Globals<'a>, pc: u64) -> Scope<'a> {
        let symbols = globals.symbols;
        let Some(function) = symbols.function_at(pc) else { return Scope::anywhere(globals) };
        if function.address == pc {
            return Scope::of_call(globals, pc);
        }
        let frame = symbols.frame(pc);
        let Some((file, line)) = frame.file.zip(frame.line) else { return Scope::at(globals, pc) };
        let mut is_in_prologue = false;
        symbols.visit_statements(function.address..function.address + 1, |first| {
            is_in_prologue |= first.addresses.contains(&pc);
        });
        Scope::in_function(globals, pc, &file, line, is_in_prologue, None)
    }

    /// Returns the names and values of a call's arguments.
    pub(crate) fn arguments(self) -> Vec<(String, Expression)> {
        self.locals
            .into_iter()
            .enumerate()
            .map(|(index, (name, value))| (shown_name(&name, index), value))
            .collect()
    }

    /// Returns the instruction set of the code.
    pub fn architecture(&self) -> Architecture {
        self.convention.architecture
    }

    /// Returns whether this is a call whose arguments are known only as registers.
    pub fn lacks_signature(&self) -> bool {
        self.call.as_ref().is_some_and(|call| !call.has_signature)
    }

    /// Returns the values to show if the user names none: the task, the variables and the result.
    pub fn default_values(&self) -> Vec<(String, Expression)> {
        let built_in = |name: &str| {
            let is_hidden = self.locals.iter().any(|(local, _)| local == name);
            Some((if is_hidden { format!("${name}") } else { name.into() }, self.built_in(name)?.ok()?))
        };
        let name = if self.globals.has_rtos() { "task" } else { "comm" };
        let mut values = Vec::from_iter([name, "pid"].into_iter().filter_map(built_in));
        values.extend(self.variables().take(LISTED_MAX));
        values.extend(built_in("retval"));
        values
    }

    /// Returns the parameters and the local variables, without those that another one hides.
    pub fn variables(&self) -> impl Iterator<Item = (String, Expression)> + use<> {
        let mut values: Vec<(String, Expression)> = vec![];
        for (index, (name, value)) in self.locals.iter().enumerate() {
            if self.later.contains(&index) && self.local(name, false).is_some() {
                continue;
            }
            values.retain(|(outer, _)| outer != name);
            values.push((shown_name(name, index), value.clone()));
        }
        values.into_iter()
    }

    /// Parses an expression whose value will be printed.
    pub fn parse(&self, text: &str) -> Result {
        let expression = parse(text, self)?;
        match expression.ty {
            Type::Function | Type::Unknown | Type::Void => expression.scalar(self.word()),
            _ => Ok(expression),
        }
    }

    /// Parses a condition.
    pub fn parse_condition(&self, text: &str) -> Result {
        parse(text, self)?.truth(self.word())
    }

    fn at(globals: &'a Globals<'a>, pc: u64) -> Scope<'a> {
        let mut scope = Scope::anywhere(globals);
        let Some((file, address)) = globals.symbols.file_at(pc) else { return scope };
        scope.convention = file.convention.unwrap_or(scope.convention);
        let Some(root) = file.unit_at(address) else { return scope };
        scope.convention.is_c = root.is_c();
        let blocks = root.blocks_at(address);
        let frame = file.unwind_row(address).and_then(|row| match row.cfa() {
            gimli::CfaRule::RegisterAndOffset { register, offset } => Some((register.0, *offset)),
            gimli::CfaRule::Expression(_) => None,
        });
        let symbol = globals.symbols.function_at(pc);
        let point = CodePoint {
            architecture: scope.architecture(),
            address,
            bias: file.bias,
            function: blocks.first().cloned(),
            frame,
            is_entry: symbol.is_some_and(|symbol| symbol.address == pc && !symbol.raw_name.contains(".cold")),
        };
        Scope { unit: Some(Unit::new(file, root, point, blocks)), ..scope }
    }

    fn word(&self) -> u64 {
        self.architecture().word_bytes()
    }

    fn untyped_call(&self) -> Call {
        let word = Type::integer(self.word(), true, Style::Hex);
        let parameters = vec![(String::new(), word.clone()); RAW_ARGUMENTS];
        let raw = self.convention.assign(&Signature { parameters, result: word.clone(), is_variadic: false });
        let raw_arguments =
            raw.arguments.into_iter().map(|one| Expression::variable(word.clone(), one)).collect();
        let raw_result = self.result(word, raw.result);
        Call { has_signature: false, result: Some(raw_result.clone()), raw_arguments, raw_result }
    }

    /// Applies the calling convention to the function at `pc`, as far as the function follows it.
    fn assign(&self, pc: u64, signature: &Signature) -> Assignment {
        // The compiler may remove parameters and the result from its own copy of a function.
        let name = self.globals.symbols.function_at(pc).map_or("", |symbol| &symbol.raw_name);
        let is_copy =
            [".isra", ".constprop", ".part", ".cold", ".specialized"].iter().any(|mark| name.contains(mark));
        let function = self.unit.as_ref().and_then(|unit| unit.point.function.as_ref());
        if is_copy || function.is_some_and(Entry::has_own_convention) {
            return Assignment::default();
        }
        let mut assignment = self.convention.assign(signature);
        // Nothing says which of its conventions a 32-bit x86 function uses for arguments.
        assignment.arguments.retain(|_| self.architecture() != Architecture::X86);
        assignment
    }

    fn result(&self, ty: Type, location: Option<ResultLocation>) -> Expression {
        match location {
            Some(ResultLocation::Registers(location)) => {
                Expression::new(ty, Operator::Result(Some(location)), [])
            }
            Some(ResultLocation::Pointer(location)) => Expression::new(
                ty,
                Operator::Result(None),
                [Expression::variable(Type::Void.pointer(self.word()), location)],
            ),
            None => Expression::new(ty, Operator::Known(Err(Missing::Unavailable)), []),
        }
    }

    /// Looks up a built-in name. The result is an error if the name has no value here.
    fn built_in(&self, name: &str) -> Option<Result> {
        let plain = name.strip_prefix('$').unwrap_or(name);
        let index = plain.strip_prefix("arg").and_then(|digits| digits.parse::<usize>().ok());
        if index.is_none() && plain != "retval" {
            return self.globals.task_value(plain);
        }
        let Some(call) = &self.call else {
            return Some(invalid(format!("only `calls` and `syscalls` have {name}")));
        };
        let is_raw = plain != name;
        let value = match index {
            Some(index) if is_raw || !call.has_signature => call.raw_arguments.get(index),
            Some(index) => self.locals.get(index).map(|(_, value)| value),
            None if is_raw => Some(&call.raw_result),
            None => call.result.as_ref(),
        };
        Some(value.cloned().ok_or_else(|| {
            ExpressionError::Invalid(format!("the function has no {plain}; ${plain} is the raw register"))
        }))
    }

    /// Looks up a global name. Those of the instruction's own source file hide the others.
    fn global(&self, name: &str) -> Result {
        if let Some(unit) = self.unit.as_ref().filter(|_| self.globals.per_cpu(name).is_none()) {
            let in_function =
                unit.point.function.iter().flat_map(Entry::variables).filter(|_| self.call.is_some());
            if let Some(variable) = in_function.into_iter().find(|one| one.name().as_deref() == Some(name)) {
                if variable.static_address().is_none() {
                    return invalid(format!(
                        "{name} has no value yet when the function starts; use `line FILE:LINE`"
                    ));
                }
                return Ok(unit.variable(&variable));
            }
            if let Some(value) = unit.visible(name, self.globals)? {
                return Ok(value);
            }
            if !self.is_c() && !name.contains(':') {
                let value = unit.similar(name)?.map_or_else(|| self.globals.value(name), Ok)?;
                if !matches!(value.ty, Type::Function) {
                    self.notes().add(format!(
                        "{name} is not declared around this code, so it means the only {name} elsewhere; qualify it to be sure"
                    ));
                }
                return Ok(value);
            }
            if let Some(value) = unit.similar(name)? {
                return Ok(value);
            }
        }
        if let Some(value) = name.strip_prefix("::").and_then(|name| self.globals.shared_variable(name)) {
            return value;
        }
        if self.is_syscall && self.globals.is_syscall_parameter(name) {
            return Err(ExpressionError::OtherArgument);
        }
        if self.unit.is_some() && self.globals.is_local_static(name) {
            return invalid(format!("{name} is a static variable of another function"));
        }
        self.globals.value(name)
    }

    /// Looks up a parameter or a variable that is declared either after the line or not.
    fn local(&self, name: &str, is_later: bool) -> Option<Expression> {
        let mut named = self.locals.iter().enumerate().filter(|(_, (local, _))| local == name);
        named.rfind(|(index, _)| self.later.contains(index) == is_later).map(|(_, (_, value))| value.clone())
    }

    /// Looks up a member of the object whose method or lambda runs. Clang's `this` in a lambda is the closure.
    fn member(&self, name: &str) -> Option<Expression> {
        let (_, this) = self.locals.iter().rfind(|(local, _)| local == "this" && !self.convention.is_c)?;
        let field = |object: &Expression, name| object.clone().field(name, self.word()).ok();
        field(this, name).or_else(|| field(&field(this, "this")?, name))
    }
}

/// Returns the location of a parameter before its function's first instruction. The calling convention has given `passed`.
fn argument(parameter: &Entry, ty: &Type, point: &CodePoint, passed: Option<Location>) -> Option<Location> {
    if parameter.needs_prologue(point) || is_widened(ty, point) {
        return passed;
    }
    let described = parameter.location(point);
    // GCC often describes only the parts of a structure, after it has split them. Clang may not pass an unused one.
    let Some(passed) =
        passed.filter(|_| matches!(ty, Type::Struct(_)) && parameter.is_optimized_by_gcc().is_some())
    else {
        return Some(described);
    };
    Some(Arc::new(move |guest| match described(guest) {
        Ok(Value::Bytes(bytes)) if bytes.contains(&Err(Missing::OptimizedOut)) => passed(guest),
        Err(Missing::OptimizedOut) => passed(guest),
        found => found,
    }))
}

/// Names a local, which is an argument without a signature if its name is empty.
fn shown_name(name: &str, index: usize) -> String {
    if name.is_empty() { format!("arg{index}") } else { name.into() }
}

fn is_widened(ty: &Type, point: &CodePoint) -> bool {
    point.function.as_ref().is_some_and(|function| function.widens(ty))
}

impl Names for Scope<'_> {
    fn architecture(&self) -> Architecture {
        self.convention.architecture
    }

    fn value(&self, name: &str) -> Result {
        let local = self.local(name, false);
        if let Some(unit) = self.unit.as_ref().filter(|_| local.is_none()) {
            unit.check_bases(name, self.globals)?;
        }
        let found =
            if name == "this" { self.member(name).or(local) } else { local.or_else(|| self.member(name)) };
        if let Some(value) = found {
            return Ok(value);
        }
        if let Some((later, unit)) = self.local(name, true).zip(self.unit.as_ref()) {
            return Ok(unit.visible(name, self.globals)?.unwrap_or(later));
        }
        if let Some(built_in) = self.built_in(name) {
            // Firmware may well have its own `current` or `task`.
            if name == "task" || (matches!(name, "current" | "comm") && self.globals.has_rtos()) {
                return self.global(name).or(built_in);
            }
            return built_in.or_else(|error| self.global(name).or(Err(error)));
        }
        if name.starts_with('$') {
            return invalid(
                "the names with a $ are $arg0, $arg1 and so on, $retval, $task, $comm, $pid, $tid and $current",
            );
        }
        self.global(name).or_else(|error| {
            if self.locals.is_empty() || self.is_syscall {
                return Err(error);
            }
            let names = Vec::from_iter(self.default_values().into_iter().map(|(name, _)| name));
            invalid(format!("{error}; the names here are {}", names.join(", ")))
        })
    }

    fn is_rust(&self, used: &[&str]) -> bool {
        let is_anywhere = self.call.is_none() && !self.is_syscall;
        self.unit.as_ref().map_or_else(
            || is_anywhere && used.iter().any(|name| self.globals.is_rust(name)),
            |unit| unit.root.is_rust(),
        )
    }

    fn is_c(&self) -> bool {
        self.unit.as_ref().is_none_or(|unit| !unit.root.is_cxx() && !unit.root.is_rust())
    }

    fn find_type(&self, namespace: Namespace, name: &str) -> Option<Type> {
        // The parser then takes the name for a value, and reports the error.
        self.unit.iter().try_for_each(|unit| unit.check_bases(name, self.globals)).ok()?;
        let own = self.unit.as_ref().and_then(|unit| unit.find_type(namespace, name, self.globals));
        own.or_else(|| self.globals.find_type(namespace, name))
    }

    fn notes(&self) -> &Notes {
        self.globals.notes()
    }
}
