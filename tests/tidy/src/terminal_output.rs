//! Checks that `swarmctl` prints only through the macros in `stdio.rs`, which escape terminal controls.

/// The modules that may write unescaped bytes, each with the reason.
const EXEMPT: &[(&str, &str)] = &[
    ("stdio.rs", "the macros"),
    ("display/output.rs", "JSON and templates"),
    ("commands.rs", "JSON and completion scripts"),
    ("connection/ssh/tunnel.rs", "the API relay"),
    ("progress/draw.rs", "cursor movements around escaped lines"),
    ("commands/overview/status_text.rs", "colours around escaped text"),
    ("commands/top/terminal.rs", "the screen, whose text is escaped in rows.rs"),
    ("commands/logs.rs", "container output"),
    ("commands/run.rs", "container output"),
    ("commands/exec.rs", "container output"),
    ("commands/cp.rs", "archives"),
    ("commands/image.rs", "archives"),
    ("commands/recovery.rs", "cluster backups"),
    ("commands/stack/config.rs", "the resolved Compose file"),
    ("commands/compose/list.rs", "JSON"),
];

/// Counts the expressions that can write to stdout or stderr without escaping.
fn raw_writers(source: &str) -> usize {
    let source: String = source.split_whitespace().collect();
    let is_writer = |(start, name): &(usize, &str)| {
        let (before, after) = (&source[..*start], &source[start + name.len()..]);
        let is_query = after.starts_with(".is_terminal()") || after.starts_with(".flush()");
        let before = before.trim_end_matches("std::io::");
        !is_query && !before.ends_with("tcgetwinsize(") && !before.ends_with(['.', '_'])
    };
    let names = ["stdout()", "stderr()", "print_raw(", "std::print", "std::eprint", "/dev/tty\""];
    names.iter().flat_map(|name| source.match_indices(name)).filter(is_writer).count()
}

#[test]
fn swarmctl_writes_unescaped_bytes_only_in_exempt_modules() {
    let mut found = Vec::new();
    for (path, source) in crate::rust_files() {
        let Ok(module) = path.strip_prefix("swarmctl/src") else { continue };
        if module.ends_with("main.rs") {
            let first = source.lines().find(|line| line.starts_with("mod "));
            assert_eq!(first, Some("mod stdio;"), "a module before stdio would use the standard macros");
        }
        if raw_writers(&source) > 0 && !EXEMPT.iter().any(|(exempt, _)| module.starts_with(exempt)) {
            found.push(path.display().to_string());
        }
    }
    assert!(
        found.is_empty(),
        "these files write to stdout or stderr without escaping:\n{}\n\
         Use print!, eprint! or output::print. If the bytes must not change, add the file to EXEMPT.",
        found.join("\n")
    );
}

#[test]
fn writes_are_found_and_queries_are_not() {
    for (source, count) in [
        (r#"writeln!(std::io::stdout(), "{name}")"#, 1),
        ("let out = io::stderr()\n.lock(); stdio::print_raw(name)", 2),
        (r#"std::println!("{name}")"#, 1),
        ("stdout().is_terminal(); stderr().flush(); tcgetwinsize(std::io::stdout()); it.use_stderr()", 0),
    ] {
        assert_eq!(raw_writers(source), count, "{source}");
    }
}
