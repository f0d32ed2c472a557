//! The body of a request to create a container.

use std::collections::BTreeSet;

use bollard_stubs::models as docker;
use serde::Deserialize;
use serde_json::{Value, json};

use super::networks::network_name;
use crate::error::{Error, Result};
use crate::from_docker::{is_set, str_or_empty};
use crate::go_json;
use crate::to_docker::container::parse_link;
use crate::to_docker::container::run::is_generated_mac;
use crate::to_docker::{Catalog, HOST_NETWORK};

#[derive(Clone)]
pub struct RunRequest {
    /// The body without its `host_config`, which is in `host`.
    pub body: docker::ContainerCreateBody,
    pub host: docker::HostConfig,
    removed: RemovedFields,
}

/// The fields that API 1.52 removed, so that Docker's types lack them.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RemovedFields {
    mac_address: Option<String>,
    host_config: Option<RemovedHostFields>,
}

#[derive(Clone, Copy, Deserialize)]
struct RemovedHostFields {
    #[serde(rename = "KernelMemory")]
    kernel_memory: Option<i64>,
    #[serde(rename = "KernelMemoryTCP")]
    kernel_memory_tcp: Option<i64>,
}

impl RunRequest {
    /// Reads a request. Its endpoints are keyed by network name afterwards.
    pub fn parse(json: &Value, catalog: &Catalog) -> Result<Self> {
        let invalid = |error| Error::invalid(format!("invalid JSON in the request body: {error}"));
        let text = json.to_string();
        let mut body: docker::ContainerCreateBody = go_json::from_slice(text.as_bytes()).map_err(invalid)?;
        let mut removed: RemovedFields = go_json::from_slice(text.as_bytes()).map_err(invalid)?;
        // A tool that recreates a container sends back the address that the old container was given.
        removed.mac_address.take_if(|mac| is_generated_mac(mac, ""));
        let endpoints = &mut body.networking_config.get_or_insert_default().endpoints_config;
        let by_name = endpoints.take().into_iter().flatten().map(|(target, mut endpoint)| {
            let address = str_or_empty(&endpoint.ip_address);
            endpoint.mac_address.take_if(|mac| is_generated_mac(mac, address));
            endpoint.links.get_or_insert_default();
            (network_name(&target, catalog), endpoint)
        });
        *endpoints = Some(by_name.collect());
        // An absent list would read back with the variables of links.
        body.env.get_or_insert_default();
        Ok(Self { host: body.host_config.take().unwrap_or_default(), body, removed })
    }

    /// Returns the request with Docker's spelling of the field names, and without unknown fields.
    pub fn to_json(&self) -> Value {
        let mut json = json!(self.body);
        json["MacAddress"] = json!(self.removed.mac_address);
        json["HostConfig"] = json!(self.host);
        if let Some(RemovedHostFields { kernel_memory, kernel_memory_tcp }) = self.removed.host_config {
            json["HostConfig"]["KernelMemory"] = json!(kernel_memory);
            json["HostConfig"]["KernelMemoryTCP"] = json!(kernel_memory_tcp);
        }
        json
    }

    /// Names the container after its ID, unless it shares the name of its node or of another container.
    pub fn set_default_hostname(&mut self, id: &str) {
        let is_shared =
            [&self.host.network_mode, &self.host.uts_mode].map(str_or_empty).contains(&HOST_NETWORK);
        if !is_shared && self.network_container().is_none() && !is_set(&self.body.hostname) {
            self.body.hostname = Some(id.chars().take(12).collect());
        }
    }

    /// The names or IDs in `--network container:…`, `--volumes-from` and `--link`.
    pub fn referenced_containers(&self) -> BTreeSet<&str> {
        let volumes = self.host.volumes_from.iter().flatten().filter_map(|entry| entry.split(':').next());
        let links = self.host.links.iter().flatten().map(|link| parse_link(link).0);
        volumes.chain(links).chain(self.network_container()).collect()
    }

    /// Whether the spec depends on the image's exposed ports or command.
    pub fn needs_image(&self) -> bool {
        is_set(&self.host.publish_all_ports)
            || self.body.entrypoint.as_ref().is_some_and(Vec::is_empty) && !is_set(&self.body.cmd)
    }

    pub(super) fn network_container(&self) -> Option<&str> {
        str_or_empty(&self.host.network_mode).strip_prefix("container:")
    }

    pub(super) fn mac_address(&self) -> &str {
        str_or_empty(&self.removed.mac_address)
    }

    pub(super) fn limits_kernel_memory(&self) -> bool {
        self.removed.host_config.is_some_and(|it| it.kernel_memory.max(it.kernel_memory_tcp) > Some(0))
    }
}
