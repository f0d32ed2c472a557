//! Replacements for `print!`, `println!`, `eprint!` and `eprintln!` that shadow the standard macros in this crate.
//!
//! The macros escape terminal controls, because names, labels and messages are untrusted. `tests/tidy` lists the modules
//! that may write in another way. On a broken pipe (`| head`) the macros exit silently, as SIGPIPE would.

use std::fmt::Arguments;
use std::io::{ErrorKind, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use swarm_model::terminal_text::{escape, escape_line};

use crate::failure::FailureCode;

macro_rules! print {
    ($($text:tt)*) => { $crate::stdio::write(std::io::stdout(), format_args!($($text)*)) };
}

macro_rules! println {
    () => { $crate::stdio::write_line(format_args!("")) };
    ($($text:tt)*) => { $crate::stdio::write_line(format_args!($($text)*)) };
}

macro_rules! eprint {
    ($($text:tt)*) => { $crate::stdio::write_stderr(format_args!($($text)*)) };
}

macro_rules! eprintln {
    () => { $crate::stdio::write_stderr(format_args!("\n")) };
    ($($text:tt)*) => { $crate::stdio::write_stderr(format_args!("{}\n", format_args!($($text)*))) };
}

static PRINTS_TO_STDERR: AtomicBool = AtomicBool::new(false);

/// Makes `println!` write to stderr from now on. Compose prints nothing to stdout when it changes containers.
pub fn print_results_to_stderr() {
    PRINTS_TO_STDERR.store(true, Ordering::Relaxed);
}

static HAS_JSON_PROGRESS: AtomicBool = AtomicBool::new(false);

/// Makes each line on stderr a JSON object from now on, as with Compose's `--progress json`.
pub fn use_json_progress() {
    HAS_JSON_PROGRESS.store(true, Ordering::Relaxed);
}

pub fn has_json_progress() -> bool {
    HAS_JSON_PROGRESS.load(Ordering::Relaxed)
}

pub fn print_event(event: &serde_json::Value) {
    write(std::io::stderr(), format_args!("{event}\n"));
}

pub fn write_stderr(text: Arguments<'_>) {
    if !has_json_progress() {
        return write(std::io::stderr(), text);
    }
    text.to_string().lines().for_each(|line| print_event(&serde_json::json!({"tail": true, "text": line})));
}

pub fn write_line(text: Arguments<'_>) {
    if PRINTS_TO_STDERR.load(Ordering::Relaxed) {
        return write_stderr(format_args!("{text}\n"));
    }
    write(std::io::stdout(), format_args!("{text}\n"));
}

pub fn write(to: impl Write, text: Arguments<'_>) {
    write_bytes(to, &escape(&text.to_string()));
}

/// Prints to stdout without escaping. The text must be JSON, an export, or our own sequences around escaped text.
pub fn print_raw(text: &str) {
    write_bytes(std::io::stdout(), text);
}

/// Clears the terminal on stdout.
pub fn clear_screen() {
    print_raw("\x1b[H\x1b[J");
}

/// Overwrites the current line of the terminal on stderr.
pub fn replace_line(text: &str) {
    write_bytes(std::io::stderr(), &format!("\r\x1b[2K{}", escape_line(text)));
}

fn write_bytes(mut to: impl Write, text: &str) {
    match to.write_all(text.as_bytes()) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => {
            std::process::exit(FailureCode::BrokenPipe as i32)
        }
        // If stderr cannot be written either, only the exit code reports the failure.
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "error: cannot write output: {error}");
            std::process::exit(FailureCode::Failed as i32);
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn printed_text_is_escaped_and_printed_json_keeps_its_values() {
        let label = serde_json::json!("\x1b[31m\\\u{9b}\u{202e}");
        let mut printed = Vec::new();
        super::write(&mut printed, format_args!("{label}\n"));
        assert!(printed.is_ascii());
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&printed).unwrap(), label);
    }
}
