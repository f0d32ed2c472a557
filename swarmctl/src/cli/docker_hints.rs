//! The Docker commands and flags that `swarmctl` does not have, each with the reason and an alternative.

#[cfg(test)]
mod tests;

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::cli::Cli;
use crate::failure::Failure;

/// A command path, one of its flags or subcommands, the reason why that is not supported, and what to do instead.
///
/// The path `compose *` stands for every subcommand of `compose`. The name `-d --driver` lists several spellings.
type Unsupported = (&'static str, &'static str, &'static str, &'static str);

const OMIT: &str = "retry without this flag";
const WINDOWS_ONLY: &str = "it applies only to Windows containers";
const NO_REGISTRY: &str = "built images are stored in the cluster and run without a registry";
const PUSH_LATER: &str = "retry without this flag, then run swarmctl image push NAME";
const OFFLINE: &str = "this command does not contact the cluster or a registry, and every deployment pins its images to digests";
const SHOW_DIGEST: &str = "to see a deployed digest: swarmctl service inspect SERVICE";

#[rustfmt::skip]
const UNSUPPORTED: &[Unsupported] = &[
    ("service create", "--credential-spec", WINDOWS_ONLY, OMIT),
    ("service update", "--credential-spec", WINDOWS_ONLY, OMIT),
    ("service logs", "--no-resolve", "logs are stored with the names of their service and node", "to see the IDs: swarmctl service ps --no-resolve SERVICE"),
    ("secret create", "-d --driver", "the cluster has no secret plugins", "store the value itself: COMMAND | swarmctl secret create NAME -"),
    ("image build", "--push", NO_REGISTRY, PUSH_LATER),
    ("image build", "--cache-from --cache-to", "the build cache is kept on the build node", OMIT),
    ("image build", "--iidfile", "the image's digest is printed instead", "swarmctl image build -q … > FILE"),
    ("compose", "bridge", "the cluster runs Compose files without converting them", "swarmctl compose up"),
    ("compose", "publish", "Compose files are not stored in registries", "to push the images: swarmctl compose push"),
    ("compose", "commit", "images are built from Dockerfiles, so that any node can reproduce them", "swarmctl docker commit CONTAINER_ID NAME"),
    ("compose", "--all-resources", "a stack has only the networks, volumes and files that its services use", OMIT),
    ("compose build", "--builder", "the cluster chooses the build node", OMIT),
    ("compose build", "--check --print", "the builder has no linter and does not use Bake", "to check a Dockerfile: swarmctl image build --dry-run DIRECTORY"),
    ("compose build", "--provenance --sbom", "the builder creates no attestations", OMIT),
    ("compose exec", "--privileged", "a command has the privileges of its container", "set privileged: true on the service, and retry without this flag"),
    ("compose config", "--resolve-image-digests --lock-image-digests", OFFLINE, SHOW_DIGEST),
];

/// Returns the failure for a command line that `error` rejected because of an unsupported flag or subcommand.
pub fn explain(error: &clap::Error, arguments: impl IntoIterator<Item = OsString>) -> Option<Failure> {
    let context = match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        _ => return None,
    };
    let ContextValue::String(name) = error.get(context)? else { return None };
    let path = command_path(arguments)?;
    let (_, _, reason, next) = find(&path, name)?;
    Some(Failure::usage(format!("{path} {name} is not supported: {reason}")).hint(*next))
}

/// Returns the subcommands that an invalid command line selects before its error, e.g. `service create`.
fn command_path(arguments: impl IntoIterator<Item = OsString>) -> Option<String> {
    let matches = Cli::definition().ignore_errors(true).try_get_matches_from(arguments).ok()?;
    let levels = std::iter::successors(matches.subcommand(), |(_, below)| below.subcommand());
    Some(levels.map(|(name, _)| name).collect::<Vec<_>>().join(" "))
}

fn find(path: &str, name: &str) -> Option<&'static Unsupported> {
    let path = match path {
        "up" => "compose up",
        "down" => "compose down",
        "stack config" => "compose config",
        "build" => "image build",
        path => path,
    };
    UNSUPPORTED
        .iter()
        .find(|(pattern, names, ..)| covers(pattern, path) && names.split(' ').any(|it| it == name))
}

fn covers(pattern: &str, path: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == path, |parent| path.starts_with(parent))
}

/// Returns the equivalent of a Docker command that has another name here.
pub fn command_hint(command: &str) -> Option<&'static str> {
    Some(match command {
        "load" | "rmi" => "swarmctl image load, or swarmctl image rm",
        "push" | "save" | "tag" | "history" => "swarmctl image push, save, tag or history",
        "info" | "swarm" => "swarmctl cluster --help",
        "create" | "rm" | "scale" | "update" => "swarmctl service --help",
        "deploy" => "swarmctl stack deploy -c compose.yaml NAME",
        _ => return None,
    })
}
