//! Looks up the names that the scopes around an instruction define, apart from its own local variables.

use super::globals::{Globals, ambiguous, enumerator};
use crate::dwarf::Entry;
use crate::dwarf::enclosing::{Declared, Dependence, Enclosing, Line};
use crate::dwarf::locations::CodePoint;
use crate::dwarf::names::{Fit, Index};
use crate::elf_file::ElfFile;
use crate::expression::{Expression, ExpressionError, invalid};
use crate::types::{Namespace, Type};
use std::cell::OnceCell;

type Result = std::result::Result<Option<Expression>, ExpressionError>;

/// The compilation unit of an instruction.
pub(super) struct Unit<'a> {
    file: &'a ElfFile,
    pub root: Entry,
    pub point: CodePoint,
    /// The function whose names are visible, and its blocks around the instruction.
    pub blocks: Vec<Entry>,
    /// The source line that is about to run, before which a local name must be declared.
    pub line: Option<Line>,
    index: OnceCell<Index>,
    scopes: OnceCell<Vec<Enclosing>>,
}

impl<'a> Unit<'a> {
    pub fn new(file: &'a ElfFile, root: Entry, point: CodePoint, blocks: Vec<Entry>) -> Unit<'a> {
        Unit { file, root, point, blocks, line: None, index: OnceCell::new(), scopes: OnceCell::new() }
    }

    /// Looks up a name as the compiler does.
    pub fn visible(&self, name: &str, globals: &Globals) -> Result {
        let scopes = self.scopes();
        if let Some(name) = name.strip_prefix("crate::") {
            let root = scopes.iter().find_map(|scope| scope.prefix.as_ref()?.split_inclusive("::").next());
            return self.qualified(&format!("{}{name}", root.unwrap_or_default()), globals);
        }
        if let Some(name) = name.strip_prefix("::") {
            return self.qualified(name, globals);
        }
        for (index, scope) in scopes.iter().enumerate() {
            if let Some(value) = self.declared_in(scope, name, globals)? {
                self.note_outer(index, name, globals);
                return Ok(Some(value));
            }
        }
        self.value(self.index(), name, Fit::Whole)
    }

    /// Fails if a name is both in an outer scope and in a base class that the compiler has probably not searched.
    pub fn check_bases(&self, name: &str, globals: &Globals) -> std::result::Result<(), ExpressionError> {
        let has_name = |scope: &Enclosing| {
            // The members of an anonymous union are not among the entries of their class.
            let base = scope.entry.as_ref().filter(|_| scope.dependence != Dependence::None);
            base.is_some_and(|base| base.to_type().fields().iter().any(|field| field.name == name))
                || !matches!(self.declared_in(scope, name, globals), Ok(None))
                || [Namespace::Typedef, Namespace::Tag]
                    .iter()
                    .any(|kind| scope.declares_type(*kind, name).is_some())
        };
        let may_depend = |scope: &Enclosing| scope.dependence != Dependence::None;
        let scopes = self.scopes();
        let Some(last) = scopes.iter().rposition(may_depend).filter(|_| !name.contains(':')) else {
            return Ok(());
        };
        let first = scopes[..=last].iter().position(has_name);
        let Some([base, rest @ ..]) =
            first.filter(|first| may_depend(&scopes[*first])).map(|first| &scopes[first..])
        else {
            return Ok(());
        };
        let outer = rest.iter().find(|scope| !may_depend(scope) && has_name(scope));
        let outer = outer.map(|outer| outer.prefix.as_deref().unwrap_or_default());
        let reason = |meaning: &str| {
            format!(
                "{name} is a member of a base class, but means {meaning} if that base depends on a template's arguments"
            )
        };
        match (outer.map(|prefix| reason(&format!("::{prefix}{name}"))), base.dependence) {
            (Some(reason), Dependence::Likely) => {
                return invalid(format!(
                    "{reason}; write that name, or the member with `this->` or its class"
                ));
            }
            (Some(reason), _) => globals.notes().add(reason),
            // The debug information may omit the outer name.
            (None, Dependence::Likely) => globals.notes().add(reason("any outer name")),
            (None, _) => {}
        }
        Ok(())
    }

    /// Looks up a name in any namespace or class of the unit. Rust may have imported it from another unit instead.
    pub fn similar(&self, name: &str) -> Result {
        if self.root.is_rust() { Ok(None) } else { self.value(self.index(), name, Fit::End) }
    }

    pub fn find_type(&self, namespace: Namespace, name: &str, globals: &Globals) -> Option<Type> {
        let mut scopes = self.scopes().iter().enumerate();
        let visible = scopes.find_map(|(index, scope)| {
            let found = scope.declares_type(namespace, name)?;
            self.note_outer(index, name, globals);
            // A method that is defined outside its class may give the parameter another name.
            let has_type =
                |outer: &Enclosing| !outer.is_class && outer.declares_type(namespace, name).is_some();
            if scope.is_class && found.is_type_parameter() && self.scopes()[index..].iter().any(has_type) {
                globals.notes().add(format!("{name} means the parameter of the class template"));
            }
            Some(found)
        });
        Some(
            visible
                .or_else(|| self.index().find(&self.file.entries, namespace, name, Fit::End).ok()?)?
                .to_type(),
        )
    }

    pub fn variable(&self, variable: &Entry) -> Expression {
        Expression::variable(variable.value_type(), variable.location(&self.point))
    }

    /// Looks up a name in one scope.
    fn declared_in(&self, scope: &Enclosing, name: &str, globals: &Globals) -> Result {
        let mut found = match scope.declares(name, self.line.as_ref()) {
            Some(Declared::Value(variable)) => Some(self.variable(&variable)),
            Some(Declared::Enumerator(enumeration)) => enumerator(enumeration.to_type(), name),
            Some(Declared::Unusable(reason)) => return invalid(format!("{name} {reason}")),
            None => None,
        };
        if let (None, Some(prefix)) = (&found, &scope.prefix) {
            let name = format!("{prefix}{name}");
            found = self.qualified(&name, globals)?;
            if found.is_none() && scope.is_class {
                found = self.value(self.file.entries.index(), &name, Fit::Whole)?;
            }
        }
        if found.is_none()
            && let Some(Type::Struct(class)) =
                scope.entry.as_ref().filter(|_| scope.is_class).map(Entry::to_type)
            && class.layout.iter().flat_map(|layout| &layout.hiding).any(|member| member == name)
        {
            return invalid(format!("the debug information has no value for the static member {name}"));
        }
        Ok(found)
    }

    /// Adds a note for a name in the scope with this index, if an inner class or namespace may hide it. Compilers
    /// omit unused constants and types, and Rust's omits every `const` and `use`.
    fn note_outer(&self, index: usize, name: &str, globals: &Globals) {
        let (inner, [owner, ..]) = self.scopes().split_at(index) else { return };
        let Some(prefix) = owner.prefix.as_ref().filter(|_| !name.contains(':')) else { return };
        if inner.iter().any(|scope| scope.prefix.is_some()) {
            globals
                .notes()
                .add(format!("{name} means ::{prefix}{name}, the nearest {name} in the debug information"));
        }
    }

    fn qualified(&self, name: &str, globals: &Globals) -> Result {
        match self.value(self.index(), name, Fit::Whole)? {
            None => globals.shared_variable(name).transpose(),
            found => Ok(found),
        }
    }

    fn scopes(&self) -> &[Enclosing] {
        self.scopes.get_or_init(|| Enclosing::around(&self.blocks))
    }

    fn index(&self) -> &Index {
        self.index.get_or_init(|| Index::new([self.root.clone()].into_iter()))
    }

    /// Looks up a variable or an enumerator in the index of the unit or of its file.
    fn value(&self, index: &Index, name: &str, fit: Fit) -> Result {
        let find = |namespace| {
            index.find(&self.file.entries, namespace, name, fit).map_err(|error| ambiguous(name, error))
        };
        if let Some(variable) = find(Namespace::Variable)? {
            return Ok(Some(self.variable(&variable)));
        }
        Ok(find(Namespace::Enumerator)?.and_then(|entry| enumerator(entry.to_type(), name)))
    }
}
