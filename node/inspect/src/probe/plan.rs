//! Parses a search's expressions for each instruction at which it can have a hit.

use crate::error::QueryError;
use crate::guest_symbols::GuestSymbols;
use heddle_observe::hits::RawHit;
use heddle_observe::job::Goal;
use heddle_proto::query::values::ValueRequest;
use heddle_proto::question::Subject;
use heddle_symbols::{
    Architecture, Expression, ExpressionError, Globals, Missing, Notes, Scope, Tasks, split_list,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The maximum number of expressions in a search.
const EXPRESSIONS_MAX: usize = 64;

/// The parsed expressions of a search.
#[derive(Default)]
pub struct Plan {
    pub(super) symbols: Arc<GuestSymbols>,
    /// The sites by their addresses. The one without an address applies everywhere else.
    sites: BTreeMap<Option<u64>, Arc<Site>>,
    /// Whether the sites are the first instructions of functions.
    pub(super) has_calls: bool,
    pub(super) has_backtraces: bool,
    /// The guest's tasks, if the plan uses them.
    pub(super) tasks: Option<Arc<Tasks>>,
    /// The name or the process id of the wanted tasks.
    pub(super) process: Option<String>,
    /// The address in the symbol table and the size of the searched memory, if it belongs to a Linux program.
    pub(super) variable: Option<(u64, u64)>,
    /// Whether the plan uses the variables of a moved program outside that program's code.
    pub needs_loads: bool,
    /// The limits of the answer that the user should know about.
    pub notes: Vec<String>,
    /// The notes that evaluating the expressions adds.
    pub(super) value_notes: Notes,
}

/// The expressions at one instruction.
pub(super) struct Site {
    pub architecture: Architecture,
    pub syscall: Option<String>,
    pub values: Vec<(String, Expression)>,
    pub conditions: Vec<Expression>,
}

/// A site whose expressions are being parsed.
struct Draft<'a> {
    pc: Option<u64>,
    scope: Scope<'a>,
    site: Site,
}

impl Plan {
    /// Parses the expressions of `request` for the hits of `subject`, which has been resolved to `goal`.
    /// `is_variable` is set if `goal` watches a variable of a Linux program.
    /// Fails if an expression is invalid at every site. This call blocks.
    pub fn new(
        symbols: &Arc<GuestSymbols>,
        architecture: Architecture,
        subject: &Subject,
        goal: &Goal,
        is_variable: bool,
        request: &ValueRequest,
    ) -> Result<Plan, QueryError> {
        let globals = &Globals::new(&symbols.table, architecture);
        let mut drafts: Vec<Draft> = match (goal, subject) {
            (Goal::Calls(functions), _) => {
                functions.iter().map(|pc| Draft::new(Some(*pc), Scope::of_call(globals, *pc), None)).collect()
            }
            (Goal::Points(points), Subject::Line { file, line }) => points
                .iter()
                .map(|pc| Draft::new(Some(*pc), Scope::of_line(globals, *pc, file, *line), None))
                .collect(),
            (Goal::Points(points), Subject::Syscalls(_)) => {
                let syscalls =
                    symbols.table.syscalls().into_iter().filter(|one| points.contains(&one.address));
                syscalls
                    .map(|one| {
                        Draft::new(Some(one.address), Scope::of_syscall(globals, &one), Some(one.name))
                    })
                    .collect()
            }
            _ => vec![Draft::new(None, Scope::anywhere(globals), None)],
        };
        let is_untyped = drafts.iter().all(|draft| draft.scope.lacks_signature());
        // A call or a trap may enter a function after its first instruction, where its arguments are unknown.
        drafts
            .extend(matches!(goal, Goal::Calls(_)).then(|| Draft::new(None, Scope::anywhere(globals), None)));
        let printed = Vec::from_iter(request.print.iter().flatten().flat_map(|list| split_list(list)));
        check_count(printed.len() + request.conditions.len())?;
        let mut notes = vec![];
        let programs = &symbols.table.programs;
        let tasks = match request.process {
            Some(_) => Some(globals.tasks().map_err(|error| QueryError::Invalid(error.to_string()))?),
            None => (request.backtrace || !programs.pages.is_empty()).then(|| globals.tasks().ok()).flatten(),
        };
        if symbols.table.has_running_linux()
            && drafts
                .iter()
                .any(|draft| draft.pc.is_some_and(|pc| pc >> 63 == 0 && programs.at(pc).is_none()))
        {
            notes.push(
                "other programs with code at the same address have hits too; --process selects one".into(),
            );
        }
        let missing = || Expression::missing(Missing::Unavailable);
        for text in &request.conditions {
            let mut parsed = parse_everywhere(&drafts, text, Scope::parse_condition)?.into_iter();
            drafts.retain_mut(|Draft { site, .. }| {
                // A condition on an argument selects the system calls that have it.
                let condition = parsed.next().flatten().or_else(|| site.syscall.is_none().then(missing));
                condition.map(|condition| site.conditions.push(condition)).is_some()
            });
        }
        if !request.conditions.is_empty() && is_untyped {
            notes.push("the types are unknown, so arguments and retval are whole registers; cast them, as in (int)retval".into());
        }
        for text in printed {
            for (parsed, draft) in parse_everywhere(&drafts, text, Scope::parse)?.into_iter().zip(&mut drafts)
            {
                draft.site.values.push((text.into(), parsed.unwrap_or_else(missing)));
            }
        }
        if request.print.is_none() {
            drafts.iter_mut().for_each(|draft| draft.site.values = draft.scope.default_values());
        }
        notes.extend(globals.notes().take());
        let variable = match goal {
            Goal::Accesses(filter) if is_variable => Some((filter.address, filter.bytes)),
            _ => None,
        };
        let code = Vec::from_iter(drafts.iter().filter_map(|draft| draft.pc));
        let used = globals.used_addresses().into_iter().chain(variable.map(|(address, _)| address));
        let needs_loads = used.filter_map(|address| programs.at(address)).any(|program| {
            program.fixed_shift.is_none()
                && (code.is_empty() || code.iter().any(|pc| !program.addresses.contains(pc)))
        });
        Ok(Plan {
            tasks,
            process: request.process.clone(),
            variable,
            needs_loads,
            symbols: symbols.clone(),
            sites: drafts.into_iter().map(|draft| (draft.pc, Arc::new(draft.site))).collect(),
            has_calls: matches!(goal, Goal::Calls(_)) || matches!(subject, Subject::Syscalls(_)),
            has_backtraces: request.backtrace,
            notes,
            value_notes: globals.notes().clone(),
        })
    }

    pub(super) fn empty(symbols: Arc<GuestSymbols>) -> Plan {
        Plan { symbols, ..Plan::default() }
    }

    /// Returns whether a hit may be left out.
    pub fn has_conditions(&self) -> bool {
        self.process.is_some()
            || self.variable.is_some()
            || self.sites.values().any(|site| !site.conditions.is_empty())
    }

    /// Returns whether any hit has a value to print.
    pub fn has_values(&self) -> bool {
        self.sites.values().any(|site| !site.values.is_empty())
    }

    pub(super) fn site(&self, hit: &RawHit) -> Option<&Arc<Site>> {
        self.sites.get(&Some(hit.code())).or(self.sites.get(&None))
    }
}

impl<'a> Draft<'a> {
    fn new(pc: Option<u64>, scope: Scope<'a>, syscall: Option<&str>) -> Draft<'a> {
        let syscall = syscall.map(String::from);
        Draft {
            pc,
            site: Site { architecture: scope.architecture(), syscall, values: vec![], conditions: vec![] },
            scope,
        }
    }
}

/// Parses an expression at each site. Fails if it is invalid at all of them.
fn parse_everywhere<'a>(
    drafts: &[Draft<'a>],
    text: &str,
    parse: fn(&Scope<'a>, &str) -> Result<Expression, ExpressionError>,
) -> Result<Vec<Option<Expression>>, QueryError> {
    let parsed = Vec::from_iter(drafts.iter().map(|draft| parse(&draft.scope, text)));
    // A system call that lacks an argument says nothing about a mistake later in the expression.
    let own = drafts.iter().filter(|draft| draft.pc.is_some()).count().max(1);
    let best = parsed
        .iter()
        .take(own)
        .min_by_key(|one| one.as_ref().err().map(|error| matches!(error, ExpressionError::OtherArgument)));
    match best {
        Some(Err(error)) => Err(invalid_expression(text, error)),
        _ => Ok(parsed.into_iter().map(Result::ok).collect()),
    }
}

/// Fails if a request has too many expressions.
pub(crate) fn check_count(expressions: usize) -> Result<(), QueryError> {
    if expressions > EXPRESSIONS_MAX {
        return Err(QueryError::Invalid(format!("a query can have at most {EXPRESSIONS_MAX} expressions")));
    }
    Ok(())
}

/// Returns the error for an expression that cannot be parsed.
pub(crate) fn invalid_expression(text: &str, error: &ExpressionError) -> QueryError {
    QueryError::Invalid(match error {
        ExpressionError::NoProcesses => error.to_string(),
        _ => format!("cannot evaluate `{text}`: {error}"),
    })
}

/// Returns the error for a guest whose values cannot be read.
pub(crate) fn unsupported_architecture() -> QueryError {
    QueryError::Invalid("Heddle reads values only on little-endian x86, Arm and RISC-V".into())
}
