//! Expands `$NAME` and `${NAME:-default}` in strings.

use std::collections::BTreeMap;

use crate::budget::ParseBudget;
use crate::error::Error;

pub type Variables = BTreeMap<String, String>;

const MAX_VARIABLE_DEPTH: usize = 50;

/// `lookup` returns a variable's value, and `on_unset` is called for each unset variable without a default.
pub struct Interpolator<'a> {
    pub lookup: &'a dyn Fn(&str) -> Option<String>,
    pub on_unset: &'a dyn Fn(&str),
    pub budget: &'a ParseBudget,
}

impl Interpolator<'_> {
    pub fn expand(&self, text: &str) -> Result<String, Error> {
        self.expand_nested(text, 0)
    }

    fn expand_nested(&self, text: &str, depth: usize) -> Result<String, Error> {
        if depth > MAX_VARIABLE_DEPTH {
            return Err(Error::new(format!(
                "has variables nested more than {MAX_VARIABLE_DEPTH} levels deep"
            )));
        }
        let (mut expanded, mut rest) = (String::with_capacity(text.len()), text);
        while let Some(at) = rest.find('$') {
            expanded.push_str(&rest[..at]);
            let after = &rest[at + 1..];
            let name = leading_name(after);
            rest = if let Some(after) = after.strip_prefix('$') {
                expanded.push('$');
                after
            } else if let Some(braced) = after.strip_prefix('{') {
                let (value, after) = self.expand_braced(braced, depth)?;
                self.budget.charge_text(value.len())?;
                expanded.push_str(&value);
                after
            } else if name.is_empty() {
                expanded.push('$');
                after
            } else {
                let value = self.value_or_empty(name);
                self.budget.charge_text(value.len())?;
                expanded.push_str(&value);
                &after[name.len()..]
            };
        }
        expanded.push_str(rest);
        Ok(expanded)
    }

    fn value_or_empty(&self, name: &str) -> String {
        (self.lookup)(name).unwrap_or_else(|| {
            (self.on_unset)(name);
            String::new()
        })
    }

    /// Parses the text after `${`. Returns the expanded value and the text after the closing brace.
    fn expand_braced<'t>(&self, text: &'t str, depth: usize) -> Result<(String, &'t str), Error> {
        let name = leading_name(text);
        let after = &text[name.len()..];
        if !name.is_empty()
            && let Some(after) = after.strip_prefix('}')
        {
            return Ok((self.value_or_empty(name), after));
        }
        let (colon, after) = after.strip_prefix(':').map_or((false, after), |after| (true, after));
        let operator = after.chars().next().filter(|operator| "-+?".contains(*operator));
        let word = operator.filter(|_| !name.is_empty()).and_then(|_| split_operand(&after[1..]));
        let (Some(operator), Some((word, rest))) = (operator, word) else {
            let shown: String = text.chars().take(40).collect();
            let error = Error::new(format!("has the invalid variable reference \"${{{shown}\""));
            return Err(error.advice("use ${NAME}, or $$ for a literal dollar sign"));
        };
        let word = self.expand_nested(word, depth + 1)?;
        let value = (self.lookup)(name);
        let is_set = value.as_ref().is_some_and(|value| !(colon && value.is_empty()));
        let value = match operator {
            '+' if is_set => word,
            '-' if !is_set => word,
            '?' if !is_set => {
                let message = if word.is_empty() { String::new() } else { format!(": {word}") };
                let error = Error::new(format!("requires a value for the variable {name}{message}"));
                return Err(error.advice(format!("set {name} in .env or in the environment")));
            }
            _ => value.unwrap_or_default(),
        };
        Ok((value, rest))
    }
}

/// How the Compose files refer to a variable.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VariableUse {
    /// Whether a reference has the form `${NAME:?MESSAGE}`.
    pub is_required: bool,
    /// The operand of `${NAME:-DEFAULT}`.
    pub default: String,
    /// The operand of `${NAME:+ALTERNATE}`.
    pub alternate: String,
}

/// Adds the references in `text` to `uses`, including those in operands. Invalid references are skipped.
pub fn find_uses(text: &str, uses: &mut BTreeMap<String, VariableUse>) {
    let mut rest = text;
    while let Some((_, after)) = rest.split_once('$') {
        rest = after.strip_prefix('$').unwrap_or(after);
        let braced = after.strip_prefix('{');
        let name = leading_name(braced.unwrap_or(after));
        if name.is_empty() {
            continue;
        }
        let usage = uses.entry(name.to_owned()).or_default();
        let mut tail = braced.map_or("", |braced| braced[name.len()..].trim_start_matches(':')).chars();
        let operator = tail.next().filter(|operator| "-+?".contains(*operator));
        match operator.and_then(|operator| Some((operator, split_operand(tail.as_str())?.0))) {
            Some(('-', word)) => word.clone_into(&mut usage.default),
            Some(('+', word)) => word.clone_into(&mut usage.alternate),
            Some(_) => usage.is_required = true,
            None => {}
        }
    }
}

fn leading_name(text: &str) -> &str {
    let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let length = text.bytes().take_while(|byte| is_part(byte)).count();
    if text.starts_with(|first: char| first.is_ascii_digit()) { "" } else { &text[..length] }
}

/// Splits the text after an operator such as `:-` into the operand and the text after the closing brace.
///
/// As in Compose, the operand cannot span lines, the character after a `{` is never counted as a brace, and the line's
/// last `}` closes the operand if the braces are unbalanced.
fn split_operand(text: &str) -> Option<(&str, &str)> {
    let (mut open, mut last, mut skip) = (1_usize, None, false);
    for (at, byte) in text.bytes().enumerate().take_while(|(_, byte)| *byte != b'\n') {
        if byte == b'}' {
            last = Some(at);
        }
        match byte {
            _ if skip => skip = false,
            b'}' if open == 1 => return Some((&text[..at], &text[at + 1..])),
            b'}' => open -= 1,
            b'{' => (open, skip) = (open + 1, true),
            _ => {}
        }
    }
    last.map(|at| (&text[..at], &text[at + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, expected: &str) {
        let lookup = |name: &str| match name {
            "SET" => Some("set".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        let interpolator =
            Interpolator { lookup: &lookup, on_unset: &|_| {}, budget: &ParseBudget::default() };
        let found = interpolator.expand(text).unwrap_or_else(|reason| format!("error: {reason}"));
        assert_eq!(found, expected, "{text}");
    }

    #[test]
    fn variables_are_expanded() {
        check("a $SET ${SET}b $NONE.", "a set setb .");
        check("$$SET $1 $ $(x) 5$", "$SET $1 $ $(x) 5$");
        check("${SET:-a}${EMPTY:-b}${EMPTY-c}${NONE-d}", "setbd");
        check("${SET:+a}${EMPTY:+b}${EMPTY+c}${NONE+d}", "ac");
        check("${NONE:-${SET}-{x}} ${NONE:-a:b-c?d}", "set-{x} a:b-c?d");
        check("${NONE:-{}}", "{}");
        check("${NONE:-{}} ${SET}", "error: has the invalid variable reference \"${SET\"");
    }

    #[test]
    fn missing_variables_and_invalid_references_are_errors() {
        check("${NONE:?say it}", "error: requires a value for the variable NONE: say it");
        check("${EMPTY?}${EMPTY:?}", "error: requires a value for the variable EMPTY");
        check("${SET", "error: has the invalid variable reference \"${SET\"");
        check("${a.b}", "error: has the invalid variable reference \"${a.b}\"");
        check("${SET:-a\nb}", "error: has the invalid variable reference \"${SET:-a\nb}\"");
        let deep = "${N:-".repeat(100) + &"}".repeat(100);
        check(&deep, "error: has variables nested more than 50 levels deep");
    }
}
