//! The query parameters of a build. Each one is implemented, causes a warning or is rejected.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde::de::DeserializeOwned;
use swarm_model::Image;
use swarm_proto::v1;

use super::BUILDKIT;
use crate::call::ApiCall;
use crate::error::{Error, Result};
use crate::from_docker::Warnings;
use crate::routes::image_transfers::requested_platform;
use crate::routes::registry_auth::build_logins;
use crate::to_docker::split_tag;

/// The parameters without effect, each with its command-line flag. `forcerm` and `buildid` need no handling: a step's
/// container is always removed, and closing the connection cancels a build.
const IGNORED: [(&str, &str); 14] = [
    ("cgroupparent", "--cgroup-parent"),
    ("cpuperiod", "--cpu-period"),
    ("cpuquota", "--cpu-quota"),
    ("cpusetcpus", "--cpuset-cpus"),
    ("cpusetmems", "--cpuset-mems"),
    ("cpushares", "--cpu-shares"),
    ("isolation", "--isolation"),
    ("memory", "--memory"),
    ("memswap", "--memory-swap"),
    ("outputs", "--output"),
    ("securityopt", "--security-opt"),
    ("session", "--stream"),
    ("squash", "--squash"),
    ("ulimits", "--ulimit"),
];
/// The values that clients send for options that are not set.
const UNSET: [&str; 6] = ["", "0", "false", "null", "[]", "default"];
const MAX_CACHE_SOURCES: usize = 64;

/// Nodes cache a build context under an ID, which must be secret.
static CONTEXT_KEY: LazyLock<u128> = LazyLock::new(rand::random);

#[derive(Default)]
pub struct BuildOptions {
    /// The request for the node, without the Dockerfile.
    pub request: v1::BuildImage,
    pub tags: Vec<String>,
    pub cache_from: Vec<String>,
    /// The requested network, if steps cannot join it.
    pub network: Option<String>,
    /// The client's logins, by registry.
    pub logins: BTreeMap<String, v1::RegistryLogin>,
    pub wants_pull: bool,
    pub is_quiet: bool,
    pub warnings: Vec<String>,
}

impl BuildOptions {
    pub fn parse(call: &ApiCall) -> Result<Self> {
        if call.query_text("version").is_some_and(|version| version != "1") {
            return Err(Error::not_implemented(BUILDKIT, "build"));
        }
        if call.query_text("remote").is_some() {
            // The download would come from a manager, and could reach addresses that the caller cannot.
            return Err(Error::not_implemented("a remote build context", "build"));
        }
        let tags: Vec<String> =
            call.query_values("t").filter(|tag| !tag.is_empty()).map(str::to_owned).collect();
        let names = if tags.is_empty() { vec![Image::UNTAGGED_REPOSITORY.to_owned()] } else { tags.clone() };
        // An argument without a value keeps the Dockerfile's default.
        let arguments: BTreeMap<String, Option<String>> = json_parameter(call, "buildargs")?;
        let request = v1::BuildImage {
            files_id: format!("{:032x} {}", *CONTEXT_KEY, split_tag(&names[0]).0).into(),
            names,
            target_stage: call.query_text("target").unwrap_or_default().to_owned(),
            arguments: arguments.into_iter().filter_map(|(name, value)| Some((name, value?))).collect(),
            labels: json_parameter(call, "labels")?,
            platform: requested_platform(call)?,
            no_cache: call.query_flag("nocache"),
            without_network: call.query_text("networkmode") == Some("none"),
            extra_hosts: call
                .query_values("extrahosts")
                .filter(|it| !it.is_empty())
                .map(extra_host)
                .collect::<Result<_>>()?,
            shm_bytes: call.query_number("shmsize")?.unwrap_or(0),
            ..Default::default()
        };
        let mut cache_from: Vec<String> = json_parameter(call, "cachefrom")?;
        cache_from.truncate(MAX_CACHE_SOURCES);
        Ok(Self {
            request,
            tags,
            cache_from,
            network: unsupported_network(call).map(str::to_owned),
            logins: build_logins(call),
            wants_pull: call.query_flag("pull"),
            is_quiet: call.query_flag("q"),
            warnings: warnings(call),
        })
    }
}

fn warnings(call: &ApiCall) -> Vec<String> {
    let mut warnings = Warnings::default();
    let is_set = |name| call.query_values(name).any(|value| !UNSET.contains(&value.to_lowercase().as_str()));
    warnings.ignored_if_set(&IGNORED.map(|(name, flag)| (flag, is_set(name))));
    if let Some(network) = unsupported_network(call) {
        warnings.push(format!(
            "--network {network} is not supported by this cluster; steps have only outbound access, or none if the \
             network is internal"
        ));
    }
    warnings.ignored_if_set(&[(
        "--rm=false",
        call.query_text("rm").is_some() && !call.query_flag("rm") && !call.query_flag("forcerm"),
    )]);
    warnings.into_vec()
}

fn unsupported_network(call: &ApiCall) -> Option<&str> {
    call.query_text("networkmode").filter(|network| !["default", "bridge", "none"].contains(network))
}

fn json_parameter<T: DeserializeOwned + Default>(call: &ApiCall, name: &'static str) -> Result<T> {
    let parsed = serde_json::from_str::<Option<T>>(call.query_text(name).unwrap_or("null"));
    parsed
        .map(Option::unwrap_or_default)
        .map_err(|error| Error::invalid(format!("invalid query parameter {name}: {error}")))
}

/// Parses `NAME:IP` or `NAME=IP`.
fn extra_host(text: &str) -> Result<(String, String)> {
    let parts = text.split_once(['=', ':']).map(|(name, address)| (name, address.trim_matches(['[', ']'])));
    match parts {
        Some((name, address)) if address.parse::<std::net::IpAddr>().is_ok() => {
            Ok((name.to_owned(), address.to_owned()))
        }
        _ => Err(Error::invalid(format!("invalid extra host {text:?}: must be NAME:IP"))),
    }
}
