//! Renders the help of every command as man pages.

use super::{Args, help};
use clap::{Command, CommandFactory};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use std::io;

/// The man page of one command.
pub struct ManPage {
    /// A name such as `heddle-archive-push.1`.
    pub file_name: String,
    /// The page's source, in roff.
    pub text: Vec<u8>,
}

/// Returns a page for `heddle`, and one for each command that `--help` lists.
pub fn man_pages() -> io::Result<Vec<ManPage>> {
    let mut root = Args::command().disable_help_subcommand(true);
    root.build();
    let mut pages = vec![];
    let mut pending = vec![&root];
    while let Some(command) = pending.pop() {
        pages.push(render(command)?);
        pending.extend(command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()));
    }
    Ok(pages)
}

/// Renders a page section by section, because [`Man::render`] would join the lines of the examples into a paragraph.
fn render(command: &Command) -> io::Result<ManPage> {
    // The default synopsis lists every option, but leaves out their values.
    let usage = command.clone().render_usage().to_string().replacen("Usage: ", "", 1);
    let man = Man::new(command.clone().override_usage(usage))
        .date(" ") // An empty date would be dropped, and the next field would take its place.
        .source(concat!("Heddle ", env!("CARGO_PKG_VERSION")));
    let mut text = vec![];
    man.render_title(&mut text)?;
    man.render_name_section(&mut text)?;
    man.render_synopsis_section(&mut text)?;
    man.render_description_section(&mut text)?;
    if command.has_subcommands() {
        man.render_subcommands_section(&mut text)?;
    }
    man.render_options_section(&mut text)?;

    let mut footer = Roff::new();
    let examples = help::examples(command.get_bin_name().unwrap_or("heddle")).unwrap_or_default();
    for (title, lines) in [("EXAMPLES", examples.as_str()), ("EXIT STATUS", help::EXIT_CODES)] {
        footer.control("SH", [title]).control("nf", []);
        for line in lines.lines() {
            footer.text([roman(line.strip_prefix("  ").unwrap_or(line))]);
        }
        footer.control("fi", []);
    }
    footer.to_writer(&mut text)?;
    Ok(ManPage { file_name: man.get_filename(), text })
}
