//! Suggests corrections for mistyped words.

/// Returns ` (did you mean NAME?)`, or an empty string if no known name is similar.
pub(crate) fn did_you_mean<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    let lower = word.to_lowercase();
    let near = known.into_iter().filter(|known| known.len().abs_diff(word.len()) < 3 && known.len() < 100);
    let near = near.map(|known| (strsim::levenshtein(&lower, &known.to_lowercase()), known)).min();
    match near {
        Some((1 | 2, known)) => format!(" (did you mean {known}?)"),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_similar_names_are_suggested() {
        assert_eq!(did_you_mean("bulid", ["base", "build"]), " (did you mean build?)");
        assert_eq!(did_you_mean("FNTRYPOINT", ["ENV", "ENTRYPOINT"]), " (did you mean ENTRYPOINT?)");
        assert_eq!(did_you_mean("build", ["release"]), "");
    }
}
