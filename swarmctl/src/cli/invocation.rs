//! Decides from the program's name and the environment whether `swarmctl` stands in for Docker Compose.

use std::ffi::OsString;
use std::path::Path;

use sha2::{Digest, Sha256};

use crate::cli::compose_mode::{COMPOSE_VERSION, ComposeMode, MODE_ENV_VAR};
use crate::connection::selection_variables::{CONTEXT_ENV_VAR, HOST_ENV_VAR};
use crate::failure::{Failure, Result};

/// Docker's CLI sets it for a plugin, and passes its own options before the plugin's name.
const PLUGIN_ENV_VAR: &str = "DOCKER_CLI_PLUGIN_ORIGINAL_CLI_COMMAND";
const MAX_CONFIG_BYTES: usize = 16 << 20;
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
        let mut config = variable("DOCKER_CONFIG").or(variable("HOME").map(|home| format!("{home}/.docker")));
        let stated = variable(PLUGIN_ENV_VAR).and_then(|_| take_docker_options(&mut words, &mut config));
        let mut words = Vec::from_iter(words);
        if words.first().is_some_and(|it| it == "--version" || it == "-v") {
            words[0] = "version".into();
        } else if words.is_empty() {
            words.push("--help".into());
        }
        let selection = match stated {
            Some(option) => Some(option),
            None if variable(CONTEXT_ENV_VAR).or(variable(HOST_ENV_VAR)).is_some() => None,
            None => [("--host", "DOCKER_HOST"), ("--context", "DOCKER_CONTEXT")]
                .into_iter()
                .find_map(|(flag, name)| Some((flag, variable(name)?)))
                .or_else(|| Some(("--context", remote_context(Path::new(&config?))?))),
        };
        let selection = selection.map(cluster_option).transpose()?.flatten();
        let start = ["swarmctl".to_owned()].into_iter().chain(selection).chain(["compose".to_owned()]);
        Ok(Self::Command(start.map(OsString::from).chain(words).collect(), ComposeMode::EXACT))
    }
}

/// Returns the context that `docker context use` has selected, unless it is known to have a local socket.
fn remote_context(config: &Path) -> Option<String> {
    let read = |path: &str| {
        let text =
            swarm_compose::text_file::read(std::fs::File::open(config.join(path)).ok()?, MAX_CONFIG_BYTES)
                .ok()?;
        serde_json::from_str::<serde_json::Value>(&text).ok()
    };
    let name = read("config.json")?["currentContext"].as_str().filter(|it| !it.is_empty())?.to_owned();
    let digest = hex::encode(Sha256::digest(&name));
    let context = read(&format!("contexts/meta/{digest}/meta.json")).unwrap_or_default();
    context["Endpoints"]["docker"]["Host"]
        .as_str()
        .is_none_or(|it| !it.starts_with("unix://"))
        .then_some(name)
}

/// Consumes the words up to and including `compose`. Returns the option that selects a daemon, if any.
fn take_docker_options(
    words: &mut (impl Iterator<Item = OsString> + Clone),
    config: &mut Option<String>,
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
            "--config" => *config = Some(value),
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
    fn a_remote_current_context_of_docker_is_never_ignored() {
        let home = tempfile::tempdir().unwrap();
        let meta = home
            .path()
            .join("contexts/meta/ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb");
        std::fs::create_dir_all(&meta).unwrap();
        std::fs::write(home.path().join("config.json"), r#"{"currentContext": "a"}"#).unwrap();
        for (host, variable, option) in [
            ("tcp://a", "A=", " --context=a"),
            ("ssh://a", "A=", " --context=a"),
            ("unix:///a", "A=", ""),
            ("tcp://a", "SWARMCTL_CONTEXT=b", ""),
            ("tcp://a", "SWARM_HOST=/b", ""),
            ("tcp://a", "DOCKER_HOST=unix:///b", ""),
        ] {
            std::fs::write(
                meta.join("meta.json"),
                serde_json::json!({"Endpoints": {"docker": {"Host": host}}}).to_string(),
            )
            .unwrap();
            let line = format!("DOCKER_CONFIG={} {variable} docker-compose up", home.path().display());
            assert_eq!(read(&line), format!("Exact swarmctl{option} compose up"), "{host} {variable}");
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
            ("PLUGIN docker-compose compose", "Exact swarmctl compose --help"),
            ("docker-compose --version", "Exact swarmctl compose version"),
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
