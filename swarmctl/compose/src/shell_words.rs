//! A command written as one line, as Compose takes it apart: no shell, but quotes and backslashes. What follows a `;`, `&`, `|`, `<` or
//! `>` that stands for itself is cut off.

/// `None`: a quote or a bracket is open at the end, or a bracket stands where none may.
pub fn split(line: &str) -> Option<Vec<String>> {
    let mut state = State::default();
    for character in line.chars() {
        if state.escaped {
            (state.escaped, state.begun) = (false, true);
            state.word.push(character);
        } else if !state.take(character)? {
            break;
        }
    }
    if state.begun {
        state.words.push(state.word);
    }
    let is_open = state.escaped || state.single || state.double || state.back || state.bracket;
    (!is_open).then_some(state.words)
}

#[derive(Default)]
struct State {
    words: Vec<String>,
    word: String,
    /// An empty word is one too if it has quotes.
    begun: bool,
    escaped: bool,
    single: bool,
    double: bool,
    back: bool,
    /// Between `$(` and `)`.
    bracket: bool,
}

impl State {
    /// `Some(false)`: the command ends here.
    fn take(&mut self, character: char) -> Option<bool> {
        let quoted = self.single || self.double || self.back || self.bracket;
        match character {
            '\\' if !self.single => {
                self.escaped = true;
                return Some(true);
            }
            '\\' => {
                self.word.push(character);
                return Some(true);
            }
            ' ' | '\t' | '\r' | '\n' => {
                if quoted {
                    self.word.push(character);
                } else if std::mem::take(&mut self.begun) {
                    self.words.push(std::mem::take(&mut self.word));
                }
                return Some(true);
            }
            '`' if !self.single && !self.double && !self.bracket => self.back = !self.back,
            ')' if !self.single && !self.double && !self.back => self.bracket = !self.bracket,
            '(' if !self.single && !self.double && !self.back => {
                if self.bracket || !self.word.ends_with('$') {
                    return None;
                }
                self.bracket = true;
                self.word.push('(');
                return Some(true);
            }
            '"' if !self.single && !self.bracket => {
                self.begun |= self.double;
                self.double = !self.double;
                return Some(true);
            }
            '\'' if !self.double && !self.bracket => {
                self.begun |= self.single;
                self.single = !self.single;
                return Some(true);
            }
            ';' | '&' | '|' | '<' | '>' if !quoted => {
                // The number of a stream that is led elsewhere is no word.
                let is_stream =
                    character == '>' && self.word.starts_with(|first: char| first.is_ascii_digit());
                self.begun &= !is_stream;
                return Some(false);
            }
            _ => {}
        }
        self.begun = true;
        self.word.push(character);
        Some(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_taken_apart_as_compose_does() {
        for (line, expected) in [
            ("sh -c 'a b' \"c \\\" d\" e\\ f", Some(vec!["sh", "-c", "a b", "c \" d", "e f"])),
            ("echo '' x", Some(vec!["echo", "", "x"])),
            ("run && more", Some(vec!["run"])),
            ("run 2>&1", Some(vec!["run"])),
            ("echo $(a b) `c d`", Some(vec!["echo", "$(a b)", "`c d`"])),
            ("", Some(vec![])),
            ("echo 'a", None),
            ("echo (a)", None),
            ("a\\", None),
        ] {
            let expected = expected.map(|words| words.into_iter().map(str::to_owned).collect());
            assert_eq!(split(line), expected, "{line}");
        }
    }
}
