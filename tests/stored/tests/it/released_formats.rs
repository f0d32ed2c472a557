//! Checks that the previous release's state format does not change. Its managers would drop a new field that is not
//! marked as belonging to a later format.
//!
//! `data/released-N.txt` lists each table, field and variant of format N. The current items are read from source text,
//! because the macros in `format_versions.rs` keep no names.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use swarm_model::{PREVIOUS_FORMAT, STATE_FORMAT};
use swarm_stored::recordings;

const FIELDS_SOURCE: &str = include_str!("../../../../manager/core/state/src/store/format_versions.rs");
/// Each line has a path from the released list and the current Rust name of its last part. `tests/tidy` pins the stored name.
const RENAMED: &str = include_str!("../../data/renamed.txt");
const TABLES_SOURCE: &str = include_str!("../../../../manager/core/state/src/store/tables.rs");
/// With this variable set, the test records `STATE_FORMAT` as released.
const RECORD_VARIABLE: &str = "RECORD_RELEASED_FORMAT";

/// A path such as `Limits.disk_bytes`, with the format that its mark names, or 0.
type FormatItem = (String, u32);

fn list_path(format: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("data/released-{format}.txt"))
}

/// Reads the rows `(NUMBER, FORMAT, &mut self.TABLE)`.
fn tables(source: &str) -> Vec<FormatItem> {
    let table = |line: &str| {
        let (number, format) =
            line.trim().strip_prefix('(')?.split_once(", &mut self.")?.0.split_once(", ")?;
        Some((format!("Tables.{number}"), format.parse().unwrap()))
    };
    source.lines().filter_map(table).collect()
}

/// Reads the invocations of `structs!` and `enums!`.
fn fields(source: &str) -> Vec<FormatItem> {
    let blocks = ["\nstructs! {", "\nenums! {"].into_iter().flat_map(|start| source.split(start).skip(1));
    blocks.flat_map(|block| fields_of_block(block.split_once("\n}").unwrap().0)).collect()
}

fn fields_of_block(block: &str) -> Vec<FormatItem> {
    let is_name = |c: char| c.is_alphanumeric() || c == '_';
    let (mut items, mut parents, mut since) = (Vec::<FormatItem>::new(), Vec::<FormatItem>::new(), None);
    let mut rest = block;
    while let Some(first) = rest.chars().next() {
        let skip_past = |end: &str| rest.split_once(end).unwrap();
        rest = match first {
            '/' => skip_past("\n").1,
            // The name of a tuple variant's value is not stored.
            '(' => skip_past(")").1,
            '#' => {
                let (text, after) = skip_past(")]");
                let (format, _) = text.strip_prefix("#[since(").unwrap().split_once(',').unwrap();
                // With a third argument, only some values of the field are new.
                since = text.ends_with('"').then(|| format.parse::<u32>().unwrap());
                after
            }
            '{' => {
                parents.push(items.last().unwrap().clone());
                &rest[1..]
            }
            '}' => {
                parents.pop();
                &rest[1..]
            }
            _ if is_name(first) => {
                let (name, after) = rest.split_at(rest.find(|c| !is_name(c)).unwrap_or(rest.len()));
                let (path, format) = match parents.last() {
                    Some((parent, format)) => (format!("{parent}.{name}"), *format),
                    None => (name.to_owned(), 0),
                };
                items.push((path, since.take().map_or(format, |it| format.max(it))));
                after
            }
            _ => &rest[first.len_utf8()..],
        };
    }
    items
}

fn with_current_names(path: &str) -> String {
    let parts: Vec<_> = path.split('.').collect();
    let current = (0..parts.len()).map(|last| {
        let prefix = parts[..=last].join(".") + " ";
        RENAMED.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap_or(parts[last])
    });
    current.collect::<Vec<_>>().join(".")
}

fn paths(items: &[FormatItem], format: u32) -> BTreeSet<String> {
    items.iter().filter(|(_, since)| *since <= format).map(|(path, _)| path.clone()).collect()
}

/// Returns the paths that were added (`+`) to the released format or removed (`-`) from it.
///
/// A new type is no change, because only a new field or variant can hold it.
fn changes(released: &BTreeSet<String>, current: &BTreeSet<String>) -> Vec<String> {
    let type_of = |path: &str| path.split('.').next().unwrap().to_owned();
    let types: BTreeSet<_> = released.iter().map(|path| type_of(path)).collect();
    let added = current.difference(released).filter(|path| types.contains(&type_of(path)));
    let removed = released.difference(current).map(|path| format!("-{path}"));
    added.map(|path| format!("+{path}")).chain(removed).collect()
}

#[test]
fn stored_fields_of_the_released_format_are_unchanged() {
    let items = [tables(TABLES_SOURCE), fields(FIELDS_SOURCE)].concat();
    let released = fs::read_to_string(list_path(PREVIOUS_FORMAT)).unwrap();
    let changes =
        changes(&released.lines().map(with_current_names).collect(), &paths(&items, PREVIOUS_FORMAT));
    assert!(
        changes.is_empty(),
        "state format {PREVIOUS_FORMAT} is released and must not change: {changes:#?}\n\
         next: mark new items with #[since({STATE_FORMAT}, …)]; \
         if only a Rust name changed, add it to tests/stored/data/renamed.txt"
    );
    if std::env::var_os(RECORD_VARIABLE).is_some() {
        let text: String = paths(&items, STATE_FORMAT).into_iter().map(|path| path + "\n").collect();
        fs::write(list_path(STATE_FORMAT), text).unwrap();
    }
}

#[test]
fn stored_data_of_released_formats_names_the_commit_that_recorded_it() {
    // The recording of format 12 has no such file.
    for recording in recordings().filter(|it| it.format <= PREVIOUS_FORMAT && it.format != 12) {
        let commit = recording.text("commit");
        assert!(
            commit.len() == 40 && commit.chars().all(|c| c.is_ascii_hexdigit()),
            "format {} was recorded by {commit:?}\nnext: sudo tools/record-stored RELEASE_COMMIT",
            recording.format
        );
    }
}

#[test]
fn only_additions_under_a_later_format_are_allowed() {
    let current = |new_fields: &str, variants: &str, types: &str| {
        let source = format!(
            "\nstructs! {{\n A {{ a, {new_fields} }} {types}\n}}\nenums! {{\n E {{ V(item), {variants} }}\n}}"
        );
        paths(&fields(&source), 16)
    };
    let released = current("", "W { c }", "");
    let check = |new_fields: &str, variants: &str, types: &str, expected: &[&str]| {
        assert_eq!(changes(&released, &current(new_fields, variants, types)), expected);
    };
    check(r#"#[since(17, "n")] n"#, r#"W { c }, #[since(17, "x")] X { d }"#, "New { e }", &[]);
    check("", r#"W { #[since(17, "c", is_new)] c }"#, "", &[]);
    check(r#"#[since(16, "n")] n"#, "W { c }", "", &["+A.n"]);
    check("n", "W { c, d }, X", "", &["+A.n", "+E.W.d", "+E.X"]);
    check("", r#"W { #[since(17, "c")] c }"#, "", &["-E.W.c"]);
    check("", "", "", &["-E.W", "-E.W.c"]);
    assert_eq!(tables("  (19, 13, &mut self.certificates),\n"), [("Tables.19".to_owned(), 13)]);
}
