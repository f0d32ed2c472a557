//! The command that changes the settings of the HTTP proxy.

use ipnet::IpNet;
use swarm_model::{Constraint, HostPort, NodeId, ProxyOptions, ProxySettings};

use crate::admission::{
    Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject, proxy_ports,
};
use crate::store::{Action, ProxyPlacement};
use crate::views::{ApiError, ClusterView};

/// Changes the proxy settings. `None` leaves a setting unchanged, and a list replaces the current list.
#[derive(Debug, Clone, Default)]
pub struct SetProxy {
    pub trusted_proxies: Option<Vec<IpNet>>,
    pub proxy_protocol: Option<bool>,
    /// The host ports for HTTP and HTTPS.
    pub ports: Option<[u16; 2]>,
    pub constraints: Option<Vec<Constraint>>,
    /// Also resumes the updates after a restore.
    pub dns_names: Option<Vec<String>>,
}

impl Command for SetProxy {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let old = &admission.require_cluster()?.proxy;
        let [http_port, https_port] = self.ports.unwrap_or([old.options.http_port, old.options.https_port]);
        let options = ProxyOptions {
            trusted_proxies: self.trusted_proxies.unwrap_or_else(|| old.options.trusted_proxies.clone()),
            proxy_protocol: self.proxy_protocol.unwrap_or(old.options.proxy_protocol),
            http_port,
            https_port,
        };
        let constraints = self.constraints.unwrap_or_else(|| old.constraints.clone());
        if self.dns_names.as_ref().is_some_and(|it| !it.is_empty())
            && admission.require_cluster()?.issuers.acme.dns.is_none()
        {
            return Err(ApiError::FailedPrecondition(
                "--dns-names needs a DNS provider; set --acme-dns and --acme-dns-credentials".to_owned(),
            ));
        }
        let is_dns_paused = old.is_dns_paused && self.dns_names.is_none();
        let normalize = |name: &String| name.trim().trim_end_matches('.').to_ascii_lowercase();
        let dns_names =
            self.dns_names.map_or_else(|| old.dns_names.clone(), |it| it.iter().map(normalize).collect());
        let settings = ProxySettings { options, constraints, dns_names, is_dns_paused };
        settings.validate().map_err(ApiError::FailedPrecondition)?;
        if settings == *old {
            return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Cluster));
        }
        let ports = check_placement(admission, old, &settings)?;
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions: vec![Action::SetProxy { settings }],
            claims: Claims { ports, ..Claims::default() },
            subject: CommandSubject::Cluster,
        }))
    }
}

/// Checks that the proxy can run with the `new` ports and constraints. Returns the ports to claim.
fn check_placement(
    admission: &Admission<'_>,
    old: &ProxySettings,
    new: &ProxySettings,
) -> Result<Vec<HostPort>, ApiError> {
    let (store, claims) = (admission.store, admission.claims);
    let place = |it: &ProxySettings| (it.options.ports(), it.constraints.clone());
    let has_routes = proxy_ports::has_routes(store, claims);
    // Without routes, the defaults can always be restored, because they reserve nothing.
    if place(new) == place(old) || !has_routes && place(new) == place(&ProxySettings::default()) {
        return Ok(Vec::new());
    }
    proxy_ports::check_cluster_ports(store, claims, new, None)?;
    let (before, after) = (store.proxy_placement(), ProxyPlacement::new(store, new));
    proxy_ports::check_has_node(store, &after)?;
    // A port that the proxy already has on a node is not checked again, because that node reports conflicts itself.
    let is_kept = |node: NodeId, port| {
        has_routes
            && old.options.ports().contains(&port)
            && store.node(node).is_some_and(|node| before.exclusion(node).is_none())
    };
    admission.check_proxy_programs(new, &after, is_kept)?;
    Ok(new.options.ports().into_iter().filter(|port| !old.options.ports().contains(port)).collect())
}
