//! Converts the entries that describe types.

use super::Entry;
use super::names::Fit;
use crate::types::{
    DEPTH_MAX, EnumRules, Field, Layout, Namespace, PointerKind, Style, Type, names_rust_reference,
};
use gimli::{DwAte, Operation};

/// The maximum number of fields or enumerators that are read for one type.
const ITEMS_MAX: usize = 4096;

impl Entry {
    /// Returns the type of a variable, or of a function's result.
    pub fn value_type(&self) -> Type {
        self.inner_type(0)
    }

    /// Returns the type that the entry describes.
    pub fn to_type(&self) -> Type {
        self.convert(0)
    }

    fn inner_type(&self, depth: u32) -> Type {
        let Some(owner) = self.owner_of(gimli::DW_AT_type) else { return Type::Void };
        let inner = owner.follow(gimli::DW_AT_type).filter(|_| depth < DEPTH_MAX);
        inner.map_or(Type::Unknown, |inner| inner.convert(depth + 1))
    }

    fn convert(&self, depth: u32) -> Type {
        let bytes = self.number(gimli::DW_AT_byte_size).unwrap_or(0) as u64;
        match self.tag() {
            gimli::DW_TAG_base_type => {
                let style = if self.name().as_deref() == Some("char") { Style::Char } else { Style::Decimal };
                match DwAte(self.number(gimli::DW_AT_encoding).unwrap_or(0) as u8) {
                    gimli::DW_ATE_float => Type::float(bytes),
                    gimli::DW_ATE_boolean => Type::integer(bytes, false, Style::Bool),
                    gimli::DW_ATE_signed | gimli::DW_ATE_signed_char => Type::integer(bytes, true, style),
                    gimli::DW_ATE_unsigned | gimli::DW_ATE_unsigned_char | gimli::DW_ATE_UTF => {
                        Type::integer(bytes, false, style)
                    }
                    _ => Type::Unknown,
                }
            }
            gimli::DW_TAG_pointer_type
            | gimli::DW_TAG_reference_type
            | gimli::DW_TAG_rvalue_reference_type => {
                let bytes = self.unit.encoding().address_size.into();
                Type::Pointer { bytes, target: self.inner_type(depth).into(), kind: self.pointer_kind() }
            }
            gimli::DW_TAG_typedef
            | gimli::DW_TAG_template_type_parameter
            | gimli::DW_TAG_const_type
            | gimli::DW_TAG_volatile_type
            | gimli::DW_TAG_restrict_type
            | gimli::DW_TAG_atomic_type => self.inner_type(depth),
            gimli::DW_TAG_array_type if !self.raw.has_attr(gimli::DW_AT_GNU_vector) => {
                let count = |range: Entry| {
                    let by_bound = range.number(gimli::DW_AT_upper_bound).map(|last| last + 1);
                    range.number(gimli::DW_AT_count).or(by_bound).unwrap_or(0) as u64
                };
                let counts = Vec::from_iter(self.children().take(DEPTH_MAX as usize).map(count));
                let innermost = self.inner_type(depth + counts.len() as u32);
                counts
                    .into_iter()
                    .rfold(innermost, |element, count| Type::Array { element: element.into(), count })
            }
            gimli::DW_TAG_enumeration_type => {
                if let Some(known) = self.info.enumerations.lock().get(&self.offset()) {
                    return known.clone();
                }
                let item = |item: Entry| Some((item.name()?, item.number(gimli::DW_AT_const_value)?));
                let names = Vec::from_iter(self.children().take(ITEMS_MAX).filter_map(item));
                let is_signed =
                    self.inner_type(depth).is_signed() || names.iter().any(|(_, value)| *value < 0);
                let rules = self.enum_rules(bytes, is_signed, &names);
                let ty = Type::integer(bytes, is_signed, Style::Enum(names.into(), rules));
                self.info.enumerations.lock().insert(self.offset(), ty.clone());
                ty
            }
            gimli::DW_TAG_structure_type | gimli::DW_TAG_class_type | gimli::DW_TAG_union_type => {
                let entry = self.clone();
                Type::structure(self.name().unwrap_or_default(), move || match entry.is_declaration() {
                    true => entry.definition()?.layout(),
                    false => entry.layout(),
                })
            }
            gimli::DW_TAG_subroutine_type => Type::Function,
            _ => Type::Unknown,
        }
    }

    fn enum_rules(&self, bytes: u64, is_signed: bool, names: &[(String, i128)]) -> EnumRules {
        let fits = |bits: u32| names.iter().all(|(_, value)| (-1 << bits..1 << bits).contains(value));
        // A compiler that chooses the underlying type takes neither a typedef nor a larger type than it needs.
        let is_named = match self.follow(gimli::DW_AT_type) {
            Some(underlying) if underlying.tag() != gimli::DW_TAG_base_type => true,
            Some(underlying) if bytes == 4 => {
                !matches!(underlying.name().as_deref(), Some("int" | "unsigned int"))
            }
            _ => bytes == 8 && fits(if is_signed { 31 } else { 32 }),
        };
        match bytes {
            _ if is_named && self.is_c() => EnumRules::UnderlyingExceptBits,
            _ if is_named || self.is_scope() => EnumRules::Underlying,
            _ if !self.is_cxx() => EnumRules::IntNames,
            4 if !is_signed && fits(31) => EnumRules::SignedOrUnderlying,
            8 if !is_signed && fits(63) => EnumRules::SignedOrUnderlying,
            _ => EnumRules::Underlying,
        }
    }

    fn pointer_kind(&self) -> PointerKind {
        match self.tag() {
            gimli::DW_TAG_pointer_type if self.name().is_some_and(|name| names_rust_reference(&name)) => {
                PointerKind::RustReference
            }
            gimli::DW_TAG_pointer_type => PointerKind::Plain,
            _ => PointerKind::Reference,
        }
    }

    /// Finds the structure that this entry declares.
    pub(super) fn definition(&self) -> Option<Entry> {
        self.info
            .index()
            .find_split(&self.info, Namespace::Tag, &self.prefix(), &self.name()?, Fit::Whole)
            .ok()?
    }

    fn layout(&self) -> Option<Layout> {
        let is_field = |child: &Entry| {
            matches!(
                child.tag(),
                gimli::DW_TAG_member | gimli::DW_TAG_inheritance | gimli::DW_TAG_variant_part
            ) && !child.is_declaration()
        };
        let field = |member: Entry| {
            let offset_bits = member.offset_bits();
            Field {
                name: member.name().unwrap_or_default(),
                is_base: member.tag() == gimli::DW_TAG_inheritance,
                offset_bits: offset_bits.unwrap_or(0) as u64,
                bits: member.number(gimli::DW_AT_bit_size).map(|bits| bits as u64),
                ty: offset_bits.map_or(Type::Unknown, |_| member.value_type()),
            }
        };
        let hiding = |child: Entry| match child.tag() {
            gimli::DW_TAG_imported_declaration => {
                child.follow(gimli::DW_AT_import).filter(Entry::is_declaration)?.name()
            }
            gimli::DW_TAG_member | gimli::DW_TAG_variable if child.is_declaration() => child.name(),
            _ => None,
        };
        let fields = self.children().filter(is_field).take(ITEMS_MAX).map(field).collect();
        Some(Layout {
            bytes: self.number(gimli::DW_AT_byte_size)? as u64,
            fields,
            hiding: self.children().take(ITEMS_MAX).filter_map(hiding).collect(),
            is_aligned: self.has_alignment()
                || self.children().take(ITEMS_MAX).any(|child| child.has_alignment()),
        })
    }

    /// Returns whether an entry, or a typedef that names its type, has an explicit alignment.
    fn has_alignment(&self) -> bool {
        let is_alias = |entry: &Entry| {
            matches!(
                entry.tag(),
                gimli::DW_TAG_typedef
                    | gimli::DW_TAG_const_type
                    | gimli::DW_TAG_volatile_type
                    | gimli::DW_TAG_array_type
            )
        };
        let aliases = std::iter::successors(Some(self.clone()), |entry| {
            entry.follow(gimli::DW_AT_type).filter(is_alias)
        });
        aliases.take(DEPTH_MAX as usize).any(|entry| entry.raw.has_attr(gimli::DW_AT_alignment))
    }

    /// Returns the position of a member. That of a virtual base class is not fixed.
    fn offset_bits(&self) -> Option<i128> {
        let location = gimli::DW_AT_data_member_location;
        let bytes = match self.only_operation(location) {
            Some(Operation::PlusConstant { value }) => value.into(),
            _ if self.raw.has_attr(location) => self.number(location)?,
            _ => 0,
        };
        // The older attribute counts from the most significant bit of the field's storage unit.
        let bits = match self.number(gimli::DW_AT_bit_offset) {
            Some(from_top) => {
                8 * self.number(gimli::DW_AT_byte_size)? - from_top - self.number(gimli::DW_AT_bit_size)?
            }
            None => self.number(gimli::DW_AT_data_bit_offset).unwrap_or(0),
        };
        Some(8 * bytes + bits)
    }
}
