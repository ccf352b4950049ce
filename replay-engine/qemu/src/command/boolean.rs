//! Parses the values of Boolean properties as QEMU does.

/// Returns the meaning of a value, or `None` if it is invalid. A property without a value is true.
pub(super) fn boolean(value: &str) -> Option<bool> {
    match value {
        "" | "on" | "yes" | "true" | "y" => Some(true),
        "off" | "no" | "false" | "n" => Some(false),
        _ => None,
    }
}

/// Returns whether a value means true.
pub(super) fn is_on(value: &str) -> bool {
    boolean(value) == Some(true)
}
