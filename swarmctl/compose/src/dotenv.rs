//! Parses variable files: `.env`, `env_file` and `label_file`.

use std::sync::Arc;

use crate::budget::ParseBudget;
use crate::error::Error;
use crate::interpolate::{Interpolator, Variables};
use crate::text_file::INVALID_UTF8_MARKER;
use crate::yaml_node::SourcePosition;

/// Returns the variables of one file. A name without a value is resolved with `lookup`.
pub fn parse(file: &str, text: &str, lookup: &dyn Fn(&str) -> Option<String>) -> Result<Variables, Error> {
    let mut variables = Variables::new();
    read(file, text, lookup, &ParseBudget::default(), &mut variables).map(|()| variables)
}

/// Adds the file's variables to `variables`. A name without a value is resolved with `lookup`. A reference in a value
/// uses `lookup` first, then the variables read so far.
pub fn read(
    file: &str,
    text: &str,
    lookup: &dyn Fn(&str) -> Option<String>,
    budget: &ParseBudget,
    variables: &mut Variables,
) -> Result<(), Error> {
    let mut rest = text;
    loop {
        let statement = skip_to_statement(rest);
        if statement.is_empty() {
            return Ok(());
        }
        let read = parse_assignment(statement, lookup, budget, variables);
        rest = read.map_err(|error| {
            let line = 1 + text[..text.len() - statement.len()].matches('\n').count();
            let line = u32::try_from(line).unwrap_or(u32::MAX);
            error.at(&SourcePosition { file: Arc::from(file), line, column: 1 })
        })?;
    }
}

fn skip_to_statement(mut text: &str) -> &str {
    loop {
        text = text.trim_start();
        if !text.starts_with('#') {
            return text;
        }
        text = text.find('\n').map_or("", |end| &text[end..]);
    }
}

/// Reads one variable and returns the remaining text.
fn parse_assignment<'t>(
    text: &'t str,
    lookup: &dyn Fn(&str) -> Option<String>,
    budget: &ParseBudget,
    variables: &mut Variables,
) -> Result<&'t str, Error> {
    let exported = text.strip_prefix("export").filter(|after| after.starts_with(char::is_whitespace));
    let text = exported.map_or(text, |after| after.trim_start_matches(is_blank));
    let end = text.find(['=', ':', '\n']).unwrap_or(text.len());
    let name = text[..end].trim_end();
    if name.contains(INVALID_UTF8_MARKER) {
        return Err(Error::invalid_utf8());
    }
    let is_part = |part: char| part.is_alphanumeric() || "_.-[]".contains(part);
    if !name.chars().all(is_part) {
        return Err(
            Error::new(format!("{name:?} is not a valid variable name")).advice("use the format NAME=VALUE")
        );
    }
    let after = text.get(end + 1..).unwrap_or_default();
    if matches!(text.as_bytes().get(end), None | Some(b'\n')) {
        if let Some(value) = lookup(name) {
            variables.insert(name.to_owned(), value);
        }
        return Ok(after);
    }
    let (value, expands, rest) = parse_value(after.trim_start_matches(is_blank))?;
    if value.contains(INVALID_UTF8_MARKER) {
        return Err(Error::invalid_utf8());
    }
    let value = if expands {
        let lookup = |name: &str| lookup(name).or_else(|| variables.get(name).cloned());
        Interpolator { lookup: &lookup, on_unset: &|_| {}, budget }.expand(&value)?
    } else {
        value
    };
    variables.insert(name.to_owned(), value);
    Ok(rest)
}

/// Returns the value, whether variables are expanded in it, and the remaining text.
fn parse_value(text: &str) -> Result<(String, bool, &str), Error> {
    let Some(quote @ ('"' | '\'')) = text.chars().next() else {
        let (line, rest) = text.split_once('\n').unwrap_or((text, ""));
        let value = line.split(" #").next().unwrap_or_default();
        return Ok((value.trim_end().to_owned(), true, rest));
    };
    let mut value = String::new();
    let mut characters = text.char_indices().skip(1);
    while let Some((at, character)) = characters.next() {
        match character {
            _ if character == quote => {
                let value = if quote == '"' { unescape(&value) } else { value };
                return Ok((value, quote == '"', &text[at + 1..]));
            }
            '\\' => match characters.next() {
                Some((_, next)) if next == quote => value.push(quote),
                Some((_, next)) => value.extend(['\\', next]),
                None => {}
            },
            _ => value.push(character),
        }
    }
    Err(Error::new(format!("a quoted value has no closing quote ({quote})"))
        .advice("add the closing quote, or remove the opening quote"))
}

/// Expands the backslash escapes of a double-quoted value. `\$` becomes `$$`, a literal dollar sign.
fn unescape(text: &str) -> String {
    let (mut plain, mut rest) = (String::with_capacity(text.len()), text);
    while let Some(at) = rest.find('\\') {
        plain.push_str(&rest[..at]);
        let after = &rest[at + 1..];
        let (replacement, consumed) = match after.as_bytes().first() {
            Some(b'a') => ("\u{7}", 1),
            Some(b'b') => ("\u{8}", 1),
            Some(b'f') => ("\u{c}", 1),
            Some(b'n') => ("\n", 1),
            Some(b'r') => ("\r", 1),
            Some(b't') => ("\t", 1),
            Some(b'v') => ("\u{b}", 1),
            Some(b'$') => ("$$", 1),
            Some(b'"') => ("\"", 1),
            Some(b'\\') => ("\\", 1),
            _ => ("\\", 0),
        };
        plain.push_str(replacement);
        rest = &after[consumed..];
    }
    plain + rest
}

/// Whether `character` is whitespace other than a newline.
fn is_blank(character: char) -> bool {
    matches!(character, '\t' | '\u{b}' | '\u{c}' | '\r' | ' ' | '\u{85}' | '\u{a0}')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, expected: &str) {
        let lookup = |name: &str| (name == "SET").then(|| "set".to_owned());
        let mut variables = Variables::new();
        let read = read("f", text, &lookup, &ParseBudget::default(), &mut variables);
        let found = match read {
            Ok(()) => variables.iter().map(|(name, value)| format!("{name}={value};")).collect(),
            Err(error) => error.to_string(),
        };
        assert_eq!(found, expected, "{text}");
    }

    #[test]
    fn values_are_unquoted_or_quoted() {
        check("A=1\nexport B = two words # comment\nC: x\n#D=1\nE=", "A=1;B=two words;C=x;E=;");
        check("A=\"a\\tb \\\"c\\\" \\x\" # comment\nB='a\\tb $A'", "A=a\tb \"c\" \\x;B=a\\tb $A;");
        check("A=\"two\nlines\"", "A=two\nlines;");
        check("SET\nNONE\nA=$SET/${NONE:-none}/$$\nB=$A", "A=set/none/$;B=set/none/$;SET=set;");
    }

    #[test]
    fn invalid_statements_are_rejected_with_their_line_number() {
        check("A=1\n\nB C=2", "f:3:1: \"B C\" is not a valid variable name");
        check("A=1\nB=\"x", "f:2:1: a quoted value has no closing quote (\")");
    }
}
