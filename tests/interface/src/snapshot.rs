//! Compares the current interface with the snapshot of the previous release, and records a new snapshot.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fmt, fs};

const RECORD_VARIABLE: &str = "RECORD_INTERFACE";
const MAX_LISTED_FACTS: usize = 50;

/// The lines of a snapshot.
pub type Facts = BTreeSet<String>;

pub struct Error(String);

/// Prints plain lines, because the test harness shows a returned error with `Debug`.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Checks that `current` contains every fact that the snapshot has for `part`. Fails if it has none.
pub fn check(part: &str, current: &Facts) -> Result<(), Error> {
    check_with(part, || current.clone(), |fact| contains(current, fact))
}

/// Like [`check`], for facts that `verify` must test one by one. `record` is called only to record a release.
pub fn check_with(
    part: &str,
    record: impl FnOnce() -> Facts,
    verify: impl FnMut(&str) -> Result<(), String>,
) -> Result<(), Error> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("snapshot/{part}.txt"));
    if std::env::var_os(RECORD_VARIABLE).is_some() {
        write(&path, &record())?;
    }
    compare(&path, verify)
}

pub(crate) fn contains(current: &Facts, fact: &str) -> Result<(), String> {
    if current.contains(fact) {
        return Ok(());
    }
    // A subject with a single fact, such as an exit code, has an obvious replacement.
    let subject = fact.rfind(": ").map_or(fact, |end| &fact[..end + 2]);
    match current.iter().filter_map(|other| other.strip_prefix(subject)).collect::<Vec<_>>()[..] {
        [now] => Err(format!("now: {now}")),
        _ => Err("removed or changed".to_owned()),
    }
}

fn write(path: &Path, facts: &Facts) -> Result<(), Error> {
    let text: String = facts.iter().map(|fact| format!("{fact}\n")).collect();
    fs::write(path, text).map_err(|error| Error(format!("cannot record {}: {error}", path.display())))
}

fn compare(path: &Path, mut verify: impl FnMut(&str) -> Result<(), String>) -> Result<(), Error> {
    let file = path.display();
    let text = fs::read_to_string(path).map_err(|error| Error(format!("cannot read {file}: {error}")))?;
    let describe = |(number, fact)| verify(fact).err().map(|cause| format!("  {number}: {fact} ({cause})\n"));
    let broken: Vec<String> = (1..).zip(text.lines()).filter_map(describe).collect();
    match broken.len() {
        _ if text.is_empty() => Err(Error(format!("{file} is empty"))),
        0 => Ok(()),
        count => Err(Error(format!(
            "incompatible change: {count} lines of {file} are no longer true:\n{}\
             Keep the old form working. Delete a line only if the release neither documents nor uses the item.\n",
            broken[..count.min(MAX_LISTED_FACTS)].concat(),
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(lines: &[&str]) -> Facts {
        lines.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn additions_pass_and_a_removal_fails() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("part.txt");
        let check = |current: &[&str]| compare(&path, |fact| contains(&facts(current), fact));
        assert!(check(&["a"]).is_err(), "a part without a snapshot must not pass");
        write(&path, &facts(&[])).unwrap();
        assert!(check(&["a"]).is_err(), "an empty snapshot must not pass");
        write(&path, &facts(&["a", "b"])).unwrap();
        check(&["a", "b", "c"]).unwrap();
        assert!(check(&["a", "c"]).unwrap_err().0.contains("2: b "));
    }

    #[test]
    fn a_changed_fact_shows_its_replacement() {
        let current = facts(&["ls: exit 2", "ls -q: exit 0"]);
        assert_eq!(contains(&current, "ls: exit 1"), Err("now: exit 2".to_owned()));
    }
}
