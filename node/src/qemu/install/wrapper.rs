//! Stores the options that a wrapper script adds to QEMU's command line, which are not part of a build's name.
//!
//! Releases before 0.8.0 did not store them. A mark therefore tells a recording without such options from one whose options are
//! unknown. The mark is a redundant `-icount` option, for the reasons given in [`crate::qemu::process::heap`].

use crate::qemu::install::builds::QemuBuild;
use heddle_proto::Manifest;
use heddle_qemu::allowlist;

const OPTION: &str = ",sleep=on";
/// The number of times that [`OPTION`] ends a marked `-icount`. Earlier releases wrote it up to three times.
const REPEATS: usize = 4;

/// Returns the `-icount` options for a new recording, which stores the options of its wrapper.
pub(crate) fn with_wrapper_mark(mut icount: String) -> String {
    while !is_marked(&icount) {
        icount.push_str(OPTION);
    }
    icount
}

/// Returns the options that a wrapper added for `recording`, or `None` if they are unknown.
pub(crate) fn recorded_options(recording: &Manifest) -> Option<Vec<String>> {
    let spec = recording.qemu()?;
    let options = Vec::from_iter(spec.program.split('\n').skip(1).map(String::from));
    (is_marked(&spec.icount) || !options.is_empty()).then_some(options)
}

fn is_marked(icount: &str) -> bool {
    icount.ends_with(&OPTION.repeat(REPEATS))
}

impl QemuBuild {
    /// Returns the value of [`QemuSpec::program`](heddle_proto::qemu::QemuSpec::program) for a new recording.
    pub(crate) fn recorded_program(&self) -> String {
        [std::slice::from_ref(&self.binary_name), &self.wrapper_options].concat().join("\n")
    }

    /// Returns the command line with which this program replays `recording` in the place of its wrapper. Returns `None` if
    /// there is nothing to add, or if the wrapper's options are not safe to take from a recording.
    pub(crate) fn arguments_with_options(&self, recording: &Manifest) -> Option<Vec<String>> {
        let options = recorded_options(recording)
            .filter(|options| !options.is_empty() && self.wrapper_options.is_empty())?;
        // The recorded arguments come last and win, because a wrapper may add an option only if they lack it.
        let arguments = [options, recording.qemu()?.arguments.clone()].concat();
        allowlist::check(&arguments).is_ok().then_some(arguments)
    }

    /// Returns the note for a guest that this program has run although it [has other options](QemuBuild::has_other_options).
    pub(crate) fn other_options_remark(&self) -> String {
        let program = self.recorded_program().replace('\n', " ");
        format!("the guest ran with `{program}`, which has other options than the recorded program")
    }

    /// Returns whether this program is known to add other options than the one that made `recording`.
    pub fn has_other_options(&self, recording: &Manifest) -> bool {
        recorded_options(recording).is_some_and(|options| options != self.wrapper_options)
    }
}
