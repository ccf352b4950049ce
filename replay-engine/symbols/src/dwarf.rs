//! Navigates the entries of a file's DWARF, and finds them by address. An invalid entry counts as absent.

pub(crate) mod enclosing;
pub(crate) mod functions;
pub(crate) mod lines;
pub(crate) mod locations;
pub(crate) mod names;
mod types;

use crate::discarded::Section;
use crate::types::{Namespace, Type};
use gimli::{AttributeValue, DebugInfoOffset, DwAt, DwTag, Operation, Reader, UnitOffset};
use names::{Ambiguous, Fit, Index, Prefixes};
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
    prefixes: Mutex<HashMap<usize, Prefixes>>,
    index: OnceLock<Index>,
    /// The enumerations by their offsets. Many fields may share a large one.
    enumerations: Mutex<HashMap<usize, Type>>,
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
            prefixes: Mutex::default(),
            index: OnceLock::new(),
            enumerations: Mutex::default(),
        })
    }

    /// Looks up a definition in all units. The first lookup reads the whole file.
    pub fn find(
        self: &Arc<Self>,
        namespace: Namespace,
        name: &str,
        fit: Fit,
    ) -> Result<Option<Entry>, Ambiguous> {
        self.index().find(self, namespace, name, fit)
    }

    /// Returns the variable at an address in the file.
    pub fn variable_at(self: &Arc<Self>, address: u64) -> Option<Entry> {
        self.entry(self.index().variable_at(address)?)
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

    /// Returns the index of all units.
    pub fn index(self: &Arc<Self>) -> &Index {
        self.index.get_or_init(|| Index::new(self.roots()))
    }

    fn roots(self: &Arc<Self>) -> impl Iterator<Item = Entry> {
        self.starts.iter().filter_map(|start| self.root(*start))
    }
}

impl Entry {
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
    pub fn is_optimized_by_gcc(&self) -> Option<bool> {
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

    /// Returns the entry from which this one inherits attributes.
    fn source(&self) -> Option<Entry> {
        self.follow(gimli::DW_AT_abstract_origin).or_else(|| self.follow(gimli::DW_AT_specification))
    }

    /// Returns the entry itself if it has an attribute, or else the entry from which it inherits that attribute.
    fn owner_of(&self, name: DwAt) -> Option<Entry> {
        std::iter::successors(Some(self.clone()), Entry::source)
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
