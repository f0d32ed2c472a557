//! Path patterns, as used in `.dockerignore`, `--exclude` and the sources of `COPY`.
//!
//! As in Docker, a pattern becomes a regular expression. `globset` reads `?`, `**` and character classes differently.

use std::iter::Peekable;
use std::str::Chars;

use regex_lite::Regex;

use crate::{Error, path};

/// The length limit of a pattern, which exceeds any path that Linux accepts.
const MAX_PATTERN_BYTES: usize = 4096;

/// A path pattern. `*`, `?` and `[a-z]` match within a name, and `**` matches any number of directories. Patterns are
/// anchored at the root: `a` does not match `b/a`.
#[derive(Debug, Clone)]
pub struct Pattern(Matcher);

#[derive(Debug, Clone)]
enum Matcher {
    Literal(String),
    Wildcards { whole: Regex, path_or_parent: Regex, start: Regex },
}

impl Pattern {
    /// Parses a pattern with `.dockerignore` syntax.
    pub fn new(pattern: &str) -> Result<Self, Error> {
        Self::parse(pattern, true)
    }

    /// Parses a source of `COPY` without `--parents`, in which `**` is the same as `*`.
    pub fn for_copy_source(pattern: &str) -> Result<Self, Error> {
        Self::parse(pattern, false)
    }

    fn parse(pattern: &str, directories: bool) -> Result<Self, Error> {
        let invalid =
            |reason: &str| Error { line: 0, reason: format!("invalid pattern {pattern:?}: {reason}") };
        if pattern.len() > MAX_PATTERN_BYTES {
            return Err(invalid("the pattern is too long"));
        }
        let (parts, literal) = translate(&path::relative(pattern), directories).map_err(invalid)?;
        // Escapes can produce the components "", "." and "..". No file has such a name, and ".." would open the parent.
        let is_name = |name: &str| !matches!(name, "" | "." | "..");
        if let Some(path) = literal.filter(|path| path.is_empty() || path.split('/').all(is_name)) {
            return Ok(Self(Matcher::Literal(path)));
        }
        let compile =
            |body: String| Regex::new(&format!("(?s)^{body}")).map_err(|it| invalid(&it.to_string()));
        Ok(Self(Matcher::Wildcards {
            whole: compile(parts.concat() + "$")?,
            path_or_parent: compile(parts.concat() + "(?:/|$)")?,
            start: compile(parts.iter().map(|part| format!("(?:{part}|$)")).collect::<String>() + "$")?,
        }))
    }

    /// Returns the only matching path, if the pattern has no wildcards.
    pub fn literal(&self) -> Option<&str> {
        if let Matcher::Literal(path) = &self.0 { Some(path) } else { None }
    }

    pub fn matches(&self, path: &str) -> bool {
        match &self.0 {
            Matcher::Literal(literal) => literal == path.trim_matches('/'),
            Matcher::Wildcards { whole, .. } => whole.is_match(path.trim_matches('/')),
        }
    }

    pub(crate) fn matches_path_or_parent(&self, path: &str) -> bool {
        let path = path.trim_matches('/');
        match &self.0 {
            Matcher::Literal(literal) => path == literal || is_below(path, literal),
            Matcher::Wildcards { path_or_parent, .. } => path_or_parent.is_match(path),
        }
    }

    pub(crate) fn may_match_below(&self, directory: &str) -> bool {
        let directory = directory.trim_matches('/');
        match &self.0 {
            Matcher::Literal(literal) => is_below(literal, directory),
            Matcher::Wildcards { start, .. } => start.is_match(&format!("{directory}/")),
        }
    }
}

fn is_below(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| rest.starts_with('/'))
}

/// Returns a regular expression for each element of the pattern, and the pattern's text if it has no wildcards.
fn translate(pattern: &str, directories: bool) -> Result<(Vec<String>, Option<String>), &'static str> {
    let (mut parts, mut literal) = (Vec::new(), Some(String::new()));
    let mut rest = pattern.chars().peekable();
    while let Some(c) = rest.next() {
        literal = literal.filter(|_| !"*?[".contains(c));
        parts.push(match c {
            '*' if rest.next_if_eq(&'*').is_none() || !directories => "[^/]*".to_owned(),
            '*' => {
                let slash = rest.next_if_eq(&'/').is_some();
                // In Docker, `**file` also matches the end of a longer name, but only if there are no other wildcards.
                let suffix = parts.is_empty() && !slash && !rest.clone().any(|c| "*?[\\".contains(c));
                if rest.peek().is_none() || suffix { ".*" } else { "(?:.*/)?" }.to_owned()
            }
            '?' => "[^/]".to_owned(),
            '[' => parse_class(&mut rest)?,
            _ => {
                let c =
                    if c == '\\' { rest.next().ok_or("the pattern ends with an unescaped \\")? } else { c };
                literal.iter_mut().for_each(|text| text.push(c));
                escape(c)
            }
        });
    }
    Ok((parts, literal))
}

/// Returns the regular expression for a character, which is also valid in a class.
pub(crate) fn escape(c: char) -> String {
    format!(r"\x{{{:x}}}", u32::from(c))
}

/// Parses the character class that follows a `[`.
fn parse_class(rest: &mut Peekable<Chars>) -> Result<String, &'static str> {
    const INVALID_CLASS: &str = "unclosed or empty character class; use \\[ for a literal [";
    let character = |rest: &mut Peekable<Chars>| match rest.next() {
        Some('\\') => rest.next().ok_or(INVALID_CLASS),
        Some(c) if c != '-' && c != ']' => Ok(c),
        _ => Err(INVALID_CLASS),
    };
    let negation = rest.next_if_eq(&'^').map_or("", |_| "^");
    let mut ranges = String::new();
    while ranges.is_empty() || rest.next_if_eq(&']').is_none() {
        let low = character(rest)?;
        let high = if rest.next_if_eq(&'-').is_some() { character(rest)? } else { low };
        ranges += &format!("{}-{}", escape(low), escape(high));
    }
    Ok(format!("[{negation}{ranges}]"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(pattern: &str, matching: &[&str], others: &[&str]) {
        let pattern = Pattern::new(pattern).unwrap();
        for path in matching {
            assert!(pattern.matches(path), "{pattern:?} {path}");
        }
        for path in others {
            assert!(!pattern.matches(path), "{pattern:?} {path}");
        }
    }

    #[test]
    fn wildcards_stay_within_a_name_unless_doubled() {
        check("*.md", &["a.md", ".md"], &["b/a.md", "a.mdx"]);
        check("src/**/test?", &["src/test1", "src/a/b/tests"], &["test1", "src/test", "src/test12"]);
        check("/a//b/./c/../", &["a/b"], &["a/b/c"]);
        check("[a-c^]x[^0-9]", &["bxy", "^x-"], &["dxy", "ax1"]);
        check(r"\*\[", &["*["], &["a["]);
        check("**", &["a", "a/b"], &[]);
    }

    #[test]
    fn a_double_star_in_a_copy_source_acts_as_a_single_star() {
        let source = Pattern::for_copy_source("**/*.csproj").unwrap();
        assert!(source.matches("web/web.csproj"));
        assert!(!source.matches("web.csproj") && !source.matches("a/b/c.csproj"));
        assert_eq!(Pattern::for_copy_source("/a/./b").unwrap().literal(), Some("a/b"));
    }

    #[test]
    fn an_escaped_dot_dot_does_not_select_the_parent() {
        let source = Pattern::for_copy_source("a/\\.\\./b").unwrap();
        assert_eq!((source.literal(), source.matches("b")), (None, false));
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        for pattern in ["[", "[]", "[a", "[a-", "a\\", "[-a]"] {
            assert!(Pattern::new(pattern).is_err(), "{pattern}");
        }
    }

    #[test]
    fn many_stars_do_not_cause_exponential_backtracking() {
        let pattern = Pattern::new(&"*a".repeat(2000)).unwrap();
        assert!(!pattern.matches(&"a".repeat(1999)));
    }

    #[test]
    fn only_the_wildcards_of_docker_are_special() {
        check("caf?", &["café", "caf\n"], &["caf", "caf/"]);
        check("{a,b}*", &["{a,b}c"], &["ac"]);
        check("(a|b)+.$*", &["(a|b)+.$"], &["a", "(a|b)+x$"]);
        check("[!a]", &["!", "a"], &["b"]);
        check(r"[\]ä-ö&&]", &["]", "é", "&"], &["a"]);
        check("**.log", &["a.log", "a/b.log"], &["a.logs"]);
        check("a**b", &["ab", "ax/b"], &["axb"]);
    }

    #[test]
    fn a_directory_is_searched_only_if_it_can_hold_a_match() {
        for (pattern, directory, expected) in [
            ("a/b", "a", true),
            ("ab/c", "a", false),
            ("a/b", "a/b", false),
            ("*/b/*.txt", "a/b", true),
            ("*/b/*.txt", "a/bb", false),
            ("*/b/*.txt", "a/b/c", false),
            ("a/**/z", "a/b/c", true),
            ("a/**/z", "b", false),
        ] {
            assert_eq!(
                Pattern::new(pattern).unwrap().may_match_below(directory),
                expected,
                "{pattern} {directory}"
            );
        }
    }
}
