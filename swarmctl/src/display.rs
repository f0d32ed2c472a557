//! The operator's terminal and output files: tables, JSON, prompts and Ctrl-C.

pub mod atomic_file;
pub mod interrupt;
pub mod output;
pub mod plugin_signal;
pub mod prompt;
