//! Sizes, durations and shell words as text.
#![forbid(unsafe_code)]

pub mod units;

/// Returns `word` as one argument for a POSIX shell, in quotes only if it needs them.
pub fn shell_quote(word: &str) -> String {
    shlex::Quoter::new().allow_nul(true).quote(word).expect("only NUL can fail").into_owned()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_quoted_word_stays_one_argument() {
        for (word, quoted) in
            [("a/b", "a/b"), ("a=b/c", "'a=b/c'"), ("", "''"), ("$a b", "'$a b'"), ("it's", "\"it's\"")]
        {
            assert_eq!(super::shell_quote(word), quoted);
        }
    }
}
