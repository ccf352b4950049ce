//! Finds the functions and blocks around an address, and their variables.

use super::{Entry, ORIGINS_MAX};
use crate::types::{Signature, Type};
use gimli::DwLang;
use std::collections::HashMap;

/// The maximum number of variables that are read for one block.
const VARIABLES_MAX: usize = 4096;

impl Entry {
    /// Returns the function below this entry that contains `address`, followed by the inlined functions and the blocks
    /// that do, the outermost first.
    pub fn blocks_at(&self, address: u64) -> Vec<Entry> {
        let blocks = self.search_blocks(address, false, &mut 0);
        // GCC describes a lambda inside the function that defines it.
        if blocks.is_empty() { self.search_blocks(address, true, &mut 0) } else { blocks }
    }

    /// `visited` is the offset of the last visited entry. Invalid links to siblings could otherwise lead back to it.
    fn search_blocks(&self, address: u64, enters_functions: bool, visited: &mut usize) -> Vec<Entry> {
        // The nesting was limited when the file was loaded.
        for child in self.children() {
            if child.offset() <= *visited {
                break;
            }
            *visited = child.offset();
            let blocks = match child.tag() {
                gimli::DW_TAG_subprogram | gimli::DW_TAG_inlined_subroutine | gimli::DW_TAG_lexical_block
                    if child.contains(address) =>
                {
                    [vec![child.clone()], child.search_blocks(address, false, visited)].concat()
                }
                gimli::DW_TAG_subprogram
                | gimli::DW_TAG_lexical_block
                | gimli::DW_TAG_class_type
                | gimli::DW_TAG_union_type
                    if enters_functions =>
                {
                    child.search_blocks(address, true, visited)
                }
                gimli::DW_TAG_namespace | gimli::DW_TAG_structure_type => {
                    child.search_blocks(address, enters_functions, visited)
                }
                _ => continue,
            };
            if !blocks.is_empty() {
                return blocks;
            }
        }
        vec![]
    }

    /// Returns this unit, or a better one for `address`. A unit that the linker has discarded seems to start at 0, where it
    /// overlaps the code of many microcontrollers.
    pub fn or_live_unit(self, address: u64) -> Entry {
        let is_suspect = |root: &Entry| root.unit.low_pc == 0 && root.raw.has_attr(gimli::DW_AT_high_pc);
        let other = is_suspect(&self)
            .then(|| self.info.roots().find(|root| !is_suspect(root) && root.contains(address)));
        other.flatten().unwrap_or(self)
    }

    pub fn is_block(&self) -> bool {
        self.tag() == gimli::DW_TAG_lexical_block
    }

    pub fn is_parameter(&self) -> bool {
        self.tag() == gimli::DW_TAG_formal_parameter
    }

    /// Returns the parameters and variables of a function or block, in the order of the source. An inlined or cloned
    /// function may reorder or omit them, so the list follows its origin.
    pub fn variables(&self) -> Vec<Entry> {
        let list = |block: &Entry| {
            let is_variable = |child: &Entry| {
                child.is_parameter() || child.tag() == gimli::DW_TAG_variable && !child.is_declaration()
            };
            Vec::from_iter(block.children().filter(is_variable).take(VARIABLES_MAX))
        };
        let mut all = list(&self.origin());
        let positions: HashMap<usize, usize> = all.iter().map(|one| one.origin().offset()).zip(0..).collect();
        for own in list(self) {
            match positions.get(&own.origin().offset()) {
                Some(position) => all[*position] = own,
                None => all.push(own),
            }
        }
        all
    }

    pub fn signature(&self) -> Signature {
        let parameters = self.variables().into_iter().filter(Entry::is_parameter);
        Signature {
            parameters: parameters.map(|one| (one.name().unwrap_or_default(), one.value_type())).collect(),
            result: self.value_type(),
            is_variadic: self
                .origin()
                .children()
                .any(|child| child.tag() == gimli::DW_TAG_unspecified_parameters),
        }
    }

    /// Returns whether a function does not follow the standard calling convention for its signature.
    pub fn has_own_convention(&self) -> bool {
        let name = gimli::DW_AT_calling_convention;
        self.signature().parameters.iter().any(|(_, ty)| self.widens(ty))
            || self
                .owner_of(name)
                .and_then(|owner| owner.number(name))
                .is_some_and(|convention| convention != 1)
    }

    /// Returns whether a function receives a parameter of this type as another type. Without a prototype, C passes a
    /// `float` as a `double`.
    pub fn widens(&self, ty: &Type) -> bool {
        matches!(ty, Type::Float { bytes: 4 })
            && self.is_c()
            && self.owner_of(gimli::DW_AT_prototyped).is_none()
    }

    pub fn is_cxx(&self) -> bool {
        use gimli::{
            DW_LANG_C_plus_plus, DW_LANG_C_plus_plus_03, DW_LANG_C_plus_plus_11, DW_LANG_C_plus_plus_14,
        };
        // The last three codes are those of C++17, C++20 and C++23.
        let dialects = [
            DW_LANG_C_plus_plus,
            DW_LANG_C_plus_plus_03,
            DW_LANG_C_plus_plus_11,
            DW_LANG_C_plus_plus_14,
            DwLang(0x2a),
            DwLang(0x2b),
            DwLang(0x3a),
        ];
        self.language().is_some_and(|language| dialects.contains(&language))
    }

    pub fn is_rust(&self) -> bool {
        self.language() == Some(gimli::DW_LANG_Rust)
    }

    pub fn is_c(&self) -> bool {
        /// The code that GCC uses for C23 and later.
        const C23: DwLang = DwLang(0x3e);
        let dialects = [
            gimli::DW_LANG_C,
            gimli::DW_LANG_C89,
            gimli::DW_LANG_C99,
            gimli::DW_LANG_C11,
            gimli::DW_LANG_C17,
            C23,
        ];
        self.language().is_some_and(|language| dialects.contains(&language))
    }

    /// Returns whether a function's entry describes its types, which one from an assembler or from `-g1` does not.
    pub fn has_types(&self) -> bool {
        let has_base_type = |root: Entry| root.children().any(|child| child.tag() == gimli::DW_TAG_base_type);
        self.owner_of(gimli::DW_AT_prototyped).is_some()
            || !self.variables().is_empty()
            || self.origin().root().is_some_and(has_base_type)
    }

    fn language(&self) -> Option<DwLang> {
        Some(DwLang(self.root()?.number(gimli::DW_AT_language)? as u16))
    }

    pub(super) fn origin(&self) -> Entry {
        let origins =
            std::iter::successors(Some(self.clone()), |entry| entry.follow(gimli::DW_AT_abstract_origin));
        origins.take(ORIGINS_MAX).last().expect("the list starts with the entry itself")
    }

    fn contains(&self, address: u64) -> bool {
        // Adding a length to the address of discarded code would overflow.
        let start =
            self.raw.attr_value(gimli::DW_AT_low_pc).and_then(|low| self.unit().attr_address(low).ok()?);
        let length = self.raw.attr_value(gimli::DW_AT_high_pc).and_then(|high| high.udata_value());
        if let (Some(start), Some(length)) = (start, length) {
            return address.checked_sub(start).is_some_and(|offset| offset < length);
        }
        let Ok(mut ranges) = self.unit().die_ranges(&self.raw) else { return false };
        std::iter::from_fn(|| ranges.next().ok()?).any(|range| (range.begin..range.end).contains(&address))
    }
}
