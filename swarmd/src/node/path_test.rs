//! Tests the tunnel of a node that has just joined, and tries another address if the default one fails.

use std::net::{Ipv4Addr, SocketAddrV4};

use swarm_agent::{PathTest, source_address};
use swarm_proto::v1;

use super::Node;
use super::address_change::with_requested_addresses;

impl Node {
    /// Returns warnings for the operator. `may_change_address` is false if the operator chose one. The caller must hold
    /// `change_lock`.
    pub(super) async fn prove_path(&self, may_change_address: bool) -> anyhow::Result<Vec<String>> {
        let Some(original) = self.current_record().await else { return Ok(Vec::new()) };
        let (mut result, mut warnings) = (self.test_path().await, Vec::new());
        let towards_manager = original
            .managers
            .iter()
            .filter_map(|it| it.parse::<SocketAddrV4>().ok())
            .filter(|it| *it != original.advertise)
            .find_map(|it| source_address(*it.ip()));
        let alternative = towards_manager
            .filter(|it| may_change_address && *it != original.data_address && !it.is_loopback());
        if let (PathTest::DropsAll(_), Some(address)) = (&result, alternative)
            && self.advertise(address).await?
        {
            result = self.test_path().await;
            match result {
                PathTest::Passed | PathTest::DropsSome(_) => warnings.push(format!("the other nodes cannot reach this node at its default address {}, so it advertises {address}", original.data_address)),
                PathTest::DropsAll(_) | PathTest::NoLeader => {
                    self.advertise(original.data_address).await?;
                    warnings.push(format!("neither {} nor {address} passed the test of the tunnel; to use the second: swarmctl cluster reconnect --advertise-addr {address}", original.data_address));
                }
            }
        }
        warnings.extend(match result {
            PathTest::Passed => None,
            PathTest::DropsSome(what) | PathTest::DropsAll(what) => Some(format!("the tunnel to the other nodes drops {what}")),
            PathTest::NoLeader => Some(format!("this node has not reached the leader at {}; check that these addresses and TCP ports are reachable from here", original.managers.join(", "))),
        });
        Ok(warnings)
    }

    async fn test_path(&self) -> PathTest {
        let member = self
            .membership
            .lock()
            .await
            .as_ref()
            .map(|it| (it.diagnostic_inputs().tunnels, it.managers().clone()));
        let Some((prober, managers)) = member else { return PathTest::NoLeader };
        prober.test_path(&managers).await
    }

    /// Returns `false` if the daemon's configuration rules the address out.
    async fn advertise(&self, address: Ipv4Addr) -> anyhow::Result<bool> {
        let Some(record) = self.current_record().await else { return Ok(false) };
        let request = v1::ReconnectRequest { advertise_address: address.to_string(), ..Default::default() };
        let Ok(next) = with_requested_addresses(&record, &request, self.config.listen) else {
            return Ok(false);
        };
        self.change_addresses(&record, next).await.map(|()| true)
    }
}
