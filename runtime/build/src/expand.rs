//! Expands variables and quotes in an instruction's arguments like a shell, without running one.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;

use crate::budget::ExpansionBudget;
use crate::substitute::{remove_prefix, remove_suffix, replace};

pub(crate) type Variables = BTreeMap<String, String>;

/// The maximum nesting depth of expansions such as `${A:-${B:-…}}`.
const MAX_NESTING_DEPTH: usize = 32;

#[derive(Clone, Copy)]
pub(crate) struct Expander<'a> {
    pub variables: &'a Variables,
    pub escape_char: char,
    /// Whether quotes are interpreted. In heredocs they are ordinary characters.
    pub interprets_quotes: bool,
    pub budget: &'a ExpansionBudget,
}

impl Expander<'_> {
    pub fn expand(&self, text: &str) -> Result<String, String> {
        Ok(self.scan(text)?.text)
    }

    /// Expands `text` and splits the result into words at unquoted whitespace.
    pub fn expand_words(&self, text: &str) -> Result<Vec<String>, String> {
        Ok(self.scan(text)?.words())
    }

    fn scan(&self, text: &str) -> Result<ExpandedText, String> {
        self.budget.charge(text.len())?;
        let mut reader = Scanner { expander: *self, input: text.chars().peekable(), depth: 0 };
        reader.expand_until(None, false).map_err(|reason| format!("{reason} in {}", truncate_for_error(text)))
    }
}

fn truncate_for_error(text: &str) -> String {
    const MAX_CHARS: usize = 200;
    let end = text.char_indices().nth(MAX_CHARS).map(|(at, _)| at);
    end.map_or_else(|| text.to_owned(), |end| format!("{}…", &text[..end]))
}

#[derive(Default)]
struct ExpandedText {
    text: String,
    /// The byte offsets of the whitespace characters that separate words.
    separator_offsets: Vec<usize>,
}

impl ExpandedText {
    fn push(&mut self, c: char) {
        if c.is_whitespace() {
            self.separator_offsets.push(self.text.len());
        }
        self.text.push(c);
    }

    fn words(&self) -> Vec<String> {
        let (mut words, mut start) = (Vec::new(), 0);
        for end in self.separator_offsets.iter().copied().chain([self.text.len()]) {
            words.push(self.text[start..end].to_owned());
            start = end + self.text[end..].chars().next().map_or(0, char::len_utf8);
        }
        words.retain(|word| !word.is_empty());
        words
    }
}

struct Scanner<'a> {
    expander: Expander<'a>,
    input: Peekable<Chars<'a>>,
    depth: usize,
}

impl Scanner<'_> {
    /// Expands the input up to `end`, which is consumed. With `pattern`, escapes are kept for the pattern parser.
    fn expand_until(&mut self, end: Option<char>, pattern: bool) -> Result<ExpandedText, String> {
        let mut read = ExpandedText::default();
        while let Some(c) = self.input.next() {
            match c {
                _ if Some(c) == end => return Ok(read),
                '$' => self.expand_variable()?.chars().for_each(|c| read.push(c)),
                '\'' if self.expander.interprets_quotes => self.read_single_quoted(&mut read.text)?,
                '"' if self.expander.interprets_quotes => self.read_double_quoted(&mut read.text, pattern)?,
                _ if c == self.expander.escape_char => {
                    read.text.extend(pattern.then_some(c));
                    read.text.extend(self.input.next());
                }
                _ => read.push(c),
            }
        }
        end.map_or(Ok(read), |end| Err(format!("missing closing {end}")))
    }

    fn read_single_quoted(&mut self, text: &mut String) -> Result<(), String> {
        loop {
            match self.input.next() {
                Some('\'') => return Ok(()),
                Some(c) => text.push(c),
                None => return Err("missing closing single quote".to_owned()),
            }
        }
    }

    fn read_double_quoted(&mut self, text: &mut String, pattern: bool) -> Result<(), String> {
        loop {
            match self.input.next() {
                Some('"') => return Ok(()),
                Some('$') => text.push_str(&self.expand_variable()?),
                Some(c) if c == self.expander.escape_char => {
                    let escape = self.expander.escape_char;
                    // Only these characters can be escaped. Before any other, the escape character is literal.
                    let escaped = self.input.next_if(|next| matches!(next, '"' | '$') || *next == escape);
                    text.extend((pattern || escaped.is_none()).then_some(c));
                    text.extend(escaped);
                }
                Some(c) => text.push(c),
                None => return Err("missing closing double quote".to_owned()),
            }
        }
    }

    fn expand_variable(&mut self) -> Result<String, String> {
        let braces = self.input.next_if_eq(&'{').is_some();
        let name = self.read_name();
        let value = self.expander.variables.get(&name).map(String::as_str);
        self.expander.budget.charge(value.map_or(1, str::len))?;
        match (braces, name.is_empty()) {
            (false, true) => return Ok("$".to_owned()),
            (false, false) => return Ok(value.unwrap_or_default().to_owned()),
            (true, true) => return Err("missing variable name after ${".to_owned()),
            (true, false) => {}
        }
        if self.depth == MAX_NESTING_DEPTH {
            return Err(format!("variables are nested more than {MAX_NESTING_DEPTH} levels deep"));
        }
        self.depth += 1;
        let expanded = self.apply_modifier(&name, value);
        self.depth -= 1;
        expanded
    }

    /// Applies the modifier that follows a variable's name, up to the closing brace.
    fn apply_modifier(&mut self, name: &str, value: Option<&str>) -> Result<String, String> {
        let operator = self.input.next();
        let colon = operator == Some(':');
        let operator = if colon { self.input.next() } else { operator };
        // With a colon, an empty value counts as unset.
        let set = value.filter(|value| !colon || !value.is_empty());
        let value = value.unwrap_or_default();
        match operator {
            Some('}') if !colon => Ok(value.to_owned()),
            Some('-') => {
                self.expand_until(Some('}'), false).map(|other| set.map_or(other.text, str::to_owned))
            }
            Some('+') => {
                self.expand_until(Some('}'), false).map(|other| set.map_or(String::new(), |_| other.text))
            }
            Some('?') => {
                let message = self.expand_until(Some('}'), false)?.text;
                let default = "variable must be set with --build-arg or ARG";
                let message = if message.is_empty() { default } else { &message };
                set.map(str::to_owned).ok_or_else(|| format!("{name}: {message}"))
            }
            Some(side @ ('#' | '%')) if !colon => {
                let longest = self.input.next_if_eq(&side).is_some();
                let pattern = self.expand_until(Some('}'), true)?.text;
                self.expander.budget.charge_search(value.len(), pattern.len())?;
                let cut = if side == '#' { remove_prefix } else { remove_suffix };
                cut(value, &pattern, longest)
            }
            Some('/') if !colon => {
                let all = self.input.next_if_eq(&'/').is_some();
                let pattern = self.expand_until(Some('/'), true)?.text;
                let replacement = self.expand_until(Some('}'), true)?.text;
                replace(value, &pattern, &replacement, all, self.expander.budget)
            }
            None => Err("missing closing }".to_owned()),
            Some(c) => {
                Err(format!("unsupported variable modifier ${{{name}{}{c}…}}", if colon { ":" } else { "" }))
            }
        }
    }

    fn read_name(&mut self) -> String {
        match self.input.peek() {
            // The shell's special parameters, which are never set in a Dockerfile.
            Some('@' | '*' | '#' | '?' | '-' | '$' | '!') => self.input.next().into_iter().collect(),
            Some(c) if c.is_numeric() => self.take_while(|c| c.is_numeric()),
            _ => self.take_while(|c| c.is_alphanumeric() || c == '_'),
        }
    }

    fn take_while(&mut self, belongs: impl Fn(char) -> bool) -> String {
        std::iter::from_fn(|| self.input.next_if(|c| belongs(*c))).collect()
    }
}
