//! Lists the blocks, classes and namespaces in which a language looks for a name.

use super::names::prefix_ends;
use super::{Entry, ORIGINS_MAX};
use crate::types::Namespace;
use std::collections::HashSet;

/// The maximum number of scopes around one instruction.
const SCOPES_MAX: usize = 64;

/// A block, a function, a class or a namespace.
#[derive(Default)]
pub(crate) struct Enclosing {
    /// The entry whose children belong to the scope.
    pub entry: Option<Entry>,
    /// The prefix of the scope's names, unless they are local.
    pub prefix: Option<String>,
    /// Whether the names belong to a class, so that they mean the same in every unit.
    pub is_class: bool,
    /// Whether the class is a base of another one, which does not see the parameters of its template.
    pub is_base: bool,
    pub dependence: Dependence,
}

/// Whether a scope is a base class that depends on the arguments of a template. C++ does not look into such a base for
/// an unqualified name, and the debug information does not mark it.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Dependence {
    #[default]
    None,
    /// The scope is a base of a template, but its name shows no connection to the arguments.
    Possible,
    Likely,
}

/// A line of a source file.
pub(crate) struct Line {
    pub file: String,
    pub number: u64,
}

/// The meaning that a scope's own entries give to a name.
pub(crate) enum Declared {
    /// A static variable, a constant or a parameter of a template.
    Value(Entry),
    /// The enumeration that has the name.
    Enumerator(Entry),
    /// Something that hides the outer names, but cannot be evaluated. The text continues a sentence about the name.
    Unusable(String),
}

impl Enclosing {
    /// Returns the scopes around a function and its blocks, the innermost first.
    pub fn around(blocks: &[Entry]) -> Vec<Enclosing> {
        let local = |entry: Entry| Enclosing { entry: Some(entry), ..Enclosing::default() };
        let mut scopes = Vec::from_iter(blocks.iter().rev().map(|block| local(block.origin())));
        let Some(function) = blocks.first().filter(|function| !function.is_c()) else { return scopes };
        if function.is_rust() {
            scopes.extend(rust_prefixes(function).into_iter().map(Enclosing::of_prefix));
            return scopes;
        }
        let outer =
            std::iter::successors(function.declaration().parent(), |inner| inner.declaration().parent());
        for entry in outer.take(SCOPES_MAX) {
            match entry.tag() {
                gimli::DW_TAG_subprogram | gimli::DW_TAG_lexical_block => scopes.push(local(entry)),
                _ if entry.is_class() => add_class(&mut scopes, entry),
                _ => scopes.push(Enclosing { prefix: Some(entry.inner_prefix()), ..local(entry) }),
            }
        }
        add_imports(&mut scopes);
        scopes
    }

    /// Looks for a name among the scope's entries. The variables and enumerators of a namespace are left to the index.
    /// A local name counts only if it is declared up to `line`.
    pub fn declares(&self, name: &str, line: Option<&Line>) -> Option<Declared> {
        let (first, rest) = name.split_once("::").map_or((name, None), |(first, rest)| (first, Some(rest)));
        let is_local = self.prefix.is_none();
        let is_later = |child: &Entry| {
            is_local && !self.is_class && line.is_some_and(|line| child.is_declared_after(line))
        };
        self.entry.as_ref()?.children().filter(|child| !is_later(child)).find_map(|child| {
            let is_named = || child.name().as_deref() == Some(name);
            match child.tag() {
                gimli::DW_TAG_imported_declaration => {
                    let target = child.follow(gimli::DW_AT_import)?;
                    (child.name().or_else(|| target.name())? == first).then(|| {
                        let whole = [target.name().unwrap_or_default().as_str()]
                            .into_iter()
                            .chain(rest)
                            .collect::<Vec<_>>()
                            .join("::");
                        Declared::Unusable(format!(
                            "comes from a `using` or an alias; write ::{}{whole}",
                            target.prefix()
                        ))
                    })
                }
                gimli::DW_TAG_enumeration_type if is_local => {
                    let is_visible =
                        rest.map_or(!child.is_scope(), |_| child.name().as_deref() == Some(first));
                    let has_name =
                        || child.children().any(|item| item.name().as_deref() == rest.or(Some(first)));
                    (is_visible && has_name()).then(|| Declared::Enumerator(child.clone()))
                }
                gimli::DW_TAG_template_value_parameter if !self.is_base && is_named() => {
                    Some(Declared::Value(child))
                }
                gimli::DW_TAG_variable | gimli::DW_TAG_member
                    if (is_local || self.is_class)
                        && child.raw.has_attr(gimli::DW_AT_const_value)
                        && is_named() =>
                {
                    Some(Declared::Value(child))
                }
                gimli::DW_TAG_variable | gimli::DW_TAG_formal_parameter
                    if is_local && !child.is_declaration() && is_named() =>
                {
                    Some(match child.static_address() {
                        Some(_) => Declared::Value(child),
                        None => {
                            Declared::Unusable("is a variable that this function has not captured".into())
                        }
                    })
                }
                gimli::DW_TAG_member if !child.is_declaration() && is_named() => {
                    Some(Declared::Unusable("is a member that Heddle cannot reach here".into()))
                }
                _ => None,
            }
        })
    }

    /// Looks for a type among the scope's entries. In C++, a class hides a typedef too.
    pub fn declares_type(&self, namespace: Namespace, name: &str) -> Option<Entry> {
        let is_wanted = |child: &Entry| match child.tag() {
            gimli::DW_TAG_typedef => namespace == Namespace::Typedef,
            gimli::DW_TAG_template_type_parameter => namespace == Namespace::Typedef && !self.is_base,
            tag => {
                (child.is_class() || tag == gimli::DW_TAG_enumeration_type)
                    && (namespace == Namespace::Tag || child.is_cxx())
            }
        };
        self.entry
            .as_ref()?
            .children()
            .find(|child| is_wanted(child) && child.name().as_deref() == Some(name))
    }

    fn of_prefix(prefix: String) -> Enclosing {
        Enclosing { prefix: Some(prefix), ..Enclosing::default() }
    }
}

/// Returns the prefixes of a function and of its module, which does not see the names of its parent.
fn rust_prefixes(function: &Entry) -> Vec<String> {
    let own = function.prefix();
    let starts = Vec::from_iter([0].into_iter().chain(prefix_ends(&own)));
    // Types and blocks such as `{impl#0}` are not modules.
    let is_module =
        |[start, _]: &&[usize; 2]| !own[*start..].starts_with(|c: char| c == '{' || c.is_uppercase());
    let module = starts.array_windows().rfind(is_module).map(|[_, end]| own[..*end].to_string());
    [function.inner_prefix()].into_iter().chain(module).collect()
}

/// Adds a class and its bases.
fn add_class(scopes: &mut Vec<Enclosing>, class: Entry) {
    let around = std::iter::successors(Some(class.clone()), |inner| inner.declaration().parent());
    let names = around.take(SCOPES_MAX).filter(|entry| entry.tag() != gimli::DW_TAG_compile_unit);
    let arguments =
        String::from_iter(names.filter_map(|entry| Some(entry.name()?.split_once('<')?.1.to_string())));
    let dependence_of = |base: &Entry| {
        // The base may be one of the arguments, or have one of them as its own.
        let own_name = base.name().unwrap_or_default();
        let qualified = base.inner_prefix();
        let own_arguments = qualified.split_once('<').map_or("", |(_, rest)| rest);
        let mut clues = words(&own_name).take(1).chain(words(own_arguments));
        match arguments.is_empty() {
            true => Dependence::None,
            false if clues.any(|clue| words(&arguments).any(|word| word == clue)) => Dependence::Likely,
            false => Dependence::Possible,
        }
    };
    let mut classes = vec![(class, None)];
    while let Some((class, dependence)) = classes.pop().filter(|_| scopes.len() < SCOPES_MAX) {
        // A unit may only declare a class, even if it has some of its methods.
        let class = class.is_declaration().then(|| class.definition()).flatten().unwrap_or(class);
        let bases = class.children().filter(|child| child.tag() == gimli::DW_TAG_inheritance);
        // A typedef may name the base.
        let class_of = |base: Entry| {
            let base = std::iter::successors(Some(base), |one| one.follow(gimli::DW_AT_type))
                .take(ORIGINS_MAX)
                .find(Entry::is_class)?;
            let dependence = dependence.unwrap_or_else(|| dependence_of(&base));
            Some((base, Some(dependence)))
        };
        classes.extend(bases.filter_map(class_of).take(SCOPES_MAX));
        scopes.push(Enclosing {
            prefix: class.name().map(|_| class.inner_prefix()),
            entry: Some(class),
            is_class: true,
            is_base: dependence.is_some(),
            dependence: dependence.unwrap_or_default(),
        });
    }
}

fn words(name: &str) -> impl Iterator<Item = &str> {
    name.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Adds the targets of `using namespace` and `using enum`. The names of a namespace count as those of the innermost
/// namespace that contains both it and the directive.
fn add_imports(scopes: &mut Vec<Enclosing>) {
    for index in (0..scopes.len()).rev() {
        let mut targets = Vec::from_iter(scopes[index].entry.iter().flat_map(Entry::imports));
        let mut seen = HashSet::new();
        while let Some(target) =
            targets.pop().filter(|_| scopes.len() < 2 * SCOPES_MAX && seen.len() < SCOPES_MAX)
        {
            if !seen.insert(target.offset()) {
                continue;
            }
            targets.extend(target.imports());
            let prefix = target.inner_prefix();
            let contains = |scope: &Enclosing| {
                target.tag() == gimli::DW_TAG_enumeration_type
                    || scope.prefix.as_ref().is_some_and(|own| prefix.starts_with(own))
            };
            if let Some(distance) = scopes[index..].iter().position(contains) {
                scopes.insert(index + distance + 1, Enclosing::of_prefix(prefix));
            }
        }
    }
}

impl Entry {
    pub(super) fn is_class(&self) -> bool {
        matches!(
            self.tag(),
            gimli::DW_TAG_structure_type | gimli::DW_TAG_class_type | gimli::DW_TAG_union_type
        )
    }

    /// Returns whether a local name is declared after a line of its function, and is therefore not visible there.
    pub fn is_declared_after(&self, Line { file, number }: &Line) -> bool {
        // GCC gives a `using` the last line of its function.
        !self.is_parameter()
            && self.tag() != gimli::DW_TAG_imported_declaration
            && self.line_in(file).is_some_and(|own| own > *number)
    }

    /// Returns whether the entry is a template's parameter for a type.
    pub fn is_type_parameter(&self) -> bool {
        self.tag() == gimli::DW_TAG_template_type_parameter
    }

    /// Returns the prefix of the names below this entry.
    fn inner_prefix(&self) -> String {
        let is_named = self.tag() != gimli::DW_TAG_compile_unit
            && (self.is_scope() || self.tag() == gimli::DW_TAG_enumeration_type);
        let name = self.name().filter(|_| is_named);
        format!("{}{}", self.prefix(), name.map(|name| name + "::").unwrap_or_default())
    }

    fn imports(&self) -> impl Iterator<Item = Entry> {
        let directives = self.children().filter(|child| child.tag() == gimli::DW_TAG_imported_module);
        directives.filter_map(|directive| directive.follow(gimli::DW_AT_import))
    }

    fn parent(&self) -> Option<Entry> {
        let offset = self.raw.offset();
        let mut parent = self.root()?;
        loop {
            let child = parent.children().take_while(|child| child.raw.offset() <= offset).last()?;
            if child.raw.offset() == offset {
                return Some(parent);
            }
            parent = child;
        }
    }
}
