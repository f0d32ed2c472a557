//! Compiles `init/main.rs`, the init process of containers, which `src/launch/reaper.rs` embeds.

use std::env;
use std::path::Path;
use std::process::Command;

const SOURCE: &str = "init/main.rs";

/// The program is static and has no C library, because it runs in the container's file system.
const CODEGEN_OPTIONS: [&str; 7] = [
    "opt-level=s",
    "panic=abort",
    "strip=symbols",
    "relocation-model=static",
    "link-arg=-static",
    "link-arg=-nostdlib",
    "link-arg=-nostartfiles",
];

fn main() {
    println!("cargo::rerun-if-changed={SOURCE}");
    let variable = |name| env::var_os(name).expect("cargo sets the variable");
    let mut rustc = Command::new(variable("RUSTC"));
    rustc.args([SOURCE, "--edition=2024", "--crate-name=init", "--target"]).arg(variable("TARGET"));
    rustc.arg("-o").arg(Path::new(&variable("OUT_DIR")).join("init"));
    rustc.args(CODEGEN_OPTIONS.map(|option| format!("-C{option}")));
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    assert!(rustc.status().expect("rustc runs").success(), "cannot compile {SOURCE}");
}
