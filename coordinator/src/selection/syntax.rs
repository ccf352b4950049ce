//! Recognizes terms that parse, but were probably written with the syntax of another language.

use heddle_proto::selector::Term;

/// The characters that other languages put between terms.
fn is_separator(c: char) -> bool {
    c.is_whitespace() || ";&|".contains(c)
}

/// Returns whether `c` is a quotation mark.
pub fn is_quote(c: char) -> bool {
    "\"'`\u{2018}\u{2019}\u{201c}\u{201d}".contains(c)
}

/// Returns whether `text` starts or ends with a quotation mark.
pub fn is_quoted(text: &str) -> bool {
    text.starts_with(is_quote) || text.ends_with(is_quote)
}

/// Returns whether a label's value could be mistaken for several terms.
pub fn has_separator(value: &str) -> bool {
    value.contains(is_separator)
}

/// Returns a term as the user probably wrote it.
pub fn source(term: &Term) -> String {
    match term.values() {
        // Two lists without a comma, as in `a in (b) and c in (d)`, parse as a list with one value.
        [value] if value.find(')').zip(value.find('(')).is_some_and(|(close, open)| close < open) => {
            format!("{} {} ({value})", term.key(), if term.is_negative() { "notin" } else { "in" })
        }
        _ => term.to_string(),
    }
}

/// Several terms that were parsed as one.
pub struct Joined<'a> {
    /// The text of each term.
    pub terms: Vec<&'a str>,
    /// Whether the user wrote `or`, which selectors do not have.
    pub has_or: bool,
}

/// Splits `text` at each space, `and`, `or`, `&`, `|` or `;` that is followed by another term. Returns `None` if
/// there is no such place.
///
/// A term starts with a key for which `is_key` is true or, unless `needs_known_key`, with any key and an operator.
pub fn split<'a>(text: &'a str, is_key: impl Fn(&str) -> bool, needs_known_key: bool) -> Option<Joined<'a>> {
    let starts_term = |text: &str| {
        let (is_negated, text) = text.strip_prefix('!').map_or((false, text), |rest| (true, rest));
        let end = text.find(|c: char| is_separator(c) || "!=<>(),".contains(c)).unwrap_or(text.len());
        let key = &text[..end];
        let rest = text[end..].trim_start();
        let has_operator = ["=", "!=", "<", ">", "in (", "in(", "notin (", "notin("]
            .iter()
            .any(|operator| rest.starts_with(operator));
        !key.is_empty() && (is_key(key) || (!needs_known_key && (is_negated || has_operator)))
    };
    let mut joined = Joined { terms: vec![], has_or: false };
    let mut start = 0;
    for (at, _) in text.match_indices(is_separator) {
        let is_in_list = || text[start..at].contains("in (") && !text[start..at].contains(')');
        if at <= start || is_in_list() {
            continue;
        }
        let mut rest = text[at..].trim_start_matches(is_separator);
        if let Some((word, after)) = rest.split_once(char::is_whitespace)
            && ["and", "or"].iter().any(|connector| word.eq_ignore_ascii_case(connector))
        {
            rest = after.trim_start();
        }
        if starts_term(rest) {
            let next = text.len() - rest.len();
            joined.has_or |= text[at..next].contains(['|', 'o', 'O']);
            joined.terms.push(&text[start..at]);
            start = next;
        }
    }
    joined.terms.push(&text[start..]);
    (joined.terms.len() > 1).then_some(joined)
}

/// Splits a value such as `a|b` or `a or b` into its alternatives.
pub fn alternatives(value: &str) -> Vec<&str> {
    value.split(is_separator).filter(|word| !word.is_empty() && !word.eq_ignore_ascii_case("or")).collect()
}
