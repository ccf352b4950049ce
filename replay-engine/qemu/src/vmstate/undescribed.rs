//! Parses the sections that the JSON description omits.
//!
//! QEMU saves these sections iteratively, in a number of pieces that depends on timing. Their bytes are
//! stored unchanged, but the digest must not depend on how they were split.

use super::{END, FIELDS_MAX, Reader, VmState, VmStateError};
use std::collections::BTreeMap;

/// A pseries hashed page table or a table of s390x storage attributes, as a map from entry index to contents.
pub(super) type Table = BTreeMap<u32, [u8; ENTRY]>;

const HASH_TABLE: &str = "spapr/htab";
const ENTRY: usize = 16;
/// The section with the attributes that an s390x guest has set on its pages.
const ATTRIBUTES: &str = "s390-storage_attributes";
const ATTRIBUTES_PAGE: u64 = 4096;
const SUBSECTION: u8 = 0x05;
/// The known subsections of the configuration section, with their sizes in bytes.
const CONFIGURATION: [(&str, usize); 2] = [("target-page-bits", 4), ("uuid", 16)];
/// The valid values of a section's first byte.
const KINDS: std::ops::RangeInclusive<u8> = 0..=8;

impl<'a> VmState<'a> {
    /// Reads the data of a section that has no usable description.
    pub(super) fn undescribed(
        &mut self,
        r: &mut Reader<'a>,
        name: &str,
        instance: u32,
        id: u32,
    ) -> Result<(), VmStateError> {
        if name == HASH_TABLE {
            return self.hash_table(r, format!("{name}.{instance}"));
        }
        if name == ATTRIBUTES {
            return self.attributes(r, format!("{name}.{instance}"));
        }
        // The length is unknown, so search for this section's footer followed by a valid section kind.
        let footer: Vec<u8> = [END].into_iter().chain(id.to_be_bytes()).collect();
        let rest = &r.bytes[r.at..];
        let is_end = |at: &usize| {
            rest[*at..].starts_with(&footer)
                && rest.get(at + footer.len()).is_some_and(|next| KINDS.contains(next))
        };
        let Some(length) = (0..rest.len()).find(is_end) else {
            return r.error(format!("section {name} (instance {instance}) has no footer"));
        };
        if self.fields.len() > FIELDS_MAX {
            return r.error("the state has too many fields");
        }
        let path = format!("{name}.{instance}#{}", self.fields.len());
        self.fields.insert(path, r.at..r.at + length);
        r.take(length)?;
        Ok(())
    }

    /// Reads the configuration subsections that QEMU 7 writes after the machine type but omits from the
    /// description.
    pub(super) fn undescribed_configuration(&mut self, r: &mut Reader<'a>) -> Result<(), VmStateError> {
        while r.bytes.get(r.at) == Some(&SUBSECTION) {
            r.u8()?;
            let name = r.name()?;
            r.u32()?;
            let known =
                CONFIGURATION.iter().find(|(known, _)| name.strip_prefix("configuration/") == Some(known));
            let Some((known, length)) = known else {
                return r.error(format!("unknown subsection {name}"));
            };
            self.fields.insert(format!("configuration#{known}"), r.at..r.at + length);
            r.take(*length)?;
        }
        Ok(())
    }

    /// Reads one piece of a pseries hashed page table.
    ///
    /// ```text
    /// u32 shift in the first section, 0 in later sections, or -1 if there is no table
    /// chunks: u32 first index | u16 valid entries | u16 invalid entries after them | the valid entries
    /// end:    a chunk whose three numbers are 0
    /// ```
    fn hash_table(&mut self, r: &mut Reader<'a>, device: String) -> Result<(), VmStateError> {
        let table = self.tables.entry(device).or_default();
        if r.u32()? != 0 {
            return Ok(());
        }
        loop {
            let first = r.u32()?;
            let valid = r.u16()?;
            let invalid = r.u16()?;
            if (first, valid, invalid) == (0, 0, 0) {
                return Ok(());
            }
            for entry in first..first.saturating_add(valid.into()) {
                table.insert(entry, r.take(ENTRY)?.try_into().expect("the slice is not 16 bytes long"));
            }
            let first_invalid = first.saturating_add(valid.into());
            for entry in first_invalid..first_invalid.saturating_add(invalid.into()) {
                table.remove(&entry);
            }
        }
    }

    /// Reads one piece of the s390x storage attributes. The low bits of each u64 word give its meaning.
    ///
    /// ```text
    /// 2   the high bits are the first page's address; a u64 count and one byte per page follow
    /// 8   all attributes have been sent
    /// 1   end of this piece
    /// ```
    fn attributes(&mut self, r: &mut Reader<'a>, device: String) -> Result<(), VmStateError> {
        let table = self.tables.entry(device).or_default();
        loop {
            let word = r.u64()?;
            match word % ATTRIBUTES_PAGE {
                1 => return Ok(()),
                8 => {}
                2 => {
                    let count = r.u64()?;
                    let pages = r.take(usize::try_from(count).unwrap_or(usize::MAX))?;
                    for (page, attribute) in (word / ATTRIBUTES_PAGE..).zip(pages) {
                        let mut entry = [0; ENTRY];
                        entry[0] = *attribute;
                        // Guest page numbers always fit in 32 bits. Pages without attributes are omitted from
                        // the table.
                        let page = page as u32;
                        if *attribute == 0 {
                            table.remove(&page)
                        } else {
                            table.insert(page, entry)
                        };
                    }
                }
                other => return r.error(format!("unknown storage attribute flags {other:#x}")),
            }
        }
    }

    /// Converts each incrementally saved table into one device field, after all its pieces have been read.
    pub(super) fn put_tables(&mut self) {
        for (device, table) in std::mem::take(&mut self.tables) {
            let from = self.bytes.len() + self.assembled.len();
            for (entry, bytes) in table {
                self.assembled.extend_from_slice(&entry.to_be_bytes());
                self.assembled.extend_from_slice(&bytes);
            }
            self.fields.insert(format!("{device}#table"), from..self.bytes.len() + self.assembled.len());
        }
    }
}
