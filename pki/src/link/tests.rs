//! Links over in-memory connections that fall silent at chosen bytes, on a paused clock.

use tokio::io::{DuplexStream, copy, duplex, split};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::*;
use crate::caller::{Caller, Connection};

const RESUME_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone)]
struct Network(mpsc::UnboundedSender<io::Result<Connection<DuplexStream>>>);

impl Network {
    /// The daemon echoes each link.
    fn start() -> Self {
        let (sender, connections) = mpsc::unbounded_channel();
        let mut links = accept_links(UnboundedReceiverStream::new(connections));
        tokio::spawn(async move {
            while let Some(Ok(link)) = links.next().await {
                let (mut from, mut to) = split(link);
                tokio::spawn(async move { copy(&mut from, &mut to).await });
            }
        });
        Self(sender)
    }

    /// The connection carries nothing more once a direction has reached its limit.
    fn dial(&self, caller: Caller, [up, down]: [u64; 2]) -> Transport {
        let ((client, near), (far, server)) = (duplex(9_000), duplex(9_000));
        self.0.send(Ok(Connection::new(server, caller))).unwrap();
        tokio::spawn(async move {
            let ((from_near, mut to_near), (from_far, mut to_far)) = (split(near), split(far));
            let (mut from_near, mut from_far) = (from_near.take(up), from_far.take(down));
            tokio::select! { _ = copy(&mut from_near, &mut to_far) => {}, _ = copy(&mut from_far, &mut to_near) => {} }
            std::future::pending::<()>().await;
        });
        Box::new(client)
    }
}

async fn echo(link: Transport, data: &[u8]) -> Vec<u8> {
    let ((from, mut to), mut echoed) = (split(link), Vec::new());
    let mut from = from.take(data.len() as u64);
    let _ = tokio::join!(to.write_all(data), from.read_to_end(&mut echoed));
    echoed
}

#[tokio::test(start_paused = true)]
async fn every_byte_arrives_once_wherever_the_connections_end() {
    let data: Vec<u8> = (0..1_500_000_u32).flat_map(u32::to_le_bytes).collect();
    for seed in 1..12_u64 {
        let (network, mut state) = (Network::start(), seed);
        let mut draw = move || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            100 + (state >> 33) % (seed * 300_000)
        };
        let first = network.dial(Caller::Root, [draw(), draw()]);
        let redial = move || std::future::ready(Ok(network.dial(Caller::Root, [draw(), draw()])));
        assert!(echo(open(first, RESUME_TIMEOUT, redial), &data).await == data, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_link_ends_unless_the_same_caller_returns_in_time() {
    let stranger = Caller::Operator(crate::OperatorIdentity {
        operator: swarm_model::OperatorId::from_u128(1),
        role: swarm_model::OperatorRole::Admin,
        kind: swarm_model::OperatorKind::Unscoped,
        cluster: swarm_model::ClusterId::from_u128(1),
    });
    for (caller, outage_seconds, resumes) in
        [(Caller::Root, 55, true), (stranger, 5, false), (Caller::Root, 65, false)]
    {
        let (network, end) =
            (Network::start(), tokio::time::Instant::now() + Duration::from_secs(outage_seconds));
        let first = network.dial(Caller::Root, [500, 500]);
        let redial = move || {
            let is_back = tokio::time::Instant::now() > end;
            std::future::ready(
                is_back.then(|| network.dial(caller, [u64::MAX; 2])).ok_or(RedialError::Unreachable),
            )
        };
        assert_eq!(
            echo(open(first, RESUME_TIMEOUT, redial), &[7; 1_000]).await.len() == 1_000,
            resumes,
            "{caller:?} {outage_seconds}"
        );
    }
    assert!(was_lost() && has_vanished(client_tag()));
}

#[tokio::test(start_paused = true)]
async fn other_connections_pass_unchanged() {
    let network = Network::start();
    assert_eq!(echo(network.dial(Caller::Root, [u64::MAX; 2]), b"PRI * HTTP/2.0").await, b"PRI * HTTP/2.0");
}
