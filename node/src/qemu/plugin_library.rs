//! Embeds Heddle's own plugin (`node/plugin`), which both replays and the probe of a build load.

/// The shared library.
pub const OBSERVER: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/libheddle_plugin.so"));

/// The variable from which the plugin takes the version of the API to declare, if it has no job.
pub(super) const API_VARIABLE: &str = "HEDDLE_PLUGIN_API";

/// Returns the name or number that follows `prefix` in the message with which QEMU has refused the plugin.
pub(super) fn word_after<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    text.split_once(prefix)?
        .1
        .split(|character: char| !character.is_alphanumeric() && character != '_')
        .next()
}
