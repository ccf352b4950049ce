//! Reads BTF, the compact type information that a 64-bit little-endian Linux keeps in its image.
//!
//! ```text
//! header   magic, version, flags, header length; then the offset and length of the types and of the strings
//! types    for each type, numbered from 1: name, kind and count, size or type; then words that depend on the kind
//! strings  names, each ending in a zero byte
//! ```

use crate::types::{DEPTH_MAX, EnumRules, Field, Layout, Namespace, Signature, Style, Type};
use std::collections::HashMap;
use std::sync::Arc;

const MAGIC: [u8; 4] = [0x9f, 0xeb, 1, 0];
/// The maximum size of the data. Larger data is ignored.
const BYTES_MAX: usize = 16 << 20;
/// The maximum number of types, which is also Linux's limit.
const TYPES_MAX: usize = 1 << 20;
const NAME_BYTES_MAX: usize = 256;
/// The maximum number of headers to examine.
const CANDIDATES_MAX: usize = 64;
/// The maximum number of fields or parameters that are read for one type, and of the enumerators in their types.
const ITEMS_MAX: usize = 1 << 16;

const INT: u32 = 1;
const POINTER: u32 = 2;
const ARRAY: u32 = 3;
const STRUCT: u32 = 4;
const UNION: u32 = 5;
const ENUM: u32 = 6;
const FORWARD: u32 = 7;
const TYPEDEF: u32 = 8;
const RESTRICT: u32 = 11;
const FUNCTION: u32 = 12;
const PROTOTYPE: u32 = 13;
const VARIABLE: u32 = 14;
const SECTION: u32 = 15;
const FLOAT: u32 = 16;
const DECLARATION_TAG: u32 = 17;
const TYPE_TAG: u32 = 18;
const ENUM64: u32 = 19;

/// The types of a kernel.
pub(crate) struct Btf {
    words: Vec<u32>,
    strings: Vec<u8>,
    /// The index in `words` of each type.
    starts: Vec<usize>,
    /// The number of the first type with each name.
    names: HashMap<(Namespace, String), u32>,
}

/// The encoding of one type.
struct Record<'a> {
    name: u32,
    kind: u32,
    has_flag: bool,
    /// The size or the number of another type, depending on the kind.
    size_or_type: u32,
    extra: &'a [u32],
}

/// The parts of BTF data.
struct Sections<'a> {
    whole: &'a [u8],
    types: &'a [u8],
    strings: &'a [u8],
}

impl Sections<'_> {
    fn starting(bytes: &[u8]) -> Option<Sections<'_>> {
        let bytes = &bytes[..bytes.len().min(BYTES_MAX)];
        let header = bytes.strip_prefix(&MAGIC)?.as_chunks().0.first_chunk()?;
        let [start, types, types_bytes, strings, strings_bytes] =
            header.map(|word| u32::from_le_bytes(word) as usize);
        let whole = bytes.get(..start + strings + strings_bytes)?;
        let types = whole.get(start + types..start + types + types_bytes)?;
        Some(Sections { whole, types, strings: &whole[start + strings..] })
    }
}

impl Record<'_> {
    fn starting(words: &[u32]) -> Option<Record<'_>> {
        let (&[name, info, size_or_type], rest) = words.split_first_chunk()?;
        let kind = info >> 24 & 31;
        let count = info as usize & 0xffff;
        let extra = match kind {
            INT | VARIABLE | DECLARATION_TAG => 1,
            ARRAY => 3,
            ENUM | PROTOTYPE => 2 * count,
            STRUCT | UNION | SECTION | ENUM64 => 3 * count,
            POINTER | FORWARD..=FUNCTION | FLOAT | TYPE_TAG => 0,
            _ => return None,
        };
        Some(Record { name, kind, has_flag: info >> 31 == 1, size_or_type, extra: rest.get(..extra)? })
    }

    /// Returns the name and the value of each enumerator.
    fn enumerators(&self) -> impl Iterator<Item = (u32, i128)> {
        let items = self.extra.chunks_exact(if self.kind == ENUM { 2 } else { 3 });
        items.map(|item| (item[0], item[1..].iter().rfold(0, |value, word| value << 32 | i128::from(*word))))
    }
}

impl Btf {
    /// Returns the first BTF data in `memory` that describes a kernel.
    pub fn find(memory: &[u8]) -> Option<&[u8]> {
        let starts = memchr::memmem::find_iter(memory, &MAGIC);
        let mut candidates =
            starts.filter_map(|start| Sections::starting(&memory[start..])).take(CANDIDATES_MAX);
        // The kernel's image may also hold BPF programs, which have their own types.
        let is_kernel = |found: &Sections| memchr::memmem::find(found.strings, b"\0start_kernel\0").is_some();
        candidates.find(is_kernel).map(|found| found.whole)
    }

    /// Parses the data. Returns `None` if it is invalid.
    pub fn parse(bytes: &[u8]) -> Option<Arc<Btf>> {
        let Sections { types, strings, .. } = Sections::starting(bytes)?;
        let words = types.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect();
        let mut btf = Btf { words, strings: strings.to_vec(), starts: vec![], names: HashMap::new() };
        let mut start = 0;
        while start < btf.words.len() && btf.starts.len().max(btf.names.len()) < TYPES_MAX {
            let record = Record::starting(&btf.words[start..])?;
            btf.starts.push(start);
            start += 3 + record.extra.len();
            let namespace = match record.kind {
                STRUCT | UNION | ENUM | ENUM64 => Namespace::Tag,
                TYPEDEF => Namespace::Typedef,
                FUNCTION => Namespace::Function,
                VARIABLE => Namespace::Variable,
                _ => continue,
            };
            let enumerators = record.enumerators().filter(|_| matches!(record.kind, ENUM | ENUM64));
            let names = enumerators.map(|(name, _)| (Namespace::Enumerator, name));
            for (namespace, name) in names.chain([(namespace, record.name)]) {
                let name = btf.name(name);
                btf.names.entry((namespace, name)).or_insert(btf.starts.len() as u32);
            }
        }
        Some(Arc::new(btf))
    }

    /// Returns the type with this name, or the type of the variable or enumerator with this name.
    pub fn find_type(self: &Arc<Self>, namespace: Namespace, name: &str) -> Option<Type> {
        Some(self.convert(self.number(namespace, name)?, 0, &mut { ITEMS_MAX }))
    }

    /// Returns the offset of a per-CPU variable in its section.
    pub fn per_cpu_offset(&self, name: &str) -> Option<u64> {
        let variable = self.number(Namespace::Variable, name)?;
        let mut records = (1..=self.starts.len() as u32).rev().filter_map(|number| self.record(number));
        let section =
            records.find(|record| record.kind == SECTION && self.name(record.name) == ".data..percpu")?;
        section
            .extra
            .as_chunks::<3>()
            .0
            .iter()
            .find(|entry| entry[0] == variable)
            .map(|entry| entry[1].into())
    }

    /// Returns the signature of a function.
    pub fn signature(self: &Arc<Self>, name: &str) -> Option<Signature> {
        let function = self.record(self.number(Namespace::Function, name)?)?;
        let prototype = self.record(function.size_or_type).filter(|record| record.kind == PROTOTYPE)?;
        let budget = &mut { ITEMS_MAX };
        let parameters = prototype.extra.as_chunks().0.iter().take_while(|[_, ty]| *ty != 0);
        Some(Signature {
            parameters: parameters
                .map(|[name, ty]| (self.name(*name), self.convert(*ty, 0, budget)))
                .collect(),
            result: self.convert(prototype.size_or_type, 0, budget),
            is_variadic: prototype.extra.last() == Some(&0),
        })
    }

    fn number(&self, namespace: Namespace, name: &str) -> Option<u32> {
        self.names.get(&(namespace, name.into())).copied()
    }

    fn record(&self, number: u32) -> Option<Record<'_>> {
        Record::starting(&self.words[*self.starts.get((number as usize).checked_sub(1)?)?..])
    }

    fn name(&self, offset: u32) -> String {
        let bytes = self.strings.get(offset as usize..).unwrap_or_default().iter().take(NAME_BYTES_MAX);
        bytes.take_while(|byte| **byte != 0).map(|byte| char::from(*byte)).collect()
    }

    /// Converts a type. `budget` is the number of types and enumerators that may still be read.
    fn convert(self: &Arc<Self>, number: u32, depth: u32, budget: &mut usize) -> Type {
        let Some(record) = self.record(number).filter(|_| depth < DEPTH_MAX && *budget > 0) else {
            return if number == 0 { Type::Void } else { Type::Unknown };
        };
        *budget -= 1;
        let bytes = record.size_or_type.into();
        match (record.kind, record.extra) {
            (INT, [encoding]) => {
                let style = match self.name(record.name).as_str() {
                    "char" => Style::Char,
                    "_Bool" => Style::Bool,
                    _ => Style::Decimal,
                };
                Type::integer(bytes, encoding >> 24 & 1 == 1, style)
            }
            (FLOAT, _) => Type::float(bytes),
            (POINTER, _) => self.convert(record.size_or_type, depth + 1, budget).pointer(8),
            (ARRAY, &[element, _, count]) => {
                Type::Array { element: self.convert(element, depth + 1, budget).into(), count: count.into() }
            }
            (STRUCT | UNION | FORWARD, _) => {
                let name = self.name(record.name);
                let defined =
                    if record.kind == FORWARD { self.number(Namespace::Tag, &name) } else { Some(number) };
                let btf = self.clone();
                Type::structure(name, move || btf.layout(defined?))
            }
            (ENUM | ENUM64, _) => {
                *budget = budget.saturating_sub(record.enumerators().count());
                let names = record.enumerators().map(|(name, value)| (self.name(name), value));
                Type::integer(bytes, record.has_flag, Style::Enum(names.collect(), EnumRules::IntNames))
            }
            (TYPEDEF..=RESTRICT | TYPE_TAG | VARIABLE, _) => {
                self.convert(record.size_or_type, depth + 1, budget)
            }
            (PROTOTYPE, _) => Type::Function,
            _ => Type::Unknown,
        }
    }

    fn layout(self: &Arc<Self>, number: u32) -> Option<Layout> {
        let record = self.record(number).filter(|record| matches!(record.kind, STRUCT | UNION))?;
        let budget = &mut { ITEMS_MAX };
        // With the flag, the top byte of an offset is the width of a bit field.
        let field = |&[name, ty, offset]: &[u32; 3]| Field {
            name: self.name(name),
            is_base: false,
            offset_bits: if record.has_flag { offset & 0xff_ffff } else { offset }.into(),
            bits: Some(u64::from(offset >> 24)).filter(|bits| record.has_flag && *bits > 0),
            ty: self.convert(ty, 0, budget),
        };
        let fields = record.extra.as_chunks().0.iter().map(field).collect();
        Some(Layout { bytes: record.size_or_type.into(), fields, hiding: vec![], is_aligned: false })
    }
}
