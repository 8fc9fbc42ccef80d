//! "Did you mean" suggestions for misspelled keys and variables.

/// Returns the candidate with the smallest edit distance from `word`, provided that at most about a
/// third of its letters differ. Swapping two adjacent letters counts as one edit.
pub(crate) fn nearest<'c>(
    word: &str,
    candidates: impl IntoIterator<Item = &'c str>,
) -> Option<&'c str> {
    let is_near = |differences: usize, letters: usize| {
        differences < letters && differences <= (letters / 3).max(1)
    };
    candidates
        .into_iter()
        .map(|candidate| (strsim::osa_distance(word, candidate), candidate))
        .filter(|(differences, candidate)| is_near(*differences, candidate.chars().count()))
        .min_by_key(|(differences, _)| *differences)
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_near_words_are_suggested() {
        let keys = ["k", "n", "name", "replicas"];
        assert_eq!(nearest("replica", keys), Some("replicas"));
        assert_eq!(nearest("nmae", keys), Some("name"));
        assert_eq!(nearest("password", keys), None);
        assert_eq!(nearest("q", keys), None);
    }
}
