//! The arguments of the commands that manage stored recordings: `label`, `delete`, `undelete`, `export` and `import`.

use super::Kind;
use clap::Args as ClapArgs;
use heddle_proto::selector::Selector;
use std::path::PathBuf;

/// The arguments of `heddle label`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Label {
    /// Name or id of the recording (omit it with -l), followed by the changes. KEY=VALUE sets a label, and KEY- removes
    /// it.
    #[arg(id = "given", required = true, value_name = "RECORDING|CHANGE")]
    pub arguments: Vec<String>,
    /// Change all recordings that match this selector, such as suite=nightly.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Option<Selector>,
    /// List the selected recordings without changing them.
    #[arg(long)]
    pub dry_run: bool,
}

/// The arguments of `heddle delete`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Delete {
    /// Resource type; must be `recording`, `recordings` or `policy`.
    #[arg(value_name = "TYPE", hide_possible_values = true)]
    pub kind: Kind,
    /// Name or id of the recording, or name of the policy. If several recordings have this name, the newest is deleted.
    #[arg(required_unless_present = "selector", conflicts_with = "selector")]
    pub name: Option<String>,
    /// Delete all recordings that match this selector, such as 'suite=nightly,age>30d'.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Option<Selector>,
    /// List the selected recordings without deleting them.
    #[arg(long)]
    pub dry_run: bool,
    /// Purge recordings from the trash, before their grace period has passed.
    #[arg(long)]
    pub deleted: bool,
}

/// The arguments of `heddle undelete`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Undelete {
    /// Names or ids of the recordings. If several recordings in the trash have a name, the newest is restored.
    #[arg(required_unless_present = "selector", value_name = "RECORDING")]
    pub recordings: Vec<String>,
    /// Restore all recordings in the trash that match this selector, such as deleted_by=nightly.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    pub selector: Option<Selector>,
    /// List the selected recordings without restoring them.
    #[arg(long)]
    pub dry_run: bool,
}

/// The arguments of `heddle export`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Export {
    /// Name or id of the recording.
    #[arg(required_unless_present = "selector", default_value = "", hide_default_value = true)]
    pub recording: String,
    /// Export all recordings that match this selector, such as suite=nightly. Requires --to.
    ///
    /// On the embedded cluster, Heddle first waits up to 15 seconds for matching recordings that are still in progress.
    #[arg(short = 'l', long, value_name = "SELECTOR", conflicts_with = "recording", requires = "to")]
    pub selector: Option<Selector>,
    /// Write each recording to DIR/NAME-ID.heddle instead of standard output.
    #[arg(long, value_name = "DIR")]
    pub to: Option<PathBuf>,
    /// List the selected recordings without exporting them.
    #[arg(long)]
    pub dry_run: bool,
    /// Add the QEMU that made the recording, with its libraries, so that the recipient needs no QEMU.
    ///
    /// That QEMU must be installed, imported or archived.
    #[arg(long, conflicts_with_all = ["qemu_log", "perfetto"])]
    pub with_emulator: bool,
    /// Add the source files that the guest's debug information names, so that gdb can show them.
    ///
    /// Heddle reads the files as they are on disk now, and resolves relative paths from the working directory. A file
    /// must have a usual extension, such as .c, .S or .rs, and at most 16 MiB.
    #[arg(long, conflicts_with_all = ["qemu_log", "perfetto"])]
    pub with_sources: bool,
    /// Write only the log, in QEMU's own format, and print the QEMU command that replays it without Heddle (QEMU
    /// recordings only).
    #[arg(long, value_name = "FILE", conflicts_with_all = ["selector", "to"])]
    pub qemu_log: Option<PathBuf>,
    /// Write the timeline, with its events and console lines, as a JSON trace for Perfetto's viewer.
    ///
    /// The file is in the Trace Event Format, and takes about 200 bytes for each event.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["selector", "to", "qemu_log"])]
    pub perfetto: Option<PathBuf>,
}

/// The arguments of `heddle import`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Import {
    /// Files written by `heddle export`, directories that contain such files, or directories of outboxes.
    ///
    /// If one of several files is bad, Heddle imports the others and then fails.
    #[arg(id = "file", value_name = "FILE", required_unless_present = "qemu_log")]
    pub files: Vec<PathBuf>,
    /// Allow the QEMU that a file contains to run on this machine, in a sandbox. It is a program from the file's sender.
    #[arg(long, conflicts_with = "qemu_log")]
    pub trust_emulator: bool,
    /// Import a log that QEMU recorded with `-icount rr=record,rrfile=FILE`.
    ///
    /// Give the original QEMU command line after `--`. The files that it names must not have changed since the log was
    /// recorded.
    #[arg(long, value_name = "FILE", requires = "command", conflicts_with = "file")]
    pub qemu_log: Option<PathBuf>,
    /// With --qemu-log, the name of the new recording.
    #[arg(long, requires = "qemu_log")]
    pub name: Option<String>,
    /// Set a label on the imported recording (repeatable).
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<String>,
    /// With --qemu-log, the QEMU program and the options that recorded the log.
    #[arg(last = true, value_name = "QEMU_COMMAND", requires = "qemu_log")]
    pub command: Vec<String>,
}
