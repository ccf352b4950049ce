//! Navigates the entries of a file's DWARF, and finds them by name or address. An invalid entry counts as absent.

pub(crate) mod functions;
pub(crate) mod lines;
pub(crate) mod locations;
mod types;

use crate::discarded::Section;
use crate::types::{Namespace, Type};
use gimli::{AttributeValue, DebugInfoOffset, DwAt, DwTag, Operation, Reader, UnitOffset};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

/// The number of parsed units that stay in memory.
const UNITS_CACHED_MAX: usize = 64;
/// The maximum number of entries through which an entry inherits attributes.
const ORIGINS_MAX: usize = 8;
const NAME_CHARS_MAX: usize = 256;
const STRING_BYTES_MAX: usize = 4096;

type Unit = gimli::Unit<Section>;

/// The debug information of one file.
pub(crate) struct DebugInfo {
    dwarf: Arc<gimli::Dwarf<Section>>,
    /// The offset of each unit, in ascending order.
    starts: Vec<usize>,
    units: Mutex<HashMap<usize, Arc<Unit>>>,
    index: OnceLock<Index>,
    /// The enumerations by their offsets. Many fields may share a large one.
    enumerations: Mutex<HashMap<usize, Type>>,
}

/// The offset of the first definition with each key, or `None` if its unit has several values of that name.
pub(crate) type Index = HashMap<Key, Option<usize>>;

#[derive(PartialEq, Eq, Hash)]
pub(crate) enum Key {
    /// A name outside functions. That of an enumerator leads to its enumeration.
    Name(Namespace, String),
    /// The variable at this address in the file.
    Address(u64),
}

/// A debugging information entry.
#[derive(Clone)]
pub(crate) struct Entry {
    info: Arc<DebugInfo>,
    unit: Arc<Unit>,
    raw: gimli::DebuggingInformationEntry<Section>,
}

impl DebugInfo {
    pub fn new(dwarf: Arc<gimli::Dwarf<Section>>, starts: Vec<usize>) -> Arc<DebugInfo> {
        Arc::new(DebugInfo {
            dwarf,
            starts,
            units: Mutex::default(),
            index: OnceLock::new(),
            enumerations: Mutex::default(),
        })
    }

    /// Looks up a definition in all units. The first call reads the whole file.
    pub fn find(self: &Arc<Self>, key: &Key) -> Option<Entry> {
        let index = self.index.get_or_init(|| {
            let mut index = Index::new();
            self.roots().for_each(|root| root.add_to(&mut index));
            index
        });
        self.entry((*index.get(key)?)?)
    }

    /// Returns the entry at an offset in the section.
    pub fn entry(self: &Arc<Self>, offset: usize) -> Option<Entry> {
        let start = self.starts[self.starts.partition_point(|start| *start <= offset).checked_sub(1)?];
        self.root(start)?.at(UnitOffset(offset - start))
    }

    /// Returns the first entry of the unit that starts at this offset.
    pub fn root(self: &Arc<Self>, start: usize) -> Option<Entry> {
        let mut units = self.units.lock();
        if units.len() >= UNITS_CACHED_MAX {
            units.clear();
        }
        let parse =
            || self.dwarf.unit(self.dwarf.unit_header(DebugInfoOffset(start)).ok()?).ok().map(Arc::new);
        let unit = units.get(&start).cloned().or_else(parse)?;
        units.insert(start, unit.clone());
        Some(Entry { info: self.clone(), raw: unit.entry(unit.header.root_offset()).ok()?, unit })
    }

    fn roots(self: &Arc<Self>) -> impl Iterator<Item = Entry> {
        self.starts.iter().filter_map(|start| self.root(*start))
    }
}

impl Entry {
    /// Adds the definitions in the entry's unit to an index.
    pub fn add_to(&self, index: &mut Index) {
        let Ok(mut entries) = self.unit.entries_raw(None) else { return };
        let mut enumeration = 0;
        let mut function_depth = None;
        while !entries.is_empty() {
            let offset = entries.next_offset();
            let depth = entries.next_depth();
            let tag = match entries.read_abbreviation() {
                Ok(None) => continue,
                Ok(Some(found)) if entries.skip_attributes(found.attributes()).is_ok() => found.tag(),
                _ => return,
            };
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
                _ => continue,
            };
            let Some(entry) = self.at(offset).filter(|entry| !entry.is_declaration()) else { continue };
            if tag == gimli::DW_TAG_enumeration_type {
                enumeration = entry.offset();
            }
            let name = outer.is_none().then(|| entry.name()).flatten().map(|name| Key::Name(namespace, name));
            for key in name.into_iter().chain(entry.static_address().map(Key::Address)) {
                let is_value = matches!(key, Key::Name(Namespace::Variable | Namespace::Enumerator, _));
                let own = if namespace == Namespace::Enumerator { enumeration } else { entry.offset() };
                let is_duplicate =
                    |first: &mut usize| is_value && (self.unit.header.offset().0..own).contains(first);
                index.entry(key).or_insert(Some(own)).take_if(is_duplicate);
            }
        }
    }

    pub fn name(&self) -> Option<String> {
        let owner = self.owner_of(gimli::DW_AT_name)?;
        Some(owner.string(owner.raw.attr_value(gimli::DW_AT_name)?)?.chars().take(NAME_CHARS_MAX).collect())
    }

    /// Returns the offset in the section, which identifies the entry.
    fn offset(&self) -> usize {
        self.unit.header.offset().0 + self.raw.offset().0
    }

    fn tag(&self) -> DwTag {
        self.raw.tag()
    }

    fn is_declaration(&self) -> bool {
        self.raw.has_attr(gimli::DW_AT_declaration)
    }

    fn unit(&self) -> gimli::UnitRef<'_, Section> {
        self.unit.unit_ref(&self.info.dwarf)
    }

    fn at(&self, offset: UnitOffset) -> Option<Entry> {
        Some(Entry { info: self.info.clone(), unit: self.unit.clone(), raw: self.unit.entry(offset).ok()? })
    }

    fn root(&self) -> Option<Entry> {
        self.at(self.unit.header.root_offset())
    }

    /// Returns whether the entry's unit is optimized, if GCC has compiled it.
    fn is_optimized_by_gcc(&self) -> Option<bool> {
        let producer = self.string(self.root()?.raw.attr_value(gimli::DW_AT_producer)?)?;
        let level = producer.strip_prefix("GNU ")?.split(' ').rfind(|word| word.starts_with("-O"));
        Some(level.is_some_and(|level| level != "-O0"))
    }

    fn children(&self) -> impl Iterator<Item = Entry> {
        let mut cursor =
            self.unit.entries_at_offset(self.raw.offset()).ok().filter(|_| self.raw.has_children());
        let mut is_first = true;
        std::iter::from_fn(move || {
            let cursor = cursor.as_mut()?;
            if std::mem::take(&mut is_first) {
                cursor.next_entry().and_then(|_| cursor.next_entry()).ok()?;
            } else {
                cursor.next_sibling().ok()??;
            }
            Some(Entry { info: self.info.clone(), unit: self.unit.clone(), raw: cursor.current()?.clone() })
        })
    }

    /// Returns the entry to which one of this entry's own attributes refers.
    fn follow(&self, name: DwAt) -> Option<Entry> {
        match self.raw.attr_value(name)? {
            AttributeValue::UnitRef(offset) => self.at(offset),
            AttributeValue::DebugInfoRef(offset) => self.info.entry(offset.0),
            _ => None,
        }
    }

    /// Returns the entry itself if it has an attribute, or else the entry from which it inherits that attribute.
    fn owner_of(&self, name: DwAt) -> Option<Entry> {
        let origin = |entry: &Entry| {
            entry.follow(gimli::DW_AT_abstract_origin).or_else(|| entry.follow(gimli::DW_AT_specification))
        };
        std::iter::successors(Some(self.clone()), origin)
            .take(ORIGINS_MAX)
            .find(|entry| entry.raw.has_attr(name))
    }

    /// Returns one of the entry's own attributes, if it is a constant.
    fn number(&self, name: DwAt) -> Option<i128> {
        match self.raw.attr_value_raw(name)? {
            AttributeValue::Sdata(number) => Some(number.into()),
            other => other.udata_value().map(i128::from),
        }
    }

    fn string(&self, value: AttributeValue<Section>) -> Option<String> {
        let string = self.unit().attr_string(value).ok()?;
        let bytes = string.to_slice().ok()?;
        Some(String::from_utf8_lossy(&bytes[..bytes.len().min(STRING_BYTES_MAX)]).into())
    }

    /// Returns the operation of an attribute whose expression has exactly one.
    fn only_operation(&self, name: DwAt) -> Option<Operation<Section>> {
        let mut operations = self.raw.attr_value(name)?.exprloc_value()?.operations(self.unit.encoding());
        operations.next().ok()?.filter(|_| matches!(operations.next(), Ok(None)))
    }

    /// Returns the address in the file of a global or static variable.
    pub fn static_address(&self) -> Option<u64> {
        match self.only_operation(gimli::DW_AT_location)? {
            Operation::Address { address } => Some(address),
            Operation::AddressIndex { index } => self.unit().address(index).ok(),
            _ => None,
        }
    }
}
