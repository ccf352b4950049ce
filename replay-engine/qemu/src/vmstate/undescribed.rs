//! Sections that the description leaves out: QEMU saves them while a guest may still run, in as many pieces
//! as it has time for. Their bytes are stored as they are; what a digest sees of them must not depend on the pieces.

use super::{END, FIELDS_MAX, Reader, VmState, VmStateError};
use std::collections::BTreeMap;

/// The hash table of a pseries' pages: an entry's number, and its bytes.
pub(super) type Table = BTreeMap<u32, [u8; ENTRY]>;

const HASH_TABLE: &str = "spapr/htab";
const ENTRY: usize = 16;
/// What an s390x guest has said of its pages.
const ATTRIBUTES: &str = "s390-storage_attributes";
const ATTRIBUTES_PAGE: u64 = 4096;
const SUBSECTION: u8 = 0x05;
/// Parts of the configuration, and their lengths.
const CONFIGURATION: [(&str, usize); 2] = [("target-page-bits", 4), ("uuid", 16)];
/// The first byte of a section's head.
const KINDS: std::ops::RangeInclusive<u8> = 0..=8;

impl<'a> VmState<'a> {
    /// Reads the data of such a section.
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
        // Nobody says how long it is: it ends where a section can end.
        let footer: Vec<u8> = [END].into_iter().chain(id.to_be_bytes()).collect();
        let rest = &r.bytes[r.at..];
        let is_end = |at: &usize| {
            rest[*at..].starts_with(&footer)
                && rest.get(at + footer.len()).is_some_and(|next| KINDS.contains(next))
        };
        let Some(length) = (0..rest.len()).find(is_end) else {
            return r.error(format!("{name} {instance} has no end"));
        };
        if self.fields.len() > FIELDS_MAX {
            return r.error("more fields than a state can have");
        }
        let path = format!("{name}.{instance}#{}", self.fields.len());
        self.fields.insert(path, r.at..r.at + length);
        r.take(length)?;
        Ok(())
    }

    /// What QEMU 7 says behind the machine type, and not in its description.
    pub(super) fn undescribed_configuration(&mut self, r: &mut Reader<'a>) -> Result<(), VmStateError> {
        while r.bytes.get(r.at) == Some(&SUBSECTION) {
            r.u8()?;
            let name = r.name()?;
            r.u32()?;
            let known =
                CONFIGURATION.iter().find(|(known, _)| name.strip_prefix("configuration/") == Some(known));
            let Some((known, length)) = known else {
                return r.error(format!("subsection {name} is not known"));
            };
            self.fields.insert(format!("configuration#{known}"), r.at..r.at + length);
            r.take(*length)?;
        }
        Ok(())
    }

    /// ```text
    /// u32 shift, of the first section; 0 of the others, -1 where there is no table
    /// chunks: u32 first entry | u16 valid ones, with their bytes | u16 invalid ones behind them; all 0: the end
    /// ```
    fn hash_table(&mut self, r: &mut Reader<'a>, device: String) -> Result<(), VmStateError> {
        let table = self.tables.entry(device).or_default();
        if r.u32()? != 0 {
            return Ok(());
        }
        loop {
            let (first, valid, invalid) = (r.u32()?, r.u16()?, r.u16()?);
            if (first, valid, invalid) == (0, 0, 0) {
                return Ok(());
            }
            for entry in first..first.saturating_add(valid.into()) {
                table.insert(entry, r.take(ENTRY)?.try_into().expect("16 bytes"));
            }
            let behind = first.saturating_add(valid.into());
            for entry in behind..behind.saturating_add(invalid.into()) {
                table.remove(&entry);
            }
        }
    }

    /// ```text
    /// u64 first page's address | 2, u64 count, a byte for each page; 8: that was all; 1: the piece's end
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
                        // No page of a guest is behind so many; a page without attributes is in no table.
                        let page = page as u32;
                        if *attribute == 0 {
                            table.remove(&page)
                        } else {
                            table.insert(page, entry)
                        };
                    }
                }
                other => return r.error(format!("storage attributes' flags {other:#x} are not known")),
            }
        }
    }

    /// Makes a field of each table, once all its pieces are there.
    pub(super) fn put_tables(&mut self) {
        for (device, table) in std::mem::take(&mut self.tables) {
            let from = self.bytes.len() + self.made.len();
            for (entry, bytes) in table {
                self.made.extend_from_slice(&entry.to_be_bytes());
                self.made.extend_from_slice(&bytes);
            }
            self.fields.insert(format!("{device}#table"), from..self.bytes.len() + self.made.len());
        }
    }
}
