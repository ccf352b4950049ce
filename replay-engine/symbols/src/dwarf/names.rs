//! Finds definitions by their names, which C++ and Rust qualify with namespaces and classes.

use super::{DebugInfo, Entry, ORIGINS_MAX};
use crate::types::Namespace;
use std::collections::HashMap;
use std::sync::Arc;

/// The maximum number of definitions that share an unqualified name. Further ones are not found.
const DEFINITIONS_MAX: usize = 1024;
/// The maximum length of a qualified name's prefix.
const PREFIX_BYTES_MAX: usize = 2048;

/// The offset at which each prefix of a unit's names starts to apply, in ascending order. A prefix is empty, or ends
/// with `::`.
pub(super) type Prefixes = Arc<[(usize, Arc<str>)]>;

/// The definitions outside functions, and all variables that have an address.
#[derive(Default)]
pub(crate) struct Index {
    by_name: HashMap<(Namespace, String), Vec<Definition>>,
    by_address: HashMap<u64, usize>,
}

struct Definition {
    prefix: Arc<str>,
    /// The offset of the entry. That of an enumerator leads to its enumeration.
    offset: usize,
    /// For an enumerator, its value and a second prefix, which has the name of an enumeration that is not a scope.
    value: Option<i128>,
    alias: Option<Arc<str>>,
    /// Whether another unit gives the enumerator another value.
    is_ambiguous: bool,
}

/// The error for a name that fits several definitions. It has some of their qualified names.
pub(crate) struct Ambiguous(pub Vec<String>);

/// The way in which a name must fit a qualified name.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Fit {
    Whole,
    /// The name may lack outer namespaces and classes, unless it fits another definition as a whole.
    End,
}

impl Index {
    /// Indexes the units that start with these entries.
    pub fn new(roots: impl Iterator<Item = Entry>) -> Index {
        let mut index = Index::default();
        roots.for_each(|root| index.add_unit(&root));
        index
    }

    /// Looks up a name. `info` must be the file of the indexed units.
    pub fn find(
        &self,
        info: &Arc<DebugInfo>,
        namespace: Namespace,
        name: &str,
        fit: Fit,
    ) -> Result<Option<Entry>, Ambiguous> {
        let (wanted, last) = name.split_at(prefix_ends(name).last().unwrap_or(0));
        self.find_split(info, namespace, wanted, last, fit)
    }

    pub(super) fn find_split(
        &self,
        info: &Arc<DebugInfo>,
        namespace: Namespace,
        wanted: &str,
        last: &str,
        fit: Fit,
    ) -> Result<Option<Entry>, Ambiguous> {
        let all = self.by_name.get(&(namespace, last.into())).map_or(&[][..], Vec::as_slice);
        let fitting = |fit: Fit| {
            let fits = |prefix: &Arc<str>| {
                prefix
                    .strip_suffix(wanted)
                    .is_some_and(|rest| rest.is_empty() || (fit == Fit::End && rest.ends_with("::")))
            };
            Vec::from_iter(all.iter().filter(|one| fits(&one.prefix) || one.alias.as_ref().is_some_and(fits)))
        };
        let whole = fitting(Fit::Whole);
        match &(if whole.is_empty() { fitting(fit) } else { whole })[..] {
            [] => Ok(None),
            [only] if !only.is_ambiguous => Ok(info.entry(only.offset)),
            several => {
                Err(Ambiguous(several.iter().take(4).map(|one| format!("{}{last}", one.prefix)).collect()))
            }
        }
    }

    /// Returns the offset of the variable at an address in the file.
    pub(super) fn variable_at(&self, address: u64) -> Option<usize> {
        self.by_address.get(&address).copied()
    }

    fn add_unit(&mut self, root: &Entry) {
        let is_c = root.is_c();
        let mut enumeration = None;
        let mut function_depth = None;
        root.visit_unit(|offset, depth, tag| {
            let outer = function_depth.filter(|outer| *outer < depth);
            function_depth = outer.or((tag == gimli::DW_TAG_subprogram).then_some(depth));
            let namespace = match tag {
                gimli::DW_TAG_structure_type
                | gimli::DW_TAG_class_type
                | gimli::DW_TAG_union_type
                | gimli::DW_TAG_enumeration_type => Namespace::Tag,
                gimli::DW_TAG_typedef | gimli::DW_TAG_base_type => Namespace::Typedef,
                gimli::DW_TAG_enumerator => Namespace::Enumerator,
                gimli::DW_TAG_variable => Namespace::Variable,
                // Before DWARF 5, a static member of a class has this tag.
                gimli::DW_TAG_member if !is_c => Namespace::Variable,
                _ => return,
            };
            let Some(entry) = root.at(offset) else { return };
            let is_constant = entry.raw.has_attr(gimli::DW_AT_const_value);
            if !is_constant && (entry.is_declaration() || tag == gimli::DW_TAG_member) {
                return;
            }
            if let Some(address) = entry.static_address() {
                self.by_address.entry(address).or_insert(entry.offset());
            }
            if tag == gimli::DW_TAG_enumeration_type {
                enumeration = Some((entry.offset(), entry.name().filter(|_| !entry.is_scope() && !is_c)));
            }
            let Some(name) = entry.name().filter(|_| outer.is_none()) else { return };
            let prefix = if is_c { Arc::default() } else { entry.prefix() };
            let mut definition =
                Definition { prefix, offset: entry.offset(), value: None, alias: None, is_ambiguous: false };
            if let (Namespace::Enumerator, Some((offset, owner))) = (namespace, &enumeration) {
                definition.offset = *offset;
                definition.value = entry.number(gimli::DW_AT_const_value);
                definition.alias =
                    owner.as_ref().map(|owner| format!("{}{owner}::", definition.prefix).into());
            }
            self.add(namespace, name, definition);
        });
    }

    fn add(&mut self, namespace: Namespace, name: String, new: Definition) {
        let all = self.by_name.entry((namespace, name)).or_default();
        let is_full = all.len() >= DEFINITIONS_MAX;
        match all.iter_mut().find(|old| old.prefix == new.prefix) {
            Some(old) => old.is_ambiguous |= old.value != new.value,
            None if is_full => {}
            None => all.push(new),
        }
    }
}

impl Entry {
    /// Returns the prefix of the entry's qualified name.
    pub fn prefix(&self) -> Arc<str> {
        let declared = self.declaration();
        prefix_at(&declared, &declared.prefixes()).unwrap_or_default()
    }

    pub(super) fn declaration(&self) -> Entry {
        let sources = std::iter::successors(Some(self.clone()), Entry::source);
        sources.take(ORIGINS_MAX).last().expect("the list starts with the entry itself")
    }

    /// Returns whether the names below the entry have its name in their prefix.
    pub(super) fn is_scope(&self) -> bool {
        match self.tag() {
            gimli::DW_TAG_enumeration_type => self.raw.has_attr(gimli::DW_AT_enum_class),
            // This attribute marks an inline namespace.
            _ => !self.raw.has_attr(gimli::DW_AT_export_symbols),
        }
    }

    fn prefixes(&self) -> Prefixes {
        let start = self.unit.header.offset().0;
        if let Some(known) = self.info.prefixes.lock().get(&start) {
            return known.clone();
        }
        let found: Prefixes = if self.is_c() { Arc::default() } else { self.read_prefixes().into() };
        self.info.prefixes.lock().entry(start).or_insert(found).clone()
    }

    fn read_prefixes(&self) -> Vec<(usize, Arc<str>)> {
        use gimli::{
            DW_TAG_class_type, DW_TAG_enumeration_type, DW_TAG_namespace, DW_TAG_structure_type,
            DW_TAG_union_type,
        };
        let mut prefixes: Vec<(usize, Arc<str>)> = vec![];
        let mut open: Vec<(isize, Arc<str>)> = vec![];
        self.visit_unit(|offset, depth, tag| {
            open.truncate(open.partition_point(|(outer, _)| *outer < depth));
            let prefix = open.last().map(|(_, prefix)| prefix.clone()).unwrap_or_default();
            if prefixes.last().is_none_or(|(_, last)| *last != prefix) {
                prefixes.push((offset.0, prefix.clone()));
            }
            if [
                DW_TAG_namespace,
                DW_TAG_structure_type,
                DW_TAG_class_type,
                DW_TAG_union_type,
                DW_TAG_enumeration_type,
            ]
            .contains(&tag)
                && let Some(entry) =
                    self.at(offset).filter(|entry| entry.raw.has_children() && entry.is_scope())
                && let Some(name) = entry.name()
            {
                // A nested class can be defined outside the class that declares it.
                let prefix = declared_prefix(&entry, &prefixes).unwrap_or(prefix);
                open.extend(
                    (prefix.len() < PREFIX_BYTES_MAX).then(|| (depth, format!("{prefix}{name}::").into())),
                );
            }
        });
        prefixes
    }

    /// Calls `visit` with the offset, the depth and the tag of each entry in this entry's unit.
    fn visit_unit(&self, mut visit: impl FnMut(gimli::UnitOffset, isize, gimli::DwTag)) {
        let Ok(mut entries) = self.unit.entries_raw(None) else { return };
        while !entries.is_empty() {
            let offset = entries.next_offset();
            let depth = entries.next_depth();
            match entries.read_abbreviation() {
                Ok(None) => {}
                Ok(Some(found)) if entries.skip_attributes(found.attributes()).is_ok() => {
                    visit(offset, depth, found.tag())
                }
                _ => return,
            }
        }
    }
}

/// Returns the prefix of an entry's separate declaration, given the prefixes of its unit up to the entry.
fn declared_prefix(entry: &Entry, prefixes: &[(usize, Arc<str>)]) -> Option<Arc<str>> {
    let declared = entry.declaration();
    let is_earlier = (entry.unit.header.offset().0..entry.offset()).contains(&declared.offset());
    is_earlier.then(|| prefix_at(&declared, prefixes))?
}

fn prefix_at(entry: &Entry, prefixes: &[(usize, Arc<str>)]) -> Option<Arc<str>> {
    let count = prefixes.partition_point(|(start, _)| *start <= entry.raw.offset().0);
    Some(prefixes[count.checked_sub(1)?].1.clone())
}

/// Returns the offset after each `::` in a name that is outside the arguments of a template.
pub(super) fn prefix_ends(name: &str) -> impl Iterator<Item = usize> {
    let mut depth = 0u32;
    name.as_bytes().array_windows().enumerate().filter_map(move |(at, pair)| {
        depth = (depth + u32::from(pair[0] == b'<')).saturating_sub(u32::from(pair[0] == b'>'));
        (depth == 0 && pair == b"::").then_some(at + 2)
    })
}
