//! Checks the links, repository paths and `swarmctl` commands in the project's Markdown files.
#![allow(clippy::unwrap_used, reason = "a test that cannot read the manual fails")]

use std::fs;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use crate::cli::Cli;

const DIRECTORIES: &[&str] = &[
    ".",
    "docs",
    "docs/start",
    "docs/concepts",
    "docs/guides/deploy",
    "docs/guides/routes",
    "docs/guides/operate",
    "docs/reference",
    "docs/internals",
    "docs/internals/adr",
    "deploy",
    "deploy/examples/shop",
    "agent",
    "agent/core",
    "agent/network",
    "agent/proxy",
    "manager",
    "manager/core",
    "proto",
    "runtime",
    "swarmctl",
];
/// A path in the manual starts in one of these directories.
const PATH_BASES: [&str; 5] =
    [".", "manager/core/src", "manager/core/api/src", "manager/core/decisions/src", "manager/core/state/src"];

#[derive(Default)]
struct Page {
    path: PathBuf,
    anchors: Vec<String>,
    links: Vec<String>,
    inline_code: Vec<String>,
    code_blocks: String,
}

impl Page {
    fn read(path: &Path) -> Self {
        let mut page = Self { path: path.to_owned(), ..Self::default() };
        let (mut heading, mut in_block) = (None::<String>, false);
        for event in Parser::new_ext(&fs::read_to_string(path).unwrap(), Options::ENABLE_TABLES) {
            if let (Some(heading), Event::Text(text) | Event::Code(text)) = (&mut heading, &event) {
                heading.push_str(text);
            }
            match event {
                Event::Start(Tag::Heading { .. }) => heading = Some(String::new()),
                Event::End(TagEnd::Heading(_)) => page.anchors.extend(heading.take().as_deref().map(anchor)),
                Event::Start(Tag::CodeBlock(_)) => in_block = true,
                Event::End(TagEnd::CodeBlock) => in_block = false,
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    page.links.push(dest_url.to_string());
                }
                Event::Code(code) => page.inline_code.push(code.to_string()),
                Event::Text(text) if in_block => page.code_blocks.push_str(&text),
                _ => {}
            }
        }
        page
    }
}

/// GitHub's anchor for a heading.
fn anchor(heading: &str) -> String {
    let is_kept = |letter: &char| letter.is_alphanumeric() || " -_".contains(*letter);
    heading.to_lowercase().chars().filter(is_kept).collect::<String>().replace(' ', "-")
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn check_pages(check: impl Fn(&Page) -> Vec<String>) {
    let files = DIRECTORIES.iter().flat_map(|directory| fs::read_dir(root().join(directory)).unwrap());
    let paths = files.map(|file| file.unwrap().path()).filter(|path| path.extension() == Some("md".as_ref()));
    let pages: Vec<Page> = paths.map(|path| Page::read(&path)).collect();
    assert!(pages.len() > 20, "only {} pages were found", pages.len());
    let mut errors = Vec::new();
    for page in &pages {
        let name = page.path.strip_prefix(root()).unwrap().display();
        errors.extend(check(page).iter().map(|fault| format!("{name}: {fault}")));
    }
    assert!(errors.is_empty(), "\n{}", errors.join("\n"));
}

#[test]
fn links_lead_to_existing_files_and_headings() {
    check_pages(|page| {
        let is_broken = |link: &&String| {
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.path.clone() } else { page.path.with_file_name(file) };
            !target.exists()
                || !heading.is_empty() && !Page::read(&target).anchors.iter().any(|it| it == heading)
        };
        page.links.iter().filter(|link| !link.contains("://")).filter(is_broken).cloned().collect()
    });
}

#[test]
fn cited_paths_exist() {
    check_pages(|page| {
        let is_missing = |path: &&String| {
            let Some((first, _)) = path.split_once('/') else { return false };
            let is_plain =
                path.chars().all(|letter| letter.is_ascii_lowercase() || "0123456789/._-".contains(letter));
            let is_ours = !["", ".", "..", "target"].contains(&first)
                && PATH_BASES.iter().any(|base| root().join(base).join(first).is_dir());
            let is_source = Path::new(path).extension() == Some("rs".as_ref());
            is_plain
                && (is_ours || is_source)
                && !PATH_BASES.iter().any(|base| root().join(base).join(path).exists())
        };
        page.inline_code.iter().filter(is_missing).cloned().collect()
    });
}

/// Parses each `swarmctl` command of a shell line. A fragment may omit arguments and use placeholders.
fn command_errors(line: &str, is_fragment: bool) -> Vec<String> {
    let Some(words) = shlex::split(line) else { return vec![format!("{line}: invalid quoting")] };
    let is_separator =
        |word: &String| ["|", "||", "&&", "&", ";"].contains(&word.as_str()) || word.starts_with(['<', '>']);
    let commands =
        words.split(is_separator).filter(|words| words.first().is_some_and(|word| word == "swarmctl"));
    let fault = |words: &[String]| {
        let error = Cli::read(words.iter().map(Into::into)).err()?;
        let has_placeholder =
            words.iter().any(|word| word.contains(['…', '$']) || word.ends_with(char::is_uppercase));
        let is_allowed = match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
            ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument => false,
            ErrorKind::InvalidValue | ErrorKind::ValueValidation => has_placeholder || is_fragment,
            _ => is_fragment,
        };
        (!is_allowed).then(|| format!("{line}: {}", error.to_string().lines().next().unwrap_or_default()))
    };
    commands.filter_map(fault).collect()
}

#[test]
fn documented_commands_parse() {
    assert_eq!(command_errors("echo x | swarmctl service ls --no-such-flag", true).len(), 1);
    assert_eq!(command_errors("swarmctl service scale", false).len(), 1);
    check_pages(|page| {
        let blocks = page.code_blocks.replace("\\\n", " ");
        let examples = blocks.lines().map(|line| (line.trim().trim_start_matches("$ "), false));
        let lines = examples.chain(page.inline_code.iter().map(|code| (code.as_str(), true)));
        let is_diagram = |line: &str| line.contains('─');
        let is_command = |line: &str| line.starts_with("swarmctl ") || line.contains("| swarmctl ");
        let lines = lines.filter(|(line, _)| is_command(line) && !is_diagram(line));
        lines.flat_map(|(line, is_fragment)| command_errors(line, is_fragment)).collect()
    });
}
