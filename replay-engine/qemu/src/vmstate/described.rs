//! Splits the data of a section into the fields that the JSON description lists.

use super::{FIELDS_MAX, Naming, Reader, VmState, VmStateError};
use serde_json::Value;

impl<'a> VmState<'a> {
    /// Reads a device's fields according to the JSON description. If the description is missing or does not
    /// match the data, all the data becomes a single field. For example, in QEMU versions before 10, the
    /// `s390_css` device wrongly describes its 256 pointers as having the same size.
    pub(super) fn device(
        &mut self,
        r: &mut Reader<'a>,
        name: &str,
        instance: u32,
        id: u32,
        description: Option<&Value>,
    ) -> Result<(), VmStateError> {
        let path = format!("{name}.{instance}#");
        if let Some(description) = description {
            let from = r.at;
            let walked = self.walk(r, &path, description);
            let end = r.at;
            if walked.is_ok() && r.consume_footer(id) {
                r.at = end;
                return Ok(());
            }
            self.fields.retain(|field, _| !field.starts_with(&path));
            r.at = from;
        }
        self.undescribed(r, name, instance, id)
    }

    fn walk(&mut self, r: &mut Reader<'a>, path: &str, device: &Value) -> Result<(), VmStateError> {
        let fields = device["fields"].as_array().map_or(&[][..], Vec::as_slice);
        // Later releases describe some arrays as several fields of one name, and omit the index.
        for entries in fields.chunk_by(|a, b| a["name"] == b["name"]) {
            let mut next = 0;
            let has_indexes = entries.iter().any(|field| field["index"].is_u64());
            for (place, field) in entries.iter().enumerate() {
                let count = field["array_len"].as_u64().unwrap_or(1);
                if count > FIELDS_MAX as u64 || self.fields.len() > FIELDS_MAX {
                    return r.error("the state has too many fields");
                }
                let name = format!("{path}{}", field["name"].as_str().unwrap_or_default());
                // Without an index, another entry of the same shape would get the same path.
                let is_hidden = || {
                    (count > 1 && has_indexes)
                        || entries[place + 1..].iter().any(|later| shape(later) == shape(field))
                };
                let described = match field["index"].as_u64() {
                    Some(index) => format!("{name}[{index}]"),
                    None if is_hidden() => format!("{name}[{next}:]"),
                    None => name.clone(),
                };
                let is_indexed = r.naming == Naming::Indexed && (entries.len() > 1 || described != name);
                r.visit(&described)?;
                for index in 0..count {
                    let path = match (is_indexed, count) {
                        (true, _) => format!("{name}[{}]", next + index),
                        (false, 1) => described.clone(),
                        (false, _) => format!("{described}[{index}]"),
                    };
                    self.read_field(r, path, field)?;
                }
                next += count;
            }
        }
        self.subsections(r, path, device)
    }

    fn read_field(&mut self, r: &mut Reader<'a>, path: String, field: &Value) -> Result<(), VmStateError> {
        r.visit(&path)?;
        if let Some(inner) = field.get("struct") {
            return self.walk(r, &format!("{path}/"), inner);
        }
        let from = r.at;
        r.take(field["size"].as_u64().unwrap_or(0) as usize)?;
        self.fields.insert(path, from..r.at);
        Ok(())
    }

    pub(super) fn subsections(
        &mut self,
        r: &mut Reader<'a>,
        path: &str,
        description: &Value,
    ) -> Result<(), VmStateError> {
        for sub in description["subsections"].as_array().into_iter().flatten() {
            let expected = sub["vmsd_name"].as_str().unwrap_or_default();
            if r.u8()? != 0x05 || r.name()? != expected {
                return r.error(format!("subsection {expected} of {path} is missing"));
            }
            r.u32()?;
            let name = expected.rsplit('/').next().unwrap_or(expected);
            self.walk(r, &format!("{path}{name}/"), sub)?;
        }
        Ok(())
    }
}

/// Returns whether an entry of a description has an index, several elements, and inner fields.
fn shape(field: &Value) -> [bool; 3] {
    [field["index"].is_u64(), field["array_len"].as_u64() > Some(1), field.get("struct").is_some()]
}
