//! Sizes, durations and shell words as text.
#![forbid(unsafe_code)]

pub mod units;

/// Returns `word` as one argument for a POSIX shell, in quotes only if it needs them.
pub fn shell_quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) { word.to_owned() } else { single_quote(word) }
}

/// Like [`shell_quote`], but always adds the quotes.
pub fn single_quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_quoted_word_stays_one_argument() {
        assert_eq!(
            ["a=b/c", "", "$a b", "it's"].map(super::shell_quote),
            ["a=b/c", "''", "'$a b'", r"'it'\''s'"]
        );
    }
}
