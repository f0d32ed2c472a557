//! Asks other hosts for a sign of life, when the leader does not hear their agents.
//!
//! A connection that is accepted or refused is one: the kernel answers, even while every process there is stopped. In the
//! tunnel it passes wherever the data path does. Who does not answer is not reported: silence is the leader's to count.
//! The port is the tunnel's number: nobody listens there over TCP.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{AgentMessage, DataPort, HostQuestion};
use swarm_proto::v1 as wire;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use crate::executor::Executor;

/// An answer that takes longer comes to the next question.
const LIMIT: Duration = Duration::from_secs(1);
/// Hosts that are asked at the same time, and addresses of each.
const HOSTS_AT_ONCE: usize = 256;
const MAX_ADDRESSES: usize = 4;

/// Of one session: it ends with it.
pub(crate) struct Witness {
    executor: Arc<dyn Executor>,
    outbound: mpsc::Sender<wire::AgentMessage>,
    places: Arc<Semaphore>,
    port: DataPort,
}

impl Witness {
    pub fn new(executor: Arc<dyn Executor>, outbound: mpsc::Sender<wire::AgentMessage>) -> Self {
        Self {
            executor,
            outbound,
            places: Arc::new(Semaphore::new(HOSTS_AT_ONCE)),
            port: DataPort::default(),
        }
    }

    /// Told with the manager's welcome.
    pub fn set_port(&mut self, port: DataPort) {
        self.port = port;
    }

    /// Those for which there is no place are asked the next time: the leader goes on asking.
    pub fn ask(&self, hosts: Vec<HostQuestion>) {
        for host in hosts {
            let Ok(place) = Arc::clone(&self.places).try_acquire_owned() else { return };
            let (outbound, reaches) =
                (self.outbound.clone(), self.executor.reaches(host.addresses, self.port));
            tokio::spawn(async move {
                if tokio::time::timeout(LIMIT, reaches).await == Ok(true) {
                    let answer = AgentMessage::HostsAnswered(vec![host.node]);
                    // The session may have ended.
                    let _ = outbound.try_send((&answer).into());
                }
                drop(place);
            });
        }
    }
}

/// Whether something at one of the addresses accepts or refuses a connection.
pub(crate) async fn lives(addresses: &[Ipv4Addr], port: DataPort) -> bool {
    let mut attempts = JoinSet::new();
    for address in addresses.iter().take(MAX_ADDRESSES) {
        attempts.spawn(TcpStream::connect(SocketAddrV4::new(*address, port.0)));
    }
    while let Some(attempt) = attempts.join_next().await {
        match attempt {
            Ok(Ok(_)) => return true,
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return true,
            Ok(Err(_)) | Err(_) => {}
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_refusal_is_a_sign_of_life_and_no_route_is_none() {
        let lives = async |addresses: &[Ipv4Addr]| lives(addresses, DataPort::USUAL).await;
        assert!(lives(&[Ipv4Addr::LOCALHOST]).await);
        assert!(!lives(&[]).await);
        // Connecting there is refused by this host itself, with another error.
        assert!(!lives(&[Ipv4Addr::BROADCAST]).await);
        assert!(lives(&[Ipv4Addr::BROADCAST, Ipv4Addr::LOCALHOST]).await);
    }
}
