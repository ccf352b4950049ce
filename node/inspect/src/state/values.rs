//! Evaluates expressions at the instruction before which a machine is paused.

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

/// Evaluates lists of expressions on the selected CPU. Returns `None` if that needs the loads of programs, and they are
/// not given. This call blocks.
pub(super) fn evaluate(
    machine: &mut dyn PausedMachine,
    symbols: &GuestSymbols,
    lists: &[String],
    loads: Option<&[Load]>,
) -> Result<Option<Evaluated>> {
    let texts = Vec::from_iter(lists.iter().flat_map(|list| split_list(list)));
    if texts.is_empty() {
        return Ok(Some(Evaluated::default()));
    }
    check_count(texts.len())?;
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
    let scope = Scope::of_instruction(&globals, running.address);
    let parse = |text: &&str| {
        let parsed = scope.parse(text).and_then(|expression| match expression.uses_result() {
            true => Err(ExpressionError::Invalid("only `calls` and `syscalls` have retval".into())),
            false => Ok(expression),
        });
        parsed.map_err(|error| invalid_expression(text, &error))
    };
    let expressions: Vec<Expression> = texts.iter().map(parse).collect::<Result<_, _>>()?;
    let mut used = globals.used_addresses().into_iter().filter_map(|address| programs.at(address));
    if loads.is_none()
        && used.any(|program| program.fixed_shift.is_none() && !program.addresses.contains(&running.address))
    {
        return Ok(None);
    }
    let tasks = globals.tasks().ok();
    let guest =
        &mut Process { guest, tasks: tasks.as_deref(), programs, running, loads: loads.unwrap_or_default() };
    let values = texts.into_iter().zip(expressions).map(|(name, expression)| NamedValue {
        name: name.into(),
        text: expression.format(guest),
        detail: expression.detail(guest, |address| table.function_starting_at(address, shift)),
    });
    Ok(Some(Evaluated { values: values.collect(), notes: globals.notes().take() }))
}
