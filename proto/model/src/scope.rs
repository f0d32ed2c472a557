//! The limits of a scoped operator: patterns for the stacks, route hosts and images that they may use.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{SpecError, Stack, SystemFields};

/// Name patterns, in which `*` matches any run of characters. An empty list allows nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    pub stacks: Vec<String>,
    /// The hosts of routes, in lower case.
    pub hosts: Vec<String>,
    /// Image repositories beyond those that belong to the stacks, e.g. `ghcr.io/acme/shop*`.
    pub images: Vec<String>,
}

impl Scope {
    const MAX_PATTERNS: usize = 32;
    const MAX_PATTERN_BYTES: usize = 255;

    pub fn validate(&self) -> Result<(), SpecError> {
        if self.stacks.is_empty() {
            return Err(SpecError::Missing { field: "stack pattern" });
        }
        check_patterns("stack pattern", &self.stacks, "-_.", u8::is_ascii_alphanumeric)?;
        let is_lower_case = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        check_patterns("route host pattern", &self.hosts, "-_.", is_lower_case)?;
        check_patterns("image pattern", &self.images, "-_./:", is_lower_case)
    }

    /// The copy that verifies a stack's backups has that stack's data, so it is in exactly the same scopes.
    pub fn allows_stack(&self, name: &str) -> bool {
        let name = crate::Verification::source_of(name).unwrap_or(name);
        !name.is_empty() && matches_any(&self.stacks, name)
    }

    /// A wildcard host is allowed only by a pattern that covers all of its names.
    pub fn allows_host(&self, host: &str) -> bool {
        matches_any(&self.hosts, host)
    }

    pub fn allows_image(&self, repository: &str) -> bool {
        matches_any(&self.images, repository)
    }

    /// Whether an object with these labels belongs to an allowed stack. An object of no stack is foreign.
    pub fn owns(&self, labels: &BTreeMap<String, String>) -> bool {
        Self::owner(labels).is_some_and(|stack| self.allows_stack(stack))
    }

    /// Returns the stack that decides which scopes include an object with these labels.
    pub fn owner(labels: &BTreeMap<String, String>) -> Option<&str> {
        labels.get(Stack::LABEL).or_else(|| labels.scope_owner()).map(String::as_str)
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "stacks {}", self.stacks.join(", "))?;
        let optional = [("route hosts", &self.hosts), ("images", &self.images)];
        let mut lists = optional.into_iter().filter(|(_, patterns)| !patterns.is_empty());
        lists.try_for_each(|(name, patterns)| write!(f, "; {name} {}", patterns.join(", ")))
    }
}

fn check_patterns(
    field: &'static str,
    patterns: &[String],
    punctuation: &str,
    is_allowed: fn(&u8) -> bool,
) -> Result<(), SpecError> {
    let invalid = |reason| Err(SpecError::Invalid { field, reason });
    if patterns.len() > Scope::MAX_PATTERNS {
        return invalid(format!("at most {} are allowed", Scope::MAX_PATTERNS));
    }
    for pattern in patterns {
        if pattern.is_empty() || pattern.len() > Scope::MAX_PATTERN_BYTES {
            return invalid(format!("must have 1 to {} characters", Scope::MAX_PATTERN_BYTES));
        }
        let is_valid = |byte: u8| is_allowed(&byte) || byte == b'*' || punctuation.as_bytes().contains(&byte);
        if let Some(found) = pattern.chars().find(|it| !u8::try_from(*it).is_ok_and(is_valid)) {
            return invalid(format!("{pattern:?} must not contain {found:?}; the only wildcard is '*'"));
        }
    }
    Ok(())
}

fn matches_any(patterns: &[String], text: &str) -> bool {
    patterns.iter().any(|pattern| matches_pattern(pattern, text))
}

/// Whether the whole text matches the pattern, in which `*` matches any run of characters.
pub fn matches_pattern(pattern: &str, text: &str) -> bool {
    // The second parameter would be `?`, which is no wildcard here. No name contains NUL.
    wildmatch::WildMatchPattern::<'*', '\0'>::new(pattern).matches(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_the_whole_name() {
        for (pattern, text, expected) in [
            ("shop", "shop", true),
            ("shop", "shop-pr-1", false),
            ("shop", "my-shop", false),
            ("shop-pr-*", "shop-pr-42", true),
            ("shop-pr-*", "shop", false),
            ("*", "anything", true),
            ("a*a", "a", false),
            ("a?", "ab", false),
            ("*[bot]", "ci[bot]", true),
            ("*[bot]", "cib", false),
            ("a/*", "a/b/c", true),
            ("*", "", true),
            ("", "a", false),
            ("a*b*c", "a-c-b-c", true),
            ("a*b*c", "a-c", false),
            ("*.shop.test", "a.b.shop.test", true),
            ("*.shop.test", "shop.test", false),
            ("*.shop.test", "evilshop.test", false),
            ("*.shop.test", "*.shop.test", true),
            ("pr-*.shop.test", "*.shop.test", false),
            ("a.shop.test", "*.shop.test", false),
        ] {
            assert_eq!(matches_pattern(pattern, text), expected, "{pattern} {text}");
        }
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        let scope = |stack: &str, host: &str| Scope {
            stacks: vec![stack.to_owned()],
            hosts: vec![host.to_owned()],
            images: Vec::new(),
        };
        assert_eq!(scope("Shop-*", "*.shop.test").validate(), Ok(()));
        assert!(Scope::default().validate().is_err());
        let long = "a".repeat(256);
        for (stack, host) in [("", "a"), ("a,b", "a"), ("a?", "a"), (&long, "a"), ("a", "A"), ("a", "a/b")] {
            assert!(scope(stack, host).validate().is_err(), "{stack} {host}");
        }
    }
}
