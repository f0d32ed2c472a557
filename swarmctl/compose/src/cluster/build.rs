//! Translates the keys of a service's `build` section.

use std::collections::BTreeMap;

use swarm_model::FileKind;

use super::draft::{read_pairs, read_strings, text};
use super::key_support::{KeyRule, apply, approximated, only_values, rejected, supported, with_details};
use super::shared_objects::SharedObjects;
use super::{Content, Stack};
use crate::error::Error;
use crate::yaml_node::{Node, Value};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Build {
    /// The stack that the image belongs to.
    pub stack: String,
    /// A directory on the client's machine, or a repository URL.
    pub context: String,
    /// The Dockerfile's path, relative to the context.
    pub dockerfile: String,
    /// The content of an inline Dockerfile.
    pub inline_dockerfile: Option<String>,
    pub arguments: BTreeMap<String, String>,
    pub target: String,
    pub labels: BTreeMap<String, String>,
    pub additional_contexts: BTreeMap<String, String>,
    /// The build secrets, by ID.
    pub secrets: BTreeMap<String, Content>,
    /// The SSH agent IDs, each with a socket or key path. `None` selects the agent from the environment.
    pub ssh_agents: Vec<(String, Option<String>)>,
    pub platform: String,
    pub tags: Vec<String>,
    pub no_cache: bool,
    /// The ID and Compose name of each build secret, until the secrets are resolved.
    pub(super) unresolved_secrets: Vec<(String, String)>,
}

#[rustfmt::skip]
pub static KEY_RULES: &[KeyRule<Build>] = &[
    supported("context", |it, node| { it.context = text(node); Ok(()) }),
    supported("dockerfile", |it, node| { it.dockerfile = text(node); Ok(()) }),
    supported("dockerfile_inline", |it, node| { it.inline_dockerfile = Some(text(node)); Ok(()) }),
    supported("args", |it, node| { it.arguments = read_pairs(node); Ok(()) }),
    supported("target", |it, node| { it.target = text(node); Ok(()) }),
    supported("labels", |it, node| { it.labels = read_pairs(node); Ok(()) }),
    supported("tags", |it, node| { it.tags = read_strings(node); Ok(()) }),
    with_details("a context can be a directory, a git repository or docker-image://NAME", supported("additional_contexts", set_contexts)),
    supported("secrets", |it, node| { it.unresolved_secrets = node.list().iter().map(secret_reference).collect(); Ok(()) }),
    supported("ssh", |it, node| { it.ssh_agents = read_strings(node).iter().map(|text| ssh_agent(text)).collect(); Ok(()) }),
    supported("no_cache", |it, node| { it.no_cache = node.value == Value::Bool(true); Ok(()) }),
    with_details("each is built on a node of that platform", supported("platforms", |it, node| { it.platform = read_strings(node).join(","); Ok(()) })),
    approximated("no_cache_filter", "ignored; use no_cache to disable the build cache for all stages", |_, _| Ok(true)),
    approximated("cache_from", "ignored; builds use the local cache of the build node", |_, _| Ok(true)),
    approximated("cache_to", "ignored; builds use the local cache of the build node", |_, _| Ok(true)),
    approximated("pull", "ignored; base image tags are resolved once per build", |_, _| Ok(true)),
    approximated("provenance", "ignored; build attestations are not generated", |_, _| Ok(true)),
    approximated("sbom", "ignored; build attestations are not generated", |_, _| Ok(true)),
    approximated("shm_size", "ignored; the size of /dev/shm cannot be set for builds", |_, _| Ok(true)),
    approximated("ulimits", "ignored; build steps use the node's ulimits", |_, _| Ok(true)),
    rejected("extra_hosts", "build steps use the node's DNS servers", "use the IP address in the Dockerfile"),
    rejected("entitlements", "builds cannot run with extra privileges", "remove this key"),
    rejected("privileged", "builds cannot run with extra privileges", "remove this key"),
    only_values("network", &["default"], |_, _| Ok(())),
    only_values("isolation", &["default"], |_, _| Ok(())),
];

/// Translates a `build` section. `key` is the dotted path of `node`, for notes.
pub fn read(node: &Node, key: &str, shared: &SharedObjects, stack: &mut Stack) -> Result<Build, Error> {
    let mut build = Build { stack: shared.project.clone(), ..Build::default() };
    apply(KEY_RULES, node, &mut build, key, &mut stack.notes)?;
    for (id, source) in std::mem::take(&mut build.unresolved_secrets) {
        let name = shared.secrets.get(&source).cloned().unwrap_or_default();
        let Some(file) = stack.files.get(&(FileKind::Secret, name)) else {
            let error = node.error(format!("uses the external secret {source}, which builds cannot read"));
            return Err(error
                .under_key("secrets")
                .advice("define the secret with `file:` or `environment:`"));
        };
        build.secrets.insert(id, file.content.clone());
    }
    Ok(build)
}

fn set_contexts(it: &mut Build, node: &Node) -> Result<(), Error> {
    it.additional_contexts = read_pairs(node);
    match it.additional_contexts.iter().find(|(_, location)| location.starts_with("service:")) {
        Some((name, _)) => {
            let error =
                node.error(format!("uses another service as the context {name}, which is not supported"));
            Err(error.advice("use docker-image://IMAGE with the image name of that service"))
        }
        None => Ok(()),
    }
}

fn ssh_agent(text: &str) -> (String, Option<String>) {
    match text.split_once(": ") {
        Some((id, path)) => (id.to_owned(), Some(path.to_owned())),
        None => (text.to_owned(), None),
    }
}

/// Returns a build secret's ID and its name in the Compose file.
fn secret_reference(node: &Node) -> (String, String) {
    let source = node.text_of("source");
    let id = match node.text_of("target") {
        "" => source,
        target => target.rsplit('/').next().unwrap_or(target),
    };
    (id.to_owned(), source.to_owned())
}
