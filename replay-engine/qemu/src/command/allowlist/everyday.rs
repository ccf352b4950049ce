//! Validates the recorded forms of semihosting, firmware tables, multiboot modules and NUMA nodes.

use super::{Keys, has_only_keys, is_file, is_name, is_text, is_word};
use crate::command::pairs;
use crate::command::tables::parts;

/// The keys of `-semihosting-config` that may follow `enable=on,target=native`.
const SEMIHOSTING: Keys = &[("userspace", is_word), ("chardev", is_word), ("arg", is_text)];
const ACPI_TABLE: Keys = &[
    ("file", is_file_list),
    ("data", is_file_list),
    ("sig", is_text),
    ("rev", is_word),
    ("oem_id", is_text),
    ("oem_table_id", is_text),
    ("oem_rev", is_word),
    ("asl_compiler_id", is_text),
    ("asl_compiler_rev", is_word),
];

/// Returns whether `name` is one of this module's options, and `value` is allowed for it.
pub(super) fn is_allowed(name: &str, value: &str) -> bool {
    let properties = pairs(value);
    match name {
        "semihosting-config" => {
            parts(value).starts_with(&["enable=on", "target=native"])
                && properties[2..].iter().all(|(key, value)| {
                    SEMIHOSTING.iter().any(|(known, is_valid)| key == known && is_valid(value))
                })
        }
        "smbios" => properties.iter().all(|(key, value)| match key.as_str() {
            "file" | "path" => is_file(value),
            // QEMU reads `nofile` as `file=off`.
            _ => is_name(key) && !key.starts_with("no") && is_text(value),
        }),
        "acpitable" => has_only_keys(&properties, ACPI_TABLE),
        "numa" => properties.iter().all(|(key, value)| is_name(key) && (value.is_empty() || is_word(value))),
        "watchdog-action" => is_word(value),
        "prom-env" => is_text(value),
        _ => false,
    }
}

/// Returns whether `value` is a list of multiboot modules, each a stored file with optional arguments.
pub(super) fn is_module_list(value: &str) -> bool {
    parts(value).into_iter().all(|module| {
        let (file, arguments) = module.split_once(' ').unwrap_or((module, ""));
        is_file(file) && is_text(arguments)
    })
}

fn is_file_list(value: &str) -> bool {
    // A placeholder contains a colon itself.
    value.replace("}:{", "}\0{").split('\0').all(is_file) && !value.contains('\0')
}
