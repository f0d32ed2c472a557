//! Service options that nodes and managers before state format 13 do not support.

use std::net::IpAddr;

use crate::{FileTarget, MountKind, RestartPolicy, ServiceSpec};

impl ServiceSpec {
    /// Removes the options that `swarmctl up` sets by itself, so that a cluster with older nodes deploys a Compose file as the
    /// older version did. Returns the settings of the file that then have no effect.
    pub(crate) fn drop_container_defaults(&mut self) -> Vec<String> {
        let container = &mut self.task.container;
        let forwards_logs = container.log_driver.take().is_some_and(|driver| driver.forwards_logs());
        container.keep_unhealthy = false;
        container.primary_network = None;
        // Older nodes set `no_new_privileges` on every container anyway, so the option can be dropped.
        container.no_new_privileges = false;
        for mount in &mut container.mounts {
            if let MountKind::Bind { create, .. } = &mut mount.kind {
                *create = false;
            }
        }
        for file in &mut container.files {
            if let FileTarget::Path { writable, .. } = &mut file.target {
                *writable = false;
            }
        }
        self.task.placement.group = None;
        self.task.restart.in_place = false;
        if self.task.restart.backoff_reset.take().is_some() {
            self.task.restart.delay = RestartPolicy::default().delay;
        }
        self.ports.iter_mut().for_each(|port| port.published_range = None);
        // Older nodes ignore `host_ips`, and would open a loopback-only port on all addresses.
        let ports = self.ports.len();
        self.ports.retain(|port| port.host_ips.is_empty() || !port.host_ips.iter().all(IpAddr::is_loopback));
        let loopback = (self.ports.len() != ports).then_some("a port at a loopback address");
        [loopback, forwards_logs.then_some("the logging driver")]
            .into_iter()
            .flatten()
            .map(str::to_owned)
            .collect()
    }

    /// Whether a manager before format 13 would accept this spec and ignore a part of it.
    pub fn needs_format_13(&self) -> bool {
        let mut downgraded = self.clone();
        downgraded.drop_container_defaults();
        // The nodes of an older manager set `no_new_privileges` on every container, so ignoring it changes nothing.
        downgraded.task.container.no_new_privileges = self.task.container.no_new_privileges;
        downgraded != *self
            || self.stopped
            || !self.routes.is_empty()
            || self.autoscale.is_some()
            || self.task.container.docker_api.is_some()
            || self.ports.iter().any(|port| !port.host_ips.is_empty())
    }
}
