//! Extracts the anchors of a Markdown page, and the code that may contain shell commands.

/// The languages of the code blocks that are searched. Mark a block as `text` to exclude it.
const LANGUAGES: [&str; 7] = ["", "sh", "bash", "shell", "console", "yaml", "yml"];

/// An inline code span, or a line of a code block together with its continuation lines.
#[derive(Debug)]
pub struct Snippet {
    /// The number of the line on which the snippet ends.
    pub line: usize,
    pub text: String,
    pub is_inline: bool,
}

/// Returns the snippets of a page. In a `console` block, only the lines that start with `$ ` are commands.
pub fn snippets(page: &str) -> Vec<Snippet> {
    let mut snippets = vec![];
    let mut language = None;
    // The start of a code span or command that continues on the next line.
    let mut pending: Option<String> = None;
    for (text, line) in page.lines().map(str::trim).zip(1..) {
        if let Some(info) = text.strip_prefix("```") {
            language = if language.is_none() { Some(info.trim()) } else { None };
            pending = None;
            continue;
        }
        match language {
            None if text.is_empty() => pending = None,
            None => {
                for character in text.replace("\\|", "|").chars().chain([' ']) {
                    match (character, &mut pending) {
                        ('`', None) => pending = Some(String::new()),
                        ('`', span) => {
                            snippets.extend(span.take().map(|text| Snippet { line, text, is_inline: true }))
                        }
                        (_, Some(span)) => span.push(character),
                        (_, None) => {}
                    }
                }
            }
            Some("console") if pending.is_none() && !text.starts_with("$ ") => {}
            Some(language) if LANGUAGES.contains(&language) => {
                let text = pending.take().unwrap_or_default() + text;
                match text.strip_suffix('\\') {
                    Some(start) => pending = Some(start.into()),
                    None => snippets.push(Snippet { line, text, is_inline: false }),
                }
            }
            Some(_) => {}
        }
    }
    snippets
}

/// Returns the anchor that GitHub gives each heading of a page.
pub fn anchors(page: &str) -> Vec<String> {
    let outside_code = page.split("```").step_by(2).flat_map(str::lines);
    let headings =
        outside_code.filter_map(|line| line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' '));
    let is_dropped = |c: char| !c.is_alphanumeric() && !" -_".contains(c);
    headings.map(|heading| heading.to_lowercase().replace(is_dropped, "").replace(' ', "-")).collect()
}

#[test]
fn finds_anchors_outside_code() {
    let page = "# A title\n```sh\n# a comment\n```\n### Late timers with `shift=auto`\n#7\n";
    assert_eq!(anchors(page), ["a-title", "late-timers-with-shiftauto"]);
}

#[test]
fn finds_spans_and_joins_continuation_lines() {
    let page = "Run `a\nb` or `c \\| d`.\n```sh\ne \\\n  f\n```\n```text\ng\n```\n```console\n$ h\ni\n```\n";
    let found: Vec<_> =
        snippets(page).into_iter().map(|found| (found.line, found.text, found.is_inline)).collect();
    let expected = [(2, "a b", true), (2, "c | d", true), (5, "e f", false), (11, "$ h", false)];
    assert_eq!(found, expected.map(|(line, text, is_inline)| (line, text.to_string(), is_inline)));
}
