//! What becomes of each key of a build.

use std::collections::BTreeMap;

use swarm_model::FileKind;

use super::draft::{pairs, text, texts};
use super::key_support::{Line, apply, but, honoured, near, refused, values};
use super::shared_objects::Shared;
use super::{Content, Stack};
use crate::error::Error;
use crate::yaml_node::{Node, Value};

/// How an image is made.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Build {
    /// A directory of the machine where the command is typed, or a repository's address.
    pub context: String,
    /// From there on.
    pub dockerfile: String,
    /// The Dockerfile itself.
    pub inline: Option<String>,
    pub arguments: BTreeMap<String, String>,
    pub target: String,
    pub labels: BTreeMap<String, String>,
    pub contexts: BTreeMap<String, String>,
    /// By their ids.
    pub secrets: BTreeMap<String, Content>,
    /// Ids of SSH agents, each with a socket or a key unless it is that of the environment.
    pub ssh: Vec<(String, Option<String>)>,
    pub platform: String,
    pub tags: Vec<String>,
    pub no_cache: bool,
    /// Secrets by the files' names, until they are looked up.
    pub(super) wanted_secrets: Vec<(String, String)>,
}

#[rustfmt::skip]
pub static LINES: &[Line<Build>] = &[
    honoured("context", |it, node| { it.context = text(node); Ok(()) }),
    honoured("dockerfile", |it, node| { it.dockerfile = text(node); Ok(()) }),
    honoured("dockerfile_inline", |it, node| { it.inline = Some(text(node)); Ok(()) }),
    honoured("args", |it, node| { it.arguments = pairs(node); Ok(()) }),
    honoured("target", |it, node| { it.target = text(node); Ok(()) }),
    honoured("labels", |it, node| { it.labels = pairs(node); Ok(()) }),
    honoured("tags", |it, node| { it.tags = texts(node); Ok(()) }),
    but("a directory, a repository or docker-image://NAME", honoured("additional_contexts", contexts)),
    honoured("secrets", |it, node| { it.wanted_secrets = node.list().iter().map(secret).collect(); Ok(()) }),
    honoured("ssh", |it, node| { it.ssh = texts(node).iter().map(|text| ssh_agent(text)).collect(); Ok(()) }),
    honoured("no_cache", |it, node| { it.no_cache = node.value == Value::Bool(true); Ok(()) }),
    but("one", honoured("platforms", |it, node| match &texts(node)[..] {
        [] => Ok(()),
        [only] => { it.platform.clone_from(only); Ok(()) }
        _ => Err(node.error("are several").advice("write the one that the nodes have")),
    })),
    near("no_cache_filter", "steps that did not change are kept, or none with no_cache", |_, _| Ok(true)),
    near("cache_from", "the node that builds keeps the steps that did not change", |_, _| Ok(true)),
    near("cache_to", "the node that builds keeps the steps that did not change", |_, _| Ok(true)),
    near("pull", "base images are looked up once for each build", |_, _| Ok(true)),
    near("provenance", "nothing is attested", |_, _| Ok(true)),
    near("sbom", "nothing is attested", |_, _| Ok(true)),
    near("shm_size", "steps have what they ask for", |_, _| Ok(true)),
    near("ulimits", "steps have those of the node", |_, _| Ok(true)),
    refused("extra_hosts", "steps ask the node's name servers", "write the address in the Dockerfile"),
    refused("entitlements", "a build has no more rights than a task", "leave it out"),
    refused("privileged", "a build has no more rights than a task", "leave it out"),
    values("network", &["default"], |_, _| Ok(())),
    values("isolation", &["default"], |_, _| Ok(())),
];

/// `key` leads to the node.
pub fn read(node: &Node, key: &str, shared: &Shared, stack: &mut Stack) -> Result<Build, Error> {
    let mut build = Build::default();
    apply(LINES, node, &mut build, key, &mut stack.notes)?;
    for (id, source) in std::mem::take(&mut build.wanted_secrets) {
        let name = shared.secrets.get(&source).cloned().unwrap_or_default();
        let Some(file) = stack.files.get(&(FileKind::Secret, name)) else {
            let error = node.error(format!("needs the secret {source}, which only the cluster has"));
            return Err(error.within("secrets").advice("give it file: or environment:"));
        };
        build.secrets.insert(id, file.content.clone());
    }
    Ok(build)
}

fn contexts(it: &mut Build, node: &Node) -> Result<(), Error> {
    it.contexts = pairs(node);
    match it.contexts.iter().find(|(_, place)| place.starts_with("service:")) {
        Some((name, _)) => {
            let error = node.error(format!("{name} is the image of another service"));
            Err(error.advice("write docker-image:// and the image that it is built as"))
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

/// Its id, and which it is.
fn secret(node: &Node) -> (String, String) {
    let source = node.text_of("source");
    let id = match node.text_of("target") {
        "" => source,
        target => target.rsplit('/').next().unwrap_or(target),
    };
    (id.to_owned(), source.to_owned())
}
