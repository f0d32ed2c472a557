//! Implements `${NAME#PATTERN}`, `${NAME%PATTERN}` and `${NAME/PATTERN/TEXT}`, with regular expressions as BuildKit does.

use regex_lite::Regex;

use crate::budget::ExpansionBudget;
use crate::path_pattern::escape;

pub(crate) fn remove_prefix(value: &str, pattern: &str, longest: bool) -> Result<String, String> {
    Ok(compile(if longest { "^" } else { "(?U)^" }, pattern, "")?.replace(value, "").into_owned())
}

pub(crate) fn remove_suffix(value: &str, pattern: &str, longest: bool) -> Result<String, String> {
    Ok(compile(if longest { "^(.*?)" } else { "^(.*)" }, pattern, "$")?.replace(value, "$1").into_owned())
}

/// Replaces the first match or all matches. Each match is as long as possible.
pub(crate) fn replace(
    value: &str,
    pattern: &str,
    replacement: &str,
    all: bool,
    budget: &ExpansionBudget,
) -> Result<String, String> {
    let (mut replaced, mut end) = (String::new(), 0);
    budget.charge_search(value.len(), pattern.len())?;
    for found in compile("", pattern, "")?.find_iter(value).take(if all { usize::MAX } else { 1 }) {
        budget.charge(replacement.len())?;
        budget.charge_search(value.len() - found.end(), pattern.len())?;
        replaced.extend([&value[end..found.start()], replacement]);
        end = found.end();
    }
    Ok(replaced + &value[end..])
}

/// Compiles a shell pattern between two regular expressions.
fn compile(before: &str, pattern: &str, after: &str) -> Result<Regex, String> {
    let (mut body, mut rest) = (String::new(), pattern.chars());
    while let Some(c) = rest.next() {
        body += &match c {
            '*' => ".*".to_owned(),
            '?' => ".".to_owned(),
            '\\' => escape(rest.next().unwrap_or(c)),
            _ => escape(c),
        };
    }
    Regex::new(&format!("(?s){before}{body}{after}")).map_err(|error| format!("invalid pattern: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortest_or_longest_match_is_removed() {
        for (value, pattern, expected) in [
            ("a.b.c", "*.", ["b.c", "c", "a.b.c", "a.b.c"]),
            ("a.b.c", ".*", ["a.b.c", "a.b.c", "a.b", "a"]),
            ("é\nü", "?", ["\nü", "\nü", "é\n", "é\n"]),
            ("*a*", r"\*", ["a*", "a*", "*a", "*a"]),
            ("ab", "*", ["ab", "", "ab", ""]),
            ("[a]", "[a]", ["", "", "", ""]),
        ] {
            let cut = [remove_prefix, remove_suffix]
                .map(|cut| [false, true].map(|it| cut(value, pattern, it).unwrap()));
            assert_eq!(cut.concat(), expected, "{value} {pattern}");
        }
    }

    #[test]
    fn the_replacement_is_literal_text() {
        for (pattern, all, expected) in
            [("b", false, "a$1ab"), ("b", true, "a$1a$1"), ("b*", true, "a$1"), ("*", true, "$1")]
        {
            assert_eq!(replace("abab", pattern, "$1", all, &ExpansionBudget::default()).unwrap(), expected);
        }
    }
}
