//! Makes untrusted text safe for a terminal. Names and labels are escaped, and excerpts of program output are stripped.

use std::borrow::Cow;

use anstream::adapter::strip_str;

/// Whether a terminal acts on the character: C0, DEL, C1 and bidirectional controls, except newline and tab.
pub fn is_terminal_control(c: char) -> bool {
    let is_bidi =
        matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    is_bidi || c.is_control() && !matches!(c, '\n' | '\t')
}

/// Replaces each terminal control with text such as `\u001b`. Tabs and line ends, including CRLF, are kept.
///
/// The notation is JSON's, so escaped JSON keeps its values.
pub fn escape(text: &str) -> Cow<'_, str> {
    escape_where(text, is_terminal_control)
}

/// Like [`escape`], and also escapes tabs and line ends, so that a value cannot add a column or a row.
pub fn escape_line(text: &str) -> Cow<'_, str> {
    escape_where(text, |c| c.is_control() || is_terminal_control(c))
}

/// Escapes the selected characters. A carriage return before an unselected newline is kept.
pub fn escape_where(text: &str, is_selected: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&is_selected) {
        return Cow::Borrowed(text);
    }
    let (mut shown, mut chars) = (String::with_capacity(text.len()), text.chars().peekable());
    while let Some(c) = chars.next() {
        match c {
            '\r' if chars.peek() == Some(&'\n') && !is_selected('\n') => shown.push(c),
            _ if !is_selected(c) => shown.push(c),
            '\n' => shown.push_str("\\n"),
            '\t' => shown.push_str("\\t"),
            _ => shown.push_str(&format!("\\u{:04x}", u32::from(c))),
        }
    }
    Cow::Owned(shown)
}

/// Removes whole escape sequences (ECMA-48), such as colour codes, and all other terminal controls. An unterminated
/// sequence ends with its line.
pub fn strip(text: &str) -> String {
    let lines = text.split('\n').map(|line| strip_str(line).flat_map(str::chars));
    let lines = lines.map(|line| line.filter(|c| !is_terminal_control(*c)).collect());
    lines.collect::<Vec<String>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controls_become_text_and_other_characters_are_kept() {
        for (text, escaped, line) in [
            ("\x1b]0;a\x07", r"\u001b]0;a\u0007", r"\u001b]0;a\u0007"),
            ("\0\x7f\u{9b}\u{202e}", r"\u0000\u007f\u009b\u202e", r"\u0000\u007f\u009b\u202e"),
            ("a\rb\r\n\tc", "a\\u000db\r\n\tc", r"a\u000db\u000d\n\tc"),
            ("é \\ 👩\u{200d}💻", "é \\ 👩\u{200d}💻", "é \\ 👩\u{200d}💻"),
        ] {
            assert_eq!((&*escape(text), &*escape_line(text)), (escaped, line), "{text:?}");
        }
    }

    #[test]
    fn sequences_are_stripped_whole() {
        for (text, stripped) in [
            ("\x1b[31mERROR\x1b[0m no database", "ERROR no database"),
            ("\x1b[38;2;1;2;3ma\x1b[38:5:9mb\x1b[m\x1b[?25l\x1b[2K", "ab"),
            ("\u{9b}1mbold\x1b(B\x1b7", "1mbold"),
            ("\x1b]0;title\x07a\x1b]8;;http://b\x1b\\link\x1b]8;;\x1b\\", "alink"),
            ("\x1b]0;unterminated\nnext\x1b[3", "\nnext"),
            ("[31m é\t\u{202e}\r\n\x1b", "[31m é\t\n"),
        ] {
            assert_eq!(strip(text), stripped, "{text:?}");
        }
    }

    #[test]
    fn no_control_survives_after_any_prefix() {
        for c in '\0'..='\u{2100}' {
            for prefix in ["", "\x1b", "\x1b[", "\x1b]", "\r"] {
                let text = format!("{prefix}{c}x");
                let shown = strip(&text) + &escape_line(&text) + &escape(&text).replace("\r\n", "");
                assert!(!shown.contains(is_terminal_control), "{text:?}");
            }
        }
    }
}
