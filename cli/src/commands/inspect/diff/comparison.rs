//! The result of `heddle diff batch`, for batches of either kind.

use crate::args::Format;
use crate::output;
use anyhow::Result;
use serde::Serialize;

/// The differences between the findings, or the problems, of two batches.
#[derive(Serialize)]
pub struct Comparison<T> {
    /// The items that only the second batch has.
    pub new: Vec<T>,
    /// The items that only the first batch has.
    pub gone: Vec<T>,
    /// The number of items that both batches have.
    pub same: usize,
}

impl<T: Serialize> Comparison<T> {
    /// Prints the comparison. `text` formats an item, starting with the space that follows its heading.
    pub fn print(&self, format: Format, text: impl Fn(&T) -> String) -> Result<()> {
        if output::is_machine_readable(format) {
            return output::value(format, self);
        }
        let Comparison { new, gone, same } = self;
        for (heading, list) in [("new", new), ("gone", gone)] {
            for item in list {
                output::line(format!("{heading}:{}", text(item)))?;
            }
        }
        output::line(format!("{} new, {} gone, {same} in both", new.len(), gone.len()))
    }
}
