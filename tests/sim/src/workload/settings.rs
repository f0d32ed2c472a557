//! Generates the commands for the cluster's settings and accounts.

use swarm_manager_core::api::*;
use swarm_model::*;

use super::sites::{Draw, scope_of};
use crate::specs;

pub fn webhook_url() -> Secret {
    Secret::new("https://alerts.test/hook".to_owned())
}

pub fn token(name: &str, stack: &str, secret: u8) -> CreateToken {
    let (role, scope) = (OperatorRole::Deployer, Some(scope_of(stack)));
    CreateToken {
        name: name.to_owned(),
        role,
        scope,
        proof: TokenProof::Secret([secret; 32]),
        lifetime: Some(std::time::Duration::from_hours(100)),
    }
}

pub fn site_token(site: &str) -> CreateToken {
    token(&site.replace('_', "-"), site, site.len() as u8)
}

impl Draw<'_> {
    pub fn rotate_root(&mut self) -> Option<RotateRoot> {
        let cluster = self.state.cluster.as_ref()?;
        let [root_key, cross_signed, root_digest] = [(); 3].map(|()| self.text(16));
        let root_certificate = format!("\n{root_digest}");
        let rotation = RootRotation {
            started_at: Timestamp::ZERO,
            root_certificate,
            root_key,
            cross_signed,
            root_digest,
            join: cluster.join.clone(),
        };
        Some(RotateRoot { base_version: cluster.version, rotation: Box::new(rotation) })
    }

    /// Sets encryption to one of the choices, or renews the keys if it has that value. A renewal is accepted only while
    /// encryption is on, which two independent draws would rarely arrange.
    pub fn change_encryption<const N: usize>(&mut self, choices: [bool; N]) -> Option<AnyCommand> {
        let enable = self.pick(choices);
        let is_on = self.state.cluster.as_ref()?.encryption != ClusterEncryption::Off;
        Some(if enable == is_on { RenewTunnelKeys.into() } else { SetEncryption(enable).into() })
    }

    pub fn docker_settings(&mut self) -> DockerSettings {
        DockerSettings { docker_as_sent: self.text(4), ..Default::default() }
    }

    pub fn set_proxy(&mut self) -> SetProxy {
        let constraints = Some(self.maybe(|_| specs::constraint("node.role==manager")).into_iter().collect());
        SetProxy {
            trusted_proxies: None,
            proxy_protocol: None,
            // `failovers` generates the names, with a DNS server.
            dns_names: None,
            ports: Some(self.pick([[8_080, 8_443], [8_081, 8_444]])),
            constraints,
        }
    }

    pub fn test_alert(&mut self) -> Option<RecordAlertDelivery> {
        let (format, failure) = (self.state.cluster.as_ref()?.alert_format, self.maybe(|it| it.text(8)));
        Some(RecordAlertDelivery {
            url: webhook_url(),
            format,
            firing: [].into(),
            resolved: Vec::new(),
            failure,
        })
    }

    /// The new address is another spelling of the same host.
    pub fn set_manager_address(&mut self) -> Option<SetManagerAddress> {
        let node = self.node()?;
        Some(SetManagerAddress {
            node,
            address: self.state.nodes[&node].manager_address.as_ref()?.replace('-', "-0"),
        })
    }

    /// Invites, registers and then renews an operator. Independent draws would rarely come in that order.
    pub fn next_account_step(&mut self, renews: bool) -> AnyCommand {
        match self.workload.last_operator.filter(|_| renews) {
            Some(operator) => RenewOperator(operator).into(),
            None if self.workload.committed_commands.contains("InviteOperator") => {
                RegisterOperator { secret_hash: [1; 32], key_hash: [self.pick([1, 2]); 32] }.into()
            }
            None => self.invite().into(),
        }
    }

    pub fn invite(&mut self) -> InviteOperator {
        let (role, token_lifetime) = (OperatorRole::Deployer, std::time::Duration::from_hours(1));
        InviteOperator {
            name: "person".to_owned(),
            role,
            scope: self.maybe(|_| scope_of("other")),
            secret_hash: [1; 32],
            token_lifetime,
        }
    }
}
