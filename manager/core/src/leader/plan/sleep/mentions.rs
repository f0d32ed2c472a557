//! Finds the words in a service's environment, command, configs and secrets that may be host names.

use swarm_model::ServiceSpec;

use crate::store::Store;

/// Larger configs and secrets are not searched.
const MAX_FILE_BYTES: usize = 64 << 10;
/// A word that follows one of these on its line is an address.
const ADDRESS_KEYS: [&str; 3] = ["host", "addr", "server"];
/// The number of bytes before a word in which [`ADDRESS_KEYS`] are searched.
const MAX_KEY_DISTANCE: usize = 64;
/// The endings of variables that hold no address, although their values often equal a service's name.
const NON_ADDRESS_VARIABLES: [&str; 6] =
    ["_USER", "_USERNAME", "_PASSWORD", "POSTGRES_DB", "MYSQL_DATABASE", "MARIADB_DATABASE"];

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Mention {
    /// The word, in lowercase.
    pub name: String,
    /// Whether the context shows that the word is a host, e.g. `//db`, `db:5432` or `DB_HOST=db`.
    pub is_address: bool,
}

pub(super) fn in_spec(spec: &ServiceSpec, store: &Store) -> Vec<Mention> {
    let container = &spec.task.container;
    let mut found = Vec::new();
    for entry in &container.env {
        let key = entry.split('=').next().unwrap_or_default();
        if !NON_ADDRESS_VARIABLES.iter().any(|ending| key.ends_with(ending)) {
            found.extend(in_text(entry, key.len()));
        }
    }
    found.extend(in_text(&[&container.entrypoint[..], &container.args[..]].concat().join(" "), 0));
    for key in container.files.iter().map(|usage| &usage.file) {
        let version = store.file_by_name(key.kind, &key.name).and_then(|it| it.resolve_version(key.version));
        if let Some((_, version)) = version.filter(|(_, it)| it.content.0.len() <= MAX_FILE_BYTES) {
            // A file has too many words to count all of them.
            let words = in_text(&String::from_utf8_lossy(&version.content.0), 0);
            found.extend(words.into_iter().filter(|it| it.is_address));
        }
    }
    found
}

/// Returns the words from byte `from` on, except for parts of paths and URL schemes.
fn in_text(text: &str, from: usize) -> Vec<Mention> {
    let text = text.to_ascii_lowercase();
    let is_name = |it: char| it.is_ascii_alphanumeric() || matches!(it, '-' | '_' | '.');
    let (mut found, mut end) = (Vec::new(), from);
    while let Some(start) = text[end..].find(is_name).map(|offset| end + offset) {
        end = text[start..].find(|it| !is_name(it)).map_or(text.len(), |offset| start + offset);
        let (before, after) = (&text[..start], &text[end..]);
        if before.ends_with('/') && !before.ends_with("//") || after.starts_with("://") {
            continue;
        }
        let context = &before[before.floor_char_boundary(start.saturating_sub(MAX_KEY_DISTANCE))..];
        let line = context.rsplit('\n').next().unwrap_or_default();
        let is_address = before.ends_with("//")
            || before.ends_with('@')
            || after.strip_prefix(':').is_some_and(|port| port.starts_with(|it: char| it.is_ascii_digit()))
            || ADDRESS_KEYS.iter().any(|key| line.contains(key));
        // A leading dash comes from a shell default, e.g. `${HOST:-db}`.
        found.push(Mention { name: text[start..end].trim_matches(['-', '.']).to_owned(), is_address });
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_context_of_a_word_shows_whether_it_is_an_address() {
        for (text, expected) in [
            ("URL=postgres://user:pass@db/shop", Some(true)),
            ("URL=redis://DB", Some(true)),
            ("BROKERS=a:1,db:9092", Some(true)),
            ("PGHOST=db", Some(true)),
            ("sh -c ping ${HOST:-db.}", Some(true)),
            ("é host = db", Some(true)),
            ("host = a\nname = db", Some(false)),
            ("psql -h db", Some(false)),
            ("/db/run /var/db", None),
            ("db://cache", None),
            ("URL=https://db.example.com mydb db-2", None),
        ] {
            let found = in_text(text, 0).into_iter().find(|it| it.name == "db");
            assert_eq!(found.map(|it| it.is_address), expected, "{text}");
        }
    }
}
