//! Looks up the names that the scopes around an instruction define, apart from its own local variables.

use super::globals::{Globals, ambiguous, enumerator};
use crate::dwarf::Entry;
use crate::dwarf::enclosing::{Declared, Enclosing};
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
    index: OnceCell<Index>,
    scopes: OnceCell<Vec<Enclosing>>,
}

impl<'a> Unit<'a> {
    pub fn new(file: &'a ElfFile, root: Entry, point: CodePoint, blocks: Vec<Entry>) -> Unit<'a> {
        Unit { file, root, point, blocks, index: OnceCell::new(), scopes: OnceCell::new() }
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
        let mut lacks_class = false;
        for scope in scopes {
            let mut found = match scope.declares(name) {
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
            if found.is_some() {
                if lacks_class && !name.contains(':') {
                    globals.note(format!(
                        "the debug information lacks the members of a class here, which may hide {name}"
                    ));
                }
                return Ok(found);
            }
            if let Some(Type::Struct(class)) =
                scope.entry.as_ref().filter(|_| scope.is_class).map(Entry::to_type)
            {
                lacks_class |= class.layout.is_none();
                if class.layout.iter().flat_map(|layout| &layout.hiding).any(|member| member == name) {
                    return invalid(format!(
                        "the debug information has no value for the static member {name}"
                    ));
                }
            }
        }
        self.value(self.index(), name, Fit::Whole)
    }

    /// Looks up a name in any namespace or class of the unit. Rust may have imported it from another unit instead.
    pub fn similar(&self, name: &str) -> Result {
        if self.root.is_rust() { Ok(None) } else { self.value(self.index(), name, Fit::End) }
    }

    pub fn find_type(&self, namespace: Namespace, name: &str) -> Option<Type> {
        let visible = self.scopes().iter().find_map(|scope| scope.declares_type(namespace, name));
        Some(
            visible
                .or_else(|| self.index().find(&self.file.entries, namespace, name, Fit::End).ok()?)?
                .to_type(),
        )
    }

    pub fn variable(&self, variable: &Entry) -> Expression {
        Expression::variable(variable.value_type(), variable.location(&self.point))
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
