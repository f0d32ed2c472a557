//! Finds the node on which this client runs, by checking which node has the same files at the same paths.

use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use futures_util::StreamExt;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message;

use crate::connection::client::Client;
use crate::failure::{Failure, Result};

const MAX_CONCURRENT_NODES: usize = 64;
const NODE_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Returns the kernel's boot ID, or `None` on other systems than Linux, which cannot be nodes.
pub fn boot_id() -> Option<String> {
    Some(fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?.trim().to_owned())
}

/// The first of `nodes` that sees the same files as this process at all absolute `paths`. Needs the admin role.
///
/// For a missing path, its nearest existing ancestor is compared. All nodes of `swarmd dev` match. It is an error
/// if a node with the address or host name of this machine does not answer, unless it is down and another node matches.
pub async fn find<'a>(
    client: &Client,
    nodes: Vec<&'a v1::Node>,
    paths: &[&str],
) -> Result<Option<&'a v1::Node>> {
    let Some(boot_id) = boot_id() else { return Ok(None) };
    let request = &describe_paths(boot_id, paths);
    let compare = |node: &'a v1::Node| async move {
        let request = v1::ComparePaths { node: node.id.clone(), ..request.clone() };
        (node, tokio::time::timeout(NODE_QUERY_TIMEOUT, ask(client, node, request)).await.ok().flatten())
    };
    let mut answers = futures_util::stream::iter(nodes).map(compare).buffered(MAX_CONCURRENT_NODES);
    let mut result = Ok(None);
    while let Some((node, answer)) = answers.next().await {
        match (answer, &node.engine) {
            (Some(Answer::SameFiles(_)), _) => return Ok(Some(node)),
            (None, Some(engine)) if may_be_this_machine(engine) => {
                result = Err(unanswered(&engine.hostname));
                if node.state() == v1::NodeState::Ready {
                    break;
                }
            }
            (Some(Answer::OtherFiles) | None, _) => {}
        }
    }
    result
}

/// Returns the running tasks' mounts of these directories that were replaced after the start, e.g. by a build.
pub async fn replaced_mounts(
    client: &Client,
    node: &v1::Node,
    paths: &[&str],
) -> Result<Vec<v1::ReplacedMount>> {
    let Some(boot_id) = boot_id().filter(|_| !paths.is_empty()) else { return Ok(Vec::new()) };
    let request =
        v1::ComparePaths { node: node.id.clone(), list_replaced: true, ..describe_paths(boot_id, paths) };
    match tokio::time::timeout(NODE_QUERY_TIMEOUT, ask(client, node, request)).await {
        Ok(Some(Answer::SameFiles(replaced))) => Ok(replaced),
        _ => {
            Err(Failure::failed("cannot check the mounted directories on this node").hint("swarmctl status"))
        }
    }
}

enum Answer {
    SameFiles(Vec<v1::ReplacedMount>),
    OtherFiles,
}

fn describe_paths(boot_id: String, paths: &[&str]) -> v1::ComparePaths {
    let identify = |path: &Path| {
        let found = fs::metadata(path).ok()?;
        let path = path.to_str()?.to_owned();
        Some(v1::compare_paths::File { path, device: found.dev(), inode: found.ino() })
    };
    let files = paths.iter().filter_map(|path| Path::new(path).ancestors().find_map(identify)).collect();
    v1::ComparePaths { boot_id, files, ..Default::default() }
}

/// Keeps asking a node that may be this machine, because its daemon may be reconnecting. The caller limits the time.
async fn ask(client: &Client, node: &v1::Node, request: v1::ComparePaths) -> Option<Answer> {
    let may_be_local = node.engine.as_ref().is_some_and(may_be_this_machine);
    if !may_be_local && node.state() != v1::NodeState::Ready {
        return None;
    }
    loop {
        match has_same_files(client, request.clone()).await {
            None if may_be_local => tokio::time::sleep(RETRY_DELAY).await,
            answer => return answer,
        }
    }
}

fn unanswered(host: &str) -> Failure {
    Failure::failed("cannot tell whether swarmctl runs on a node, which decides where paths are stored")
        .cause(format!("swarmd on {host} does not answer, and has this machine's address or host name"))
        .hint("retry when the node is ready; to upload new paths, set SWARMCTL_PROJECT_FILES=upload")
}

fn may_be_this_machine(engine: &v1::EngineDescription) -> bool {
    rustix::system::uname().nodename().to_bytes() == engine.hostname.as_bytes()
        || engine.data_address.parse().is_ok_and(|address: IpAddr| UdpSocket::bind((address, 0)).is_ok())
}

/// Returns `None` if the node does not answer.
async fn has_same_files(client: &Client, request: v1::ComparePaths) -> Option<Answer> {
    let first_message = v1::BeginTaskStream { task: String::new(), what: Some(What::ComparePaths(request)) };
    let first_message = v1::ToTask { message: Some(v1::to_task::Message::Begin(first_message)) };
    let requests = futures_util::stream::iter([first_message]).chain(futures_util::stream::pending());
    let mut responses = match client.task_streams().copy(requests).await {
        // The caller is not an admin.
        Err(status) if status.code() == tonic::Code::PermissionDenied => return Some(Answer::OtherFiles),
        responses => responses.ok()?.into_inner(),
    };
    let mut replaced = Vec::new();
    loop {
        match responses.message().await.ok()??.message? {
            Message::ReplacedMount(mount) => replaced.push(mount),
            Message::Ended(ended) if ended.exit_code == 0 => return Some(Answer::SameFiles(replaced)),
            Message::Ended(_) | Message::Refused(_) => return Some(Answer::OtherFiles),
            _ => {}
        }
    }
}
