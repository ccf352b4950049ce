//! Evaluates expressions at the instruction before which a machine is paused.

use crate::error::QueryError;
use crate::guest_symbols::GuestSymbols;
use crate::paused::PausedMachine;
use crate::probe::plan::{check_count, invalid_expression, unsupported_architecture};
use anyhow::{Context, Result, bail};
use heddle_observe::code_pages::PAGE;
use heddle_proto::query::values::NamedValue;
use heddle_symbols::{Expression, ExpressionError, Globals, Load, Process, Scope, split_list};
use serde::{Deserialize, Serialize};

/// The values of some expressions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Evaluated {
    /// The values, in the order of their expressions.
    pub values: Vec<NamedValue>,
    /// The doubts about the meaning of the expressions.
    pub notes: Vec<String>,
}

/// The values to evaluate.
#[derive(Clone, Copy)]
pub(super) enum Wanted<'a> {
    /// Lists of expressions, separated by commas.
    Lists(&'a [String]),
    /// The parameters and the local variables.
    Locals,
}

/// Evaluates expressions on the selected CPU. Returns `None` if that needs the loads of programs, and they are not given.
/// `frame` is the number of inlined functions to leave. This call blocks.
pub(super) fn evaluate(
    machine: &mut dyn PausedMachine,
    symbols: &GuestSymbols,
    wanted: Wanted,
    frame: usize,
    loads: Option<&[Load]>,
) -> Result<Option<Evaluated>> {
    let texts = match wanted {
        Wanted::Lists(lists) => Some(Vec::from_iter(lists.iter().flat_map(|list| split_list(list)))),
        Wanted::Locals => None,
    };
    if texts.as_ref().is_some_and(Vec::is_empty) {
        return Ok(Some(Evaluated::default()));
    }
    check_count(texts.as_ref().map_or(0, Vec::len))?;
    let table = &symbols.table;
    let Some(architecture) = symbols.architecture.filter(|_| !table.is_big_endian()) else {
        bail!(unsupported_architecture());
    };
    let pc = machine.registers().pc;
    let icount = machine.icount();
    let guest = &mut *machine.guest(table.isolated_address()).context("cannot evaluate expressions")?;
    let programs = &table.programs;
    let contents = &mut [0; PAGE as usize];
    let shift = match programs.pages.may_contain(pc) {
        true => programs.pages.shift(pc, guest.read(pc / PAGE * PAGE, contents).map(|()| &contents[..])),
        false => 0,
    };
    let running = Load { icount, address: pc.wrapping_add(shift), shift };
    let globals = Globals::new(table, architecture);
    let scope = match frame {
        0 => Scope::of_instruction(&globals, running.address),
        _ => Scope::of_outer_frame(&globals, running.address, frame)
            .ok_or_else(|| QueryError::Invalid(format!("the variables of frame {frame} are unknown")))?,
    };
    let parse = |text: &str| {
        let parsed = scope.parse(text).and_then(|expression| match expression.uses_result() {
            true => Err(ExpressionError::Invalid("only `calls` and `syscalls` have retval".into())),
            false => Ok(expression),
        });
        parsed
            .map(|expression| (text.to_string(), expression))
            .map_err(|error| invalid_expression(text, &error))
    };
    let expressions: Vec<(String, Expression)> = match texts {
        Some(texts) => texts.into_iter().map(parse).collect::<Result<_, _>>()?,
        None => scope.variables().collect(),
    };
    let mut used = globals.used_addresses().into_iter().filter_map(|address| programs.at(address));
    if loads.is_none()
        && used.any(|program| program.fixed_shift.is_none() && !program.addresses.contains(&running.address))
    {
        return Ok(None);
    }
    let tasks = globals.tasks().ok();
    let guest =
        &mut Process { guest, tasks: tasks.as_deref(), programs, running, loads: loads.unwrap_or_default() };
    let values = expressions.into_iter().map(|(name, expression)| NamedValue {
        name,
        text: expression.format(guest),
        detail: expression.detail(guest, |address| table.function_starting_at(address, shift)),
    });
    Ok(Some(Evaluated { values: values.collect(), notes: globals.notes().take() }))
}
