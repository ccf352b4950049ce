//! Finds the existing word that a user probably meant.

/// The minimum length of a word in which one wrong character counts as a typo. Shorter words, such as `net` and
/// `set`, often differ that little.
const TYPO_CHARS_MIN: usize = 4;
/// The minimum Jaro-Winkler similarity of a suggestion.
const SIMILARITY_MIN: f64 = 0.85;
/// The similarity of a typo, which exceeds every Jaro-Winkler similarity.
pub const CERTAIN: f64 = 2.0;

/// Returns the candidate that is most similar to `word`, if any is similar enough to suggest.
pub fn nearest<'a>(word: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let scored = candidates.map(|candidate| (similarity(word, candidate), candidate));
    let similar = scored.filter(|(score, candidate)| *score >= SIMILARITY_MIN && *candidate != word);
    similar.max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, candidate)| candidate)
}

/// Returns how likely it is that `word` stands for `intended`, from 0 to [`CERTAIN`].
pub fn similarity(word: &str, intended: &str) -> f64 {
    match is_typo(word, intended) {
        true => CERTAIN,
        false => strsim::jaro_winkler(&word.to_lowercase(), &intended.to_lowercase()),
    }
}

/// Returns whether `word` is almost certainly a misspelling of `intended`: it differs in case, or by one edit.
///
/// Members of a series, such as `boot-7` and `boot-8` or `rev-a` and `rev-b`, are not misspellings of each other.
pub fn is_typo(word: &str, intended: &str) -> bool {
    let [word, intended] = [word, intended].map(|text| text.to_lowercase().replace('_', "-"));
    let stem = |text: &str| -> String {
        text.split(|c: char| !c.is_alphabetic()).filter(|letters| letters.len() > 2).collect()
    };
    word == intended
        || (word.len().max(intended.len()) >= TYPO_CHARS_MIN
            && stem(&word) != stem(&intended)
            && strsim::osa_distance(&word, &intended) == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_of_a_series_are_not_typos() {
        for (word, other) in
            [("boot-7", "boot-8"), ("rev-a", "rev-b"), ("net", "set"), ("unstable", "stable")]
        {
            assert!(!is_typo(word, other), "{word}");
        }
    }
}
