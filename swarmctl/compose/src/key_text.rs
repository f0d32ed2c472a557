//! Handles the invisible characters that editors, shells and copying add to keys, tokens and passwords.
//!
//! They are removed where they cannot be part of the value, and reported otherwise. No message contains the value.

use swarm_model::parse_htpasswd;

/// Whitespace, control characters, the byte order mark, and the characters without width that web pages contain.
fn is_stray(character: char) -> bool {
    character.is_whitespace()
        || character.is_control()
        || matches!(character, '\u{feff}' | '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}')
}

/// Removes all stray characters from a token or key, whose alphabet has none of them.
pub fn clean(text: &str) -> String {
    text.replace(is_stray, "")
}

/// Removes the stray characters around a value.
pub fn trim(text: &str) -> &str {
    text.trim_matches(is_stray)
}

/// Removes the stray characters around each line, e.g. of a PEM file.
pub fn trim_lines(text: &str) -> String {
    text.split('\n').map(trim).collect::<Vec<_>>().join("\n")
}

/// Describes a stray character around a value that must stay unchanged, e.g. "ends with a space".
pub fn describe_stray(text: &str) -> Option<String> {
    let ends = [("starts", text.chars().next()?), ("ends", text.chars().next_back()?)];
    let (end, character) = ends.into_iter().find(|(_, character)| is_stray(*character))?;
    let name = match character {
        ' ' => "a space".to_owned(),
        '\t' => "a tab".to_owned(),
        '\r' => "a carriage return".to_owned(),
        '\u{a0}' => "a no-break space".to_owned(),
        '\u{feff}' => "a byte order mark".to_owned(),
        other => format!("the invisible character U+{:04X}", u32::from(other)),
    };
    Some(format!("{end} with {name}"))
}

/// Describes the first stray character that keeps a user of an htpasswd file from logging in. Returns `None` for other
/// content. The characters that [`parse_htpasswd`] ignores are not reported.
pub fn describe_stray_in_htpasswd(content: &[u8]) -> Option<String> {
    let (text, ..) = encoding_rs::UTF_8.decode(content);
    let lines = text.lines().map(str::trim_ascii);
    (1..).zip(lines).find_map(|(number, line)| {
        let mut fields = line.split(':');
        let (user, hash) = (fields.next()?, fields.next()?);
        parse_htpasswd(format!("{}:{}", trim(user), trim(hash)).as_bytes()).ok()?;
        let describe =
            |(field, text)| Some(format!("the {field} in line {number} {}", describe_stray(text)?));
        [("user name", user), ("hash", hash)].into_iter().find_map(describe)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const STRAYS: [(char, &str); 6] = [
        (' ', "a space"),
        ('\t', "a tab"),
        ('\r', "a carriage return"),
        ('\u{feff}', "a byte order mark"),
        ('\u{a0}', "a no-break space"),
        ('\u{200b}', "U+200B"),
    ];

    #[test]
    fn stray_characters_are_removed_or_named() {
        for (stray, name) in STRAYS {
            assert_eq!(clean(&format!("{stray}KEY-{stray}1{stray}\n")), "KEY-1");
            assert_eq!(trim_lines(&format!("{stray}a b{stray}\n{stray}c\n")), "a b\nc\n");
            assert!(describe_stray(&format!("a b{stray}")).unwrap().ends_with(name));
        }
        assert_eq!((describe_stray("a b"), describe_stray("")), (None, None));
    }

    #[test]
    fn a_stray_character_in_an_htpasswd_file_is_ignored_or_named() {
        let fields = ["", "ann", ":", "$apr1$salt$VEpBc9VHGUKwI9.yg13Iu0"];
        for ((stray, name), position) in
            STRAYS.into_iter().flat_map(|it| (1..=4).map(move |position| (it, position)))
        {
            let text = format!(
                "# staff: all\n{}{stray}{}\n",
                fields[..position].concat(),
                fields[position..].concat()
            );
            let works = parse_htpasswd(text.as_bytes()).is_ok_and(|users| users.contains_key("ann"));
            let found = describe_stray_in_htpasswd(text.as_bytes());
            assert_eq!(found.is_none(), works, "{text:?}");
            assert!(found.is_none_or(|it| it.contains("line 2") && it.ends_with(name)), "{text:?}");
        }
        assert_eq!(describe_stray_in_htpasswd(b"key : value\n"), None);
    }
}
