//! Writes xterm.js to `OUT_DIR`, with its licence. If the packages are neither installed nor downloadable, the files are
//! empty, and the dashboard has no terminal.

#[path = "build/npm.rs"]
mod npm;

use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// The directory with the lockfile.
const PROJECT: &str = "xterm";
const SCOPE: &str = "@xterm";

fn main() -> io::Result<()> {
    // Cargo treats a missing path as changed on every build. This directory always exists, and cargo scans all of it.
    println!("cargo::rerun-if-changed={PROJECT}");
    let output = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    let [script, style] = bundles(&output).unwrap_or_else(|error| {
        println!(
            "cargo::warning=cannot get xterm.js: {error}. The dashboard will have no terminal. To add it, install \
             swarmctl again with access to an npm registry (NPM_CONFIG_REGISTRY), or run `npm ci --ignore-scripts` in \
             swarmctl/ui/xterm and build again."
        );
        Default::default()
    });
    fs::write(output.join("xterm.js"), script)?;
    fs::write(output.join("xterm.css"), style)
}

/// Returns the script and the style sheet.
fn bundles(output: &Path) -> io::Result<[String; 2]> {
    let (xterm, fit) = (package_directory("xterm", output)?, package_directory("addon-fit", output)?);
    let script = with_licence(&xterm, "lib/xterm.js")? + &with_licence(&fit, "lib/addon-fit.js")?;
    Ok([script, with_licence(&xterm, "css/xterm.css")?])
}

fn package_directory(name: &str, output: &Path) -> io::Result<PathBuf> {
    let package = npm::LockedPackage::read(Path::new(PROJECT), &format!("{SCOPE}/{name}"))?;
    if let Some(directory) = package.installed_in(Path::new(PROJECT)) {
        return Ok(directory);
    }
    if variable("CARGO_NET_OFFLINE").as_deref() == Some("true") {
        return Err(io::Error::other("CARGO_NET_OFFLINE forbids the download"));
    }
    package.download(&npm::registry(SCOPE, &npm_settings()), &output.join(name))
}

/// Returns npm's settings in the syntax of `.npmrc`, in rising order of precedence.
fn npm_settings() -> String {
    let setting = |name: &str| variable(&name.to_lowercase()).or_else(|| variable(name));
    let user =
        setting("NPM_CONFIG_USERCONFIG").map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(".npmrc")));
    let global = setting("NPM_CONFIG_GLOBALCONFIG").unwrap_or_else(|| "/etc/npmrc".to_owned());
    let files = [Some(global.into()), user, Some(Path::new(PROJECT).join(".npmrc"))];
    let texts = files.into_iter().filter_map(|path| fs::read_to_string(path?).ok());
    texts
        .chain(setting("NPM_CONFIG_REGISTRY").map(|url| format!("registry={url}")))
        .collect::<Vec<_>>()
        .join("\n")
}

fn variable(name: &str) -> Option<String> {
    println!("cargo::rerun-if-env-changed={name}");
    env::var(name).ok().filter(|value| !value.is_empty())
}

fn with_licence(package: &Path, file: &str) -> io::Result<String> {
    let (licence, source) =
        (fs::read_to_string(package.join("LICENSE"))?, fs::read_to_string(package.join(file))?);
    // The dashboard serves no source maps.
    let code = source.rsplit_once("//# sourceMappingURL=").map_or(source.as_str(), |(code, _)| code);
    Ok(format!("/*! {SCOPE} {file}\n{licence}*/\n{code}\n"))
}
