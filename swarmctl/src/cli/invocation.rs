//! Decides from the program's name and the environment whether `swarmctl` stands in for Docker Compose.

use std::ffi::OsString;
use std::path::Path;

use crate::cli::compose_mode::{COMPOSE_VERSION, ComposeMode, MODE_ENV_VAR};
use crate::connection::selection_variables::{CONTEXT_ENV_VAR, HOST_ENV_VAR};
use crate::failure::{Failure, Result};

/// Docker's CLI sets it for a plugin, and passes its own options before the plugin's name.
const PLUGIN_ENV_VAR: &str = "DOCKER_CLI_PLUGIN_ORIGINAL_CLI_COMMAND";
/// The options of Docker's CLI that take a value.
const DOCKER_OPTIONS: [&str; 10] = [
    "--config",
    "-c",
    "--context",
    "-H",
    "--host",
    "-l",
    "--log-level",
    "--tlscacert",
    "--tlscert",
    "--tlskey",
];

#[derive(Debug, PartialEq, Eq)]
pub enum Invocation {
    /// A command line of `swarmctl`, which starts with the program's name.
    Command(Vec<OsString>, ComposeMode),
    /// Docker's CLI requests [`plugin_metadata`].
    PluginMetadata,
}

pub fn plugin_metadata() -> serde_json::Value {
    serde_json::json!({
        "SchemaVersion": "0.1.0",
        "Vendor": format!("swarmctl {}", env!("CARGO_PKG_VERSION")),
        "Version": format!("v{COMPOSE_VERSION}"),
        "ShortDescription": "Run Compose projects on a swarm cluster",
    })
}

impl Invocation {
    /// `variable` returns an environment variable, or `None` if it is unset or empty.
    pub fn read(arguments: Vec<OsString>, variable: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let program = arguments.first().and_then(|path| Path::new(path).file_name());
        if program.is_none_or(|name| name != "docker-compose") {
            return match variable(MODE_ENV_VAR).as_deref() {
                None | Some("native") => Ok(Self::Command(arguments, ComposeMode::default())),
                Some("docker") => Ok(Self::Command(arguments, ComposeMode::EXACT)),
                Some(other) => {
                    Err(Failure::usage(format!("invalid {MODE_ENV_VAR}={other:?}: use docker or native")))
                }
            };
        }
        let mut words = arguments[1..].iter().cloned();
        if arguments.get(1).is_some_and(|word| word == "docker-cli-plugin-metadata") {
            return Ok(Self::PluginMetadata);
        }
        let stated = variable(PLUGIN_ENV_VAR).and_then(|_| take_docker_options(&mut words));
        let selection = match stated {
            Some(option) => Some(option),
            None if variable(CONTEXT_ENV_VAR).or(variable(HOST_ENV_VAR)).is_some() => None,
            None => [("--host", "DOCKER_HOST"), ("--context", "DOCKER_CONTEXT")]
                .into_iter()
                .find_map(|(flag, name)| Some((flag, variable(name)?))),
        };
        let selection = selection.map(cluster_option).transpose()?.flatten();
        let start = ["swarmctl".to_owned()].into_iter().chain(selection).chain(["compose".to_owned()]);
        Ok(Self::Command(start.map(OsString::from).chain(words).collect(), ComposeMode::EXACT))
    }
}

/// Consumes the words up to and including `compose`. Returns the option that selects a daemon, if any.
fn take_docker_options(
    words: &mut (impl Iterator<Item = OsString> + Clone),
) -> Option<(&'static str, String)> {
    let (mut rest, mut selection) = (words.clone(), None);
    loop {
        let word = rest.next()?.into_string().ok()?;
        if !word.starts_with('-') {
            // A program that the plugin has started inherits the variable, but passes no `compose`.
            (word == "compose").then(|| *words = rest)?;
            return selection;
        }
        let (name, value) = match word.split_once('=') {
            Some((name, value)) => (name, value.to_owned()),
            None if DOCKER_OPTIONS.contains(&word.as_str()) => {
                (word.as_str(), rest.next()?.into_string().ok()?)
            }
            None if word.starts_with("-H") => ("-H", word[2..].to_owned()),
            None => continue,
        };
        match name {
            "-c" | "--context" => selection = Some(("--context", value)),
            "-H" | "--host" => selection = Some(("--host", value)),
            _ => {}
        }
    }
}

/// Translates Docker's choice of a daemon, so that a script for a remote host never changes another cluster.
fn cluster_option((flag, value): (&str, String)) -> Result<Option<String>> {
    match (flag, value.split_once("://").map(|(scheme, _)| scheme)) {
        ("--context", _) if value == "default" => Ok(None),
        ("--context", _) | (_, Some("ssh")) => Ok(Some(format!("{flag}={value}"))),
        // A local socket speaks Docker's API, which `swarmctl` does not use.
        (_, Some("unix")) => Ok(None),
        _ => Err(Failure::failed(format!("the Docker host {value} is not supported"))
            .hint(format!("select the cluster with {CONTEXT_ENV_VAR}, or use ssh://HOST"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> String {
        let (variables, words): (Vec<_>, Vec<_>) =
            line.split(' ').partition(|it| it.starts_with(char::is_uppercase));
        let variable = |name: &str| {
            variables.iter().find_map(|it| it.strip_prefix(&format!("{name}="))).map(str::to_owned)
        };
        match Invocation::read(words.into_iter().map(Into::into).collect(), variable) {
            Ok(Invocation::Command(words, mode)) => {
                let mode = if mode == ComposeMode::EXACT { "Exact" } else { "Native" };
                format!("{mode} {}", words.join(" ".as_ref()).display())
            }
            Ok(Invocation::PluginMetadata) => "metadata".to_owned(),
            Err(_) => "error".to_owned(),
        }
    }

    #[test]
    fn the_name_and_the_variables_select_the_mode_and_the_cluster() {
        for (line, expected) in [
            ("swarmctl up", "Native swarmctl up"),
            ("DOCKER_HOST=ssh://a swarmctl up", "Native swarmctl up"),
            ("SWARMCTL_COMPOSE=docker swarmctl up", "Exact swarmctl up"),
            ("SWARMCTL_COMPOSE=yes swarmctl up", "error"),
            ("/bin/docker-compose -f a up", "Exact swarmctl compose -f a up"),
            ("docker-compose docker-cli-plugin-metadata", "metadata"),
            ("DOCKER_HOST=ssh://a docker-compose up", "Exact swarmctl --host=ssh://a compose up"),
            ("DOCKER_HOST=ssh://a SWARMCTL_CONTEXT=b docker-compose up", "Exact swarmctl compose up"),
            ("DOCKER_HOST=unix:///a docker-compose up", "Exact swarmctl compose up"),
            ("DOCKER_HOST=tcp://a docker-compose up", "error"),
            ("DOCKER_CONTEXT=prod docker-compose up", "Exact swarmctl --context=prod compose up"),
            ("PLUGIN docker-compose compose up", "Exact swarmctl compose up"),
            (
                "PLUGIN docker-compose -D --config compose -c a compose ps",
                "Exact swarmctl --context=a compose ps",
            ),
            ("PLUGIN docker-compose -Hssh://a compose ps", "Exact swarmctl --host=ssh://a compose ps"),
            ("PLUGIN docker-compose -p a logs compose", "Exact swarmctl compose -p a logs compose"),
        ] {
            assert_eq!(
                read(&line.replace("PLUGIN", &format!("{PLUGIN_ENV_VAR}=docker"))),
                expected,
                "{line}"
            );
        }
    }
}
