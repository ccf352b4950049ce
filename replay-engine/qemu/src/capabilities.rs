//! Says what a QEMU can do with a board, and which workarounds it needs.
//!
//! The answers come from one table (`capabilities/table.rs`) and from what the node has learned by running the program. No
//! other code compares versions or board names. A recording stores the workarounds that its guest can observe, so a change
//! of the table does not change how an old recording replays.

mod table;
mod version;

pub use table::Quirk;
pub use version::Version;

use crate::log::Dialect;
use heddle_proto::Manifest;
use heddle_proto::qemu::BUILD_PREFIX;

/// The architecture in the name of a build that has not told it.
pub const UNKNOWN_ARCH: &str = "unknown";
/// The option that confines QEMU with seccomp. A build without libseccomp lacks it.
pub const SANDBOX: &str = "-sandbox";
/// The option for the only network that Heddle records. A build without libslirp lacks it.
pub const USER_NETWORK: &str = "-netdev user";
/// The flags that some releases lack, each with its replacement.
pub const REMOVED_FLAGS: [(&str, &str); 3] = [
    ("-no-hpet", "-machine hpet=off"),
    ("-no-acpi", "-machine acpi=off"),
    ("-nodefconfig", "-no-user-config"),
];

/// The properties of one QEMU program with one board.
#[derive(Clone, Copy, Debug)]
pub struct Capabilities<'a> {
    version: Version,
    arch: &'a str,
    board: &'a str,
    missing_options: &'a [String],
}

impl<'a> Capabilities<'a> {
    /// Describes a QEMU for the architecture `arch`, with its default board and all options.
    pub fn new(version: &str, arch: &'a str) -> Capabilities<'a> {
        Capabilities { version: Version::parse(version), arch, board: "", missing_options: &[] }
    }

    /// Describes the QEMU and the board that made a recording. Returns `None` for the built-in machine.
    pub fn of_recording(manifest: &'a Manifest) -> Option<Capabilities<'a>> {
        let spec = manifest.qemu()?;
        Some(Capabilities::new(&spec.version, arch_of_build(&manifest.build)?).on_board(&spec.machine_type))
    }

    /// Selects a machine type or its alias. An empty name selects the default.
    pub fn on_board(self, board: &'a str) -> Capabilities<'a> {
        Capabilities { board, ..self }
    }

    /// Notes the options that the program has turned out to lack.
    pub fn without(self, missing_options: &'a [String]) -> Capabilities<'a> {
        Capabilities { missing_options, ..self }
    }

    /// Returns whether the program accepts [`SANDBOX`], [`USER_NETWORK`] or one of [`REMOVED_FLAGS`].
    pub fn has_option(&self, option: &str) -> bool {
        !self.missing_options.iter().any(|missing| missing == option)
    }

    /// Returns whether a row of the table gives this QEMU and board the quirk.
    pub fn has(&self, quirk: Quirk) -> bool {
        self.quirks().any(|own| own == quirk)
    }

    /// Returns whether Heddle has been tried with this release.
    pub fn is_tested(&self) -> bool {
        self.has(Quirk::Tested) && !self.version.is_development()
    }

    /// Returns the model of the board's default network card, if that card can stall a replay from a snapshot.
    pub fn faulty_default_card(&self) -> Option<&'static str> {
        self.find(|quirk| if let Quirk::FaultyDefaultCard(model) = quirk { Some(model) } else { None })
    }

    /// Returns the interface of a drive without an `if=` property.
    pub fn default_drive_interface(&self) -> &'static str {
        self.find(|quirk| if let Quirk::DriveInterface(name) = quirk { Some(name) } else { None })
            .unwrap_or("ide")
    }

    /// Returns the end of the names of the board's virtio devices.
    pub fn virtio_transport(&self) -> &'static str {
        self.find(|quirk| if let Quirk::VirtioTransport(name) = quirk { Some(name) } else { None })
            .unwrap_or("pci")
    }

    /// Returns a version of the plugin API that this QEMU accepts.
    pub fn plugin_api(&self) -> u64 {
        self.find(|quirk| if let Quirk::PluginApi(number) = quirk { Some(number) } else { None }).unwrap_or(1)
    }

    pub(crate) fn arch(&self) -> &'a str {
        self.arch
    }

    /// Returns the devices whose saved state this QEMU cannot load from some earlier release.
    pub(crate) fn changed_sections(&self) -> impl Iterator<Item = &'static str> {
        self.quirks()
            .filter_map(|quirk| if let Quirk::ChangedSection(name) = quirk { Some(name) } else { None })
    }

    /// Returns the format of the log, if the version names it or belongs to a known release.
    pub fn dialect(&self) -> Option<Dialect> {
        let known = self.find(|quirk| if let Quirk::Log(dialect) = quirk { Some(dialect) } else { None });
        match self.version.log() {
            Some(number) if known.is_some_and(|known| known.version() == number) => known,
            Some(number) => Dialect::from_header(number),
            None => known.filter(|_| !self.version.is_development()),
        }
    }

    /// Returns the value of the first row that `value` accepts.
    fn find<T>(&self, value: impl Fn(Quirk) -> Option<T>) -> Option<T> {
        self.quirks().find_map(value)
    }

    fn quirks(&self) -> impl Iterator<Item = Quirk> {
        let default = || table::DEFAULT_BOARDS.iter().find(|(archs, _)| matches(archs, self.arch));
        let board = if self.board.is_empty() { default().map_or("", |(_, board)| board) } else { self.board };
        let applies = move |(_, releases, archs, boards): &&table::Row| {
            self.version.is_in(releases) && matches(archs, self.arch) && matches(boards, board)
        };
        table::ROWS.iter().filter(applies).map(|(quirk, ..)| *quirk)
    }
}

/// Returns the architecture in the name of a QEMU build.
pub fn arch_of_build(name: &str) -> Option<&str> {
    name.strip_prefix(BUILD_PREFIX)?.split('-').next()
}

/// Returns whether the first of the space-separated `patterns` that fits `name` exists and has no leading `!`. A `*` at the
/// start or end of a pattern stands for any text.
fn matches(patterns: &str, name: &str) -> bool {
    let fits = |pattern: &&str| {
        let pattern = pattern.trim_start_matches('!');
        let text = pattern.trim_matches('*');
        match (pattern.starts_with('*'), pattern.ends_with('*')) {
            (true, true) => name.contains(text),
            (true, false) => name.ends_with(text),
            (false, true) => name.starts_with(text),
            (false, false) => name == text,
        }
    };
    patterns.split_whitespace().find(fits).is_some_and(|pattern| !pattern.starts_with('!'))
}

#[cfg(test)]
mod tests;
