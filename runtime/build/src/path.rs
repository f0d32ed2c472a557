//! Lexical path operations that do not access the file system.

/// Resolves `path` against `directory`. The result has no `.`, `..` or double slashes, and never escapes the root.
pub(crate) fn absolute(directory: &str, path: &str) -> String {
    path_clean::clean(std::path::Path::new("/").join(directory).join(path)).to_string_lossy().into_owned()
}

/// Normalizes `path` relative to a root, without a leading slash. The root itself is the empty string.
pub(crate) fn relative(path: &str) -> String {
    absolute("", path).split_off(1)
}

/// Like [`relative`], but returns `.` for the root, so the result can be opened.
pub(crate) fn relative_or_dot(path: &str) -> String {
    let path = relative(path);
    if path.is_empty() { ".".to_owned() } else { path }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_cannot_escape_the_root() {
        assert_eq!(absolute("/a/b", "../c/./d//"), "/a/c/d");
        assert_eq!(absolute("/a", "/../x"), "/x");
        assert_eq!(absolute("", "."), "/");
        assert_eq!(relative("/../a/b/.."), "a");
    }
}
