//! Whether a text is as a pattern says. All ways to match are followed at once, character by character: no pattern makes it
//! cost more than its own length times that of the text.

/// `slash`: whether a slash matches too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Token {
    Character(char),
    One {
        slash: bool,
    },
    Many {
        slash: bool,
    },
    Class {
        not: bool,
        ranges: Vec<(char, char)>,
    },
    /// The two tokens that follow may be missing.
    Optional,
}

impl Token {
    fn takes(&self, c: char) -> bool {
        match self {
            Self::Character(own) => *own == c,
            Self::One { slash } | Self::Many { slash } => *slash || c != '/',
            Self::Class { not, ranges } => {
                ranges.iter().any(|(low, high)| (low..=high).contains(&&c)) != *not
            }
            Self::Optional => false,
        }
    }
}

/// How far a text matches.
pub(crate) struct Matching<'a> {
    tokens: &'a [Token],
    /// Places before which the tokens match the text so far: few, also in a long pattern.
    places: Vec<usize>,
    /// Whether a place is among them.
    is_reached: Vec<bool>,
}

impl<'a> Matching<'a> {
    pub fn new(tokens: &'a [Token]) -> Self {
        let mut new = Self { tokens, places: Vec::new(), is_reached: vec![false; tokens.len() + 1] };
        new.reach(0);
        new.skip();
        new
    }

    /// The text goes on with `c`.
    pub fn next(&mut self, c: char) {
        self.places.iter().for_each(|&place| self.is_reached[place] = false);
        let before = self.places.len();
        for number in 0..before {
            let place = self.places[number];
            match self.tokens.get(place).filter(|token| token.takes(c)) {
                Some(Token::Many { .. }) => self.reach(place),
                Some(_) => self.reach(place + 1),
                None => {}
            }
        }
        self.places.drain(..before);
        self.skip();
    }

    fn reach(&mut self, place: usize) {
        if !std::mem::replace(&mut self.is_reached[place], true) {
            self.places.push(place);
        }
    }

    /// Passes over what matches nothing, too.
    fn skip(&mut self) {
        let mut number = 0;
        while let Some(&place) = self.places.get(number) {
            match self.tokens.get(place) {
                Some(Token::Many { .. }) => self.reach(place + 1),
                Some(Token::Optional) => {
                    self.reach(place + 1);
                    self.reach(place + 3);
                }
                Some(Token::Character(_) | Token::One { .. } | Token::Class { .. }) | None => {}
            }
            number += 1;
        }
    }

    /// The text matches as it is now.
    pub fn complete(&self) -> bool {
        self.is_reached[self.tokens.len()]
    }

    /// It may match when it goes on.
    pub fn possible(&self) -> bool {
        !self.places.is_empty()
    }
}
