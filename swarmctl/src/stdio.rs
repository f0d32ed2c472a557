//! `print!`, `println!`, `eprint!` and `eprintln!` of this crate. Where the reader has gone (`| head`) they end the program without a
//! word, as a signal ends other tools; those of the standard library panic, and are out of reach here.

use std::fmt::Arguments;
use std::io::{ErrorKind, Write};

use crate::failure::Code;

macro_rules! print {
    ($($text:tt)*) => { $crate::stdio::write(std::io::stdout(), format_args!($($text)*)) };
}

macro_rules! println {
    () => { $crate::stdio::write(std::io::stdout(), format_args!("\n")) };
    ($($text:tt)*) => { $crate::stdio::write(std::io::stdout(), format_args!("{}\n", format_args!($($text)*))) };
}

macro_rules! eprint {
    ($($text:tt)*) => { $crate::stdio::write(std::io::stderr(), format_args!($($text)*)) };
}

macro_rules! eprintln {
    () => { $crate::stdio::write(std::io::stderr(), format_args!("\n")) };
    ($($text:tt)*) => { $crate::stdio::write(std::io::stderr(), format_args!("{}\n", format_args!($($text)*))) };
}

pub fn write(mut to: impl Write, text: Arguments<'_>) {
    match to.write_fmt(text) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(Code::NobodyReads as i32),
        // Where even that cannot be told, the exit code has to do.
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "error: cannot write output: {error}");
            std::process::exit(Code::Failed as i32);
        }
    }
}
