//! Screen lines as text segments at columns. All text is sanitized here, so no control character reaches the terminal.

use ratatui_core::buffer::Buffer;
use ratatui_core::style::{Color, Modifier, Style};
use ratatui_core::text::Span;
use swarm_model::terminal_text::escape;

use super::state::Selection;

// The styles use the terminal's palette and never white or black, so they are readable on any background.
pub const PLAIN: Style = Style::new();
pub const BOLD: Style = Style::new().add_modifier(Modifier::BOLD);
pub const DIM: Style = Style::new().add_modifier(Modifier::DIM);
pub const SELECTED: Style = Style::new().add_modifier(Modifier::REVERSED);
pub const ERROR: Style = Style::new().fg(Color::Red);
pub const WARNING: Style = Style::new().fg(Color::Yellow);
pub const IN_PROGRESS: Style = Style::new().fg(Color::Cyan);

/// The maximum length of a segment's text. Longer texts are truncated.
const MAX_SEGMENT_CHARS: usize = 2_000;

/// The terminal's support for Unicode and colours, according to the environment variables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TerminalFeatures {
    pub unicode: bool,
    pub colours: bool,
}

impl TerminalFeatures {
    pub fn from_env(variable: impl Fn(&str) -> Option<String>) -> Self {
        let set = |name: &&str| variable(name).filter(|value| !value.is_empty());
        let locale = ["LC_ALL", "LC_CTYPE", "LANG"].iter().find_map(set).unwrap_or_default().to_lowercase();
        let unicode = locale.contains("utf-8") || locale.contains("utf8");
        Self { unicode, colours: set(&"NO_COLOR").is_none() }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Row(Vec<Segment>);

#[derive(Debug, Clone)]
struct Segment {
    /// The column at which the text starts, or `None` for right-aligned text.
    column: Option<usize>,
    text: String,
    style: Style,
    selection: Option<Selection>,
}

impl Row {
    /// Adds text at a column. The text is truncated where the next segment starts.
    pub fn text_at(mut self, column: usize, text: impl AsRef<str>, style: Style) -> Self {
        let text = sanitize(text.as_ref());
        self.0.push(Segment { column: Some(column), text, style, selection: None });
        self
    }

    pub fn text_right(mut self, text: impl AsRef<str>, style: Style) -> Self {
        self.0.push(Segment { column: None, text: sanitize(text.as_ref()), style, selection: None });
        self
    }

    pub fn selectable(mut self, selection: Selection) -> Self {
        if let Some(last) = self.0.last_mut() {
            last.selection = Some(selection);
        }
        self
    }

    pub fn mark_if_selected(self, is_selected: bool) -> Self {
        if is_selected { self.text_at(0, "▌", PLAIN) } else { self }
    }

    /// Appends the segments of another row.
    pub fn merged_with(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    pub fn dimmed(mut self) -> Self {
        self.0.iter_mut().for_each(|segment| segment.style = DIM);
        self
    }

    /// Returns the selectable items with their columns.
    pub fn selectable_items(&self) -> impl Iterator<Item = (usize, &Selection)> {
        self.0.iter().filter_map(|segment| Some((segment.column?, segment.selection.as_ref()?)))
    }

    /// Returns the column at which the most recently added segment ends.
    pub fn end_column(&self) -> usize {
        self.0.last().map_or(0, |last| last.column.unwrap_or(0) + width(&last.text))
    }

    pub fn has_item(&self, selection: &Selection) -> bool {
        self.selectable_items().any(|(_, item)| item == selection)
    }

    pub fn paint(&self, y: u16, features: TerminalFeatures, buffer: &mut Buffer) {
        let mut max_width = usize::from(buffer.area.width);
        let mut segments: Vec<(Option<usize>, String, Style)> =
            self.0.iter().map(|segment| segment.render(features)).collect();
        // Segments are drawn from right to left, so that each one can be truncated where the next starts.
        segments.sort_by_key(|(column, _, _)| column.unwrap_or(usize::MAX));
        for (column, text, style) in segments.iter().rev() {
            let column = column.unwrap_or_else(|| max_width.saturating_sub(width(text) + 1));
            let Some(space) = max_width.checked_sub(column).filter(|space| *space > 0) else { continue };
            let x = u16::try_from(column).unwrap_or(u16::MAX);
            if width(text) <= space {
                buffer.set_stringn(x, y, text, space, *style);
            } else if space > 2 {
                let (end, _) = buffer.set_stringn(x, y, text, space - 2, *style);
                buffer.set_stringn(end, y, if features.unicode { "…" } else { "." }, 1, *style);
            }
            max_width = column;
        }
    }
}

impl Segment {
    fn render(&self, features: TerminalFeatures) -> (Option<usize>, String, Style) {
        let text = if features.unicode { self.text.clone() } else { to_ascii(&self.text) };
        (self.column, text, self.style)
    }
}

/// Returns the display width of `text` in terminal columns.
pub fn width(text: &str) -> usize {
    Span::raw(text).width()
}

/// Escapes terminal controls, replaces tabs and line ends with spaces, and removes zero-width characters.
pub fn sanitize(text: &str) -> String {
    let text: String = text.chars().take(MAX_SEGMENT_CHARS).collect();
    let text = text.replace("\r\n", " ").replace(['\t', '\n'], " ");
    escape(&text).chars().filter(|c| !is_unsafe_char(*c)).take(MAX_SEGMENT_CHARS).collect()
}

/// Whether `c` is a control, zero-width or text direction character.
pub fn is_unsafe_char(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

fn to_ascii(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '⏎' => shown.push_str("Enter"),
            '✕' | '×' => shown.push('x'),
            '▲' => shown.push('!'),
            '◐' => shown.push('~'),
            '✓' | '▓' => shown.push('+'),
            '█' | '▇' | '▆' | '▅' => shown.push('#'),
            '░' | '▁' | '▂' | '▃' | '▄' | '…' => shown.push('.'),
            '▌' | '→' => shown.push('>'),
            '▏' => shown.push('|'),
            '←' => shown.push('<'),
            '↑' => shown.push('^'),
            '↓' => shown.push('v'),
            c if c.is_ascii() => shown.push(c),
            _ => shown.push('?'),
        }
    }
    shown
}

/// Wraps text at spaces. A word that is longer than a line is split anywhere.
pub fn wrap_text(text: &str, max_width: usize) -> Vec<String> {
    let options =
        textwrap::Options::new(max_width.max(8)).word_splitter(textwrap::WordSplitter::NoHyphenation);
    textwrap::wrap(&sanitize(text), options).into_iter().map(String::from).collect()
}

/// A group of rows that scrolls independently if the rows exceed its height.
#[derive(Debug, Default)]
pub struct Block {
    pub rows: Vec<Row>,
    pub height: usize,
    /// Content that is drawn to the right of the rows and does not scroll.
    pub side_rows: Vec<Row>,
}

impl Block {
    pub fn full_height(rows: Vec<Row>) -> Self {
        Self { height: rows.len(), rows, side_rows: Vec::new() }
    }

    /// Returns the rows that fit, centred on the selected row.
    pub fn visible_rows(self, selection: Option<&Selection>) -> Vec<Row> {
        let Self { rows, height, side_rows } = self;
        let count = rows.len();
        let selected =
            selection.and_then(|selection| rows.iter().position(|row| row.has_item(selection))).unwrap_or(0);
        let first = if count > height { selected.saturating_sub(height / 2).min(count - height) } else { 0 };
        let mut shown: Vec<Row> = rows.into_iter().skip(first).take(height).collect();
        for (number, other) in side_rows.into_iter().take(height).enumerate() {
            match shown.get_mut(number) {
                Some(row) => *row = std::mem::take(row).merged_with(other),
                None => shown.push(other),
            }
        }
        let below = count.saturating_sub(first + height);
        for (at, arrow, hidden) in [(0, '↑', first), (height.saturating_sub(1), '↓', below)] {
            if hidden > 0
                && let Some(row) = shown.get_mut(at)
            {
                *row = std::mem::take(row).text_right(format!("{arrow} {hidden} more"), DIM);
            }
        }
        shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_sequences_and_control_characters_become_text() {
        assert_eq!(
            sanitize("\x1b[31mred\x1b[0m\tand\x07 \u{202e}back\x1b]0;title\x07"),
            r"\u001b[31mred\u001b[0m and\u0007 \u202eback\u001b]0;title\u0007"
        );
        assert_eq!(sanitize("\u{9b}31mx\r\ny"), r"\u009b31mx y");
        assert!(sanitize(&"x".repeat(100_000)).len() <= MAX_SEGMENT_CHARS);
    }

    #[test]
    fn long_texts_wrap_without_losing_characters() {
        assert_eq!(wrap_text("one two three", 8), ["one two", "three"]);
        assert_eq!(wrap_text("a 12345678901234567 b", 8), ["a", "12345678", "90123456", "7 b"]);
        assert_eq!(wrap_text("", 8), [""]);
    }

    #[test]
    fn terminal_features_are_read_from_the_environment() {
        let features = |set: &'static [(&str, &str)]| {
            TerminalFeatures::from_env(|name| {
                set.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
            })
        };
        assert_eq!(features(&[("LANG", "de_DE.UTF-8")]), TerminalFeatures { unicode: true, colours: true });
        assert_eq!(
            features(&[("LC_ALL", "C"), ("LANG", "en_US.utf8")]),
            TerminalFeatures { unicode: false, colours: true }
        );
        assert_eq!(features(&[("NO_COLOR", "1")]), TerminalFeatures { unicode: false, colours: false });
        assert_eq!(to_ascii("✕ web ██░ 5.2 → 5.3 é"), "x web ##. 5.2 > 5.3 ?");
    }
}
