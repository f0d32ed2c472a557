//! Tests that check the source text of the whole workspace. Each failure names the fix.

#![cfg(test)]

mod serialized_names;
mod system_labels;
mod terminal_output;
mod terms;
mod time_limits;

use std::fs;
use std::path::{Path, PathBuf};

/// The path, relative to the workspace, and the text of every Rust file outside this crate.
fn rust_files() -> Vec<(PathBuf, String)> {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let (mut files, mut directories) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(workspace.join(&directory)).unwrap().map(Result::unwrap) {
            let (name, path) = (entry.file_name(), directory.join(entry.file_name()));
            if name == "target" || name.to_string_lossy().starts_with('.') || path == Path::new("tests/tidy")
            {
                continue;
            }
            if entry.file_type().unwrap().is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                files.push((path, fs::read_to_string(entry.path()).unwrap()));
            }
        }
    }
    assert!(!files.is_empty());
    files
}
