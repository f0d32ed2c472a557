//! `.dockerignore`, which excludes files from the build context. It follows Docker's rules, which differ from git's.

use crate::parse::MAX_TEXT_BYTES;
use crate::{Error, Pattern};

/// Each rule with a wildcard takes a few kilobytes of memory.
const MAX_WILDCARD_RULES: usize = 10_000;

/// A list of ignore rules. The last matching rule wins, and a rule for a directory also applies to its contents.
#[derive(Debug, Clone, Default)]
pub struct Ignore {
    rules: Vec<Rule>,
}

#[derive(Debug, Clone)]
struct Rule {
    /// Whether the rule starts with `!` and re-includes matching paths.
    is_exception: bool,
    pattern: Pattern,
}

impl Ignore {
    pub fn parse(text: &str) -> Result<Self, Error> {
        if text.len() > MAX_TEXT_BYTES {
            return Err(Error {
                line: 0,
                reason: format!(".dockerignore exceeds the limit of {MAX_TEXT_BYTES} bytes"),
            });
        }
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let lines = text.lines().zip(1..).filter(|(line, _)| !line.starts_with('#'));
        Self::from_lines(lines)
    }

    /// Parses the `--exclude` patterns of `COPY` and `ADD`, which are relative to a source.
    pub fn from_patterns(patterns: &[String]) -> Result<Self, Error> {
        Self::from_lines(patterns.iter().map(|pattern| (pattern.as_str(), 0)))
    }

    fn from_lines<'a>(lines: impl Iterator<Item = (&'a str, u32)>) -> Result<Self, Error> {
        let lines = lines.map(|(text, line)| (text.trim(), line)).filter(|(text, _)| !text.is_empty());
        // Patterns that point above the context directory can never match.
        let lines = lines.filter(|(text, _)| !text.trim_start_matches('!').trim_start().starts_with("../"));
        let mut wildcard_rules = 0;
        let rules = lines.map(|(text, line)| {
            let (is_exception, pattern) =
                text.strip_prefix('!').map_or((false, text), |pattern| (true, pattern.trim()));
            if pattern.is_empty() {
                let reason = "illegal exclusion pattern: \"!\" needs a path after it".to_owned();
                return Err(Error { line, reason });
            }
            let pattern = Pattern::new(pattern).map_err(|error| Error { line, ..error })?;
            wildcard_rules += usize::from(pattern.literal().is_none());
            if wildcard_rules > MAX_WILDCARD_RULES {
                return Err(Error {
                    line,
                    reason: format!("more than {MAX_WILDCARD_RULES} patterns have wildcards"),
                });
            }
            Ok(Rule { is_exception, pattern })
        });
        Ok(Self { rules: rules.collect::<Result<_, _>>()? })
    }

    /// Whether `path` is excluded. The path is relative to the context directory, without a leading slash.
    pub fn excludes(&self, path: &str) -> bool {
        self.rules.iter().fold(false, |excluded, rule| {
            // Evaluate only rules that would change the result.
            let flips = rule.is_exception == excluded && rule.pattern.matches_path_or_parent(path);
            if flips { !excluded } else { excluded }
        })
    }

    /// Whether a rule may re-include a path below an excluded directory, so the directory must still be read.
    pub fn may_include_below(&self, directory: &str) -> bool {
        self.rules.iter().any(|rule| rule.is_exception && rule.pattern.may_match_below(directory))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_match_wins_and_covers_what_is_below() {
        let ignore = Ignore::parse("# all\n*\n!/src/\n src/*.tmp \n!src/keep.tmp\n").unwrap();
        for (path, excluded) in [
            ("README", true),
            ("src", false),
            ("src/a/b", false),
            ("src/x.tmp", true),
            ("src/keep.tmp", false),
            ("lib/src", true),
        ] {
            assert_eq!(ignore.excludes(path), excluded, "{path}");
        }
    }

    #[test]
    fn rules_are_anchored_at_the_root() {
        let ignore = Ignore::parse("node_modules\n**/target").unwrap();
        assert!(ignore.excludes("node_modules/a") && !ignore.excludes("web/node_modules"));
        assert!(ignore.excludes("target") && ignore.excludes("a/b/target/debug"));
    }

    #[test]
    fn excluded_directories_are_read_only_if_a_rule_reincludes_files() {
        let ignore = Ignore::parse("a\nb\n!b/c/*.txt").unwrap();
        assert!(!ignore.may_include_below("a"));
        assert!(ignore.may_include_below("b") && ignore.may_include_below("b/c"));
        assert!(!ignore.may_include_below("b/d"));
    }

    #[test]
    fn an_error_names_its_line() {
        let error = Ignore::parse("a\n\n!\n").unwrap_err();
        assert_eq!((error.line, error.reason.contains("illegal exclusion pattern")), (3, true));
        assert_eq!(Ignore::parse("[\n").unwrap_err().line, 1);
        assert_eq!(Ignore::parse(&"a\n*\n".repeat(MAX_WILDCARD_RULES + 1)).unwrap_err().line, 20_002);
    }
}
