//! Tests node identity: removal from the cluster, root CA rotation and certificate expiry.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use swarm_model::MANAGER_PORT;
use swarm_pki::{Credentials, Dialler};
use swarm_proto::v1;
use swarm_proto::v1::certificate_authority_client::CertificateAuthorityClient;
use swarm_proto::v1::clusters_client::ClustersClient;
use swarm_proto::v1::images_client::ImagesClient;
use swarm_proto::v1::logs_client::LogsClient;
use swarm_proto::v1::sessions_client::SessionsClient;
use swarm_test_support::BoundedChild;
use swarm_tests::e2e::{Cluster, Options, Output, demo_image, ensure, eventually, try_get};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

pub fn credentials(cluster: &Cluster, number: u16) -> Credentials {
    let file = cluster.data(number).join("node.pem");
    Credentials::load(&file).expect("readable").expect("the node has credentials")
}

async fn node_call_results(channel: &Channel) -> Vec<Result<(), Status>> {
    let registration = v1::AgentMessage { message: None };
    let renewal = v1::RenewNodeCertificateRequest::default();
    vec![
        SessionsClient::new(channel.clone()).open(tokio_stream::iter([registration])).await.map(drop),
        ImagesClient::new(channel.clone()).get_blob(v1::GetBlobRequest::default()).await.map(drop),
        CertificateAuthorityClient::new(channel.clone()).renew_node_certificate(renewal).await.map(drop),
        CertificateAuthorityClient::new(channel.clone()).get_root(v1::GetRootRequest {}).await.map(drop),
        LogsClient::new(channel.clone()).publish(tokio_stream::iter([])).await.map(drop),
    ]
}

#[test]
fn a_removed_node_is_disconnected_and_refused_and_stops_its_tasks() {
    let mut cluster = Cluster::with_managers(4, 3).with_demo();
    cluster.ctl_ok("service create --name web --replicas 4 demo:1");
    let certificate = credentials(&cluster, 4);
    let managers: Vec<String> =
        (1..=3).map(|number| cluster.endpoint(number, MANAGER_PORT).to_string()).collect();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let dialler = Dialler::new(&certificate).expect("credentials");
    // Open a stream to each manager, and leave the manager waiting for the first message.
    let mut streams = Vec::new();
    for address in &managers {
        let channel = runtime.block_on(dialler.connect(address)).expect("a member is let in");
        let (open, messages) = mpsc::channel(1);
        let mut logs = LogsClient::new(channel);
        let call = async move { logs.publish(ReceiverStream::new(messages)).await };
        streams.push((runtime.spawn(call), open));
    }
    cluster.ctl_ok("node rm --force node-4");
    // The managers have no timeout for the first message, so only the removal ends these streams.
    for (stream, _open) in streams {
        let ended = runtime
            .block_on(async { tokio::time::timeout(Duration::from_secs(60), stream).await })
            .expect("the stream is cut")
            .expect("no panic");
        assert!(ended.is_err());
    }
    for address in &managers {
        let channel = runtime.block_on(dialler.connect(address)).expect("let in to be told");
        for result in runtime.block_on(node_call_results(&channel)) {
            let status = result.expect_err("a removed node is refused");
            assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
            assert!(status.message().contains("was removed"), "{status:?}");
        }
    }

    // The node detects its removal, stops its tasks and reports what to do, also after a restart.
    let wait_for_removal = |cluster: &Cluster| {
        cluster.wait_output(4, "cluster info", |info| {
            let containers = cluster.processes(4).len();
            info.stderr.contains("was removed from the cluster at") && containers == 1
        });
    };
    wait_for_removal(&cluster);
    cluster.wait_running("web", 4);
    cluster.restart_daemon(4);
    wait_for_removal(&cluster);
    let token = cluster.ctl_ok("cluster join-token -q worker");
    let address = cluster.address(1).to_string();
    cluster.ctl_at(4, &["cluster", "join", "--token", token.trim(), &address]).assert_error("leave --force");
    assert_eq!(cluster.ctl_at(4, "cluster leave --force").code, 0);
    cluster.join(4, token.trim());
    cluster.wait_node(4, "Ready");
    assert_ne!(credentials(&cluster, 4).identity().node, certificate.identity().node);
    // The old identity is still rejected after a restart of all managers.
    for number in 1..=3 {
        cluster.restart_daemon(number);
    }
    cluster.wait_running("web", 4);
    for address in &managers {
        let channel = runtime.block_on(dialler.connect(address)).expect("let in to be told");
        let results = runtime.block_on(node_call_results(&channel));
        assert!(results.iter().all(Result::is_err), "{results:?}");
    }
    cluster.finish();
}

/// Loads a node's credentials without the private key, which a manager stores wrapped.
fn public_credentials(cluster: &Cluster, number: u16) -> Credentials {
    let file = cluster.data(number).join("node.pem");
    let credentials = Credentials::load_encrypted(&file, |_| Some("PRIVATE KEY".to_owned()));
    credentials.expect("readable").expect("the node has credentials")
}

fn token(cluster: &Cluster, number: u16) -> String {
    let output = cluster.ctl_at(number, "cluster join-token -q worker");
    output.assert_code(0);
    output.stdout.trim().to_owned()
}

fn join_with(cluster: &Cluster, number: u16, through: u16, token: &str) -> Output {
    let (advertised, manager) = (cluster.address(number).to_string(), cluster.address(through).to_string());
    cluster.ctl_at(number, &format!("cluster join --token {token} --advertise-addr {advertised} {manager}"))
}

/// A client that sends sequential requests until it is stopped, and records their number and failures.
struct Load {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<(u32, Vec<String>)>,
}

impl Load {
    fn start(addresses: Vec<SocketAddrV4>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let (mut count, mut failed) = (0, Vec::new());
            while !stopped.load(Ordering::Relaxed) {
                let address = addresses[count as usize % addresses.len()];
                failed.extend(try_get(address).err());
                count += 1;
                std::thread::sleep(std::time::Duration::from_millis(if count > 100 { 5 } else { 0 }));
            }
            (count, failed)
        });
        Self { stop, thread }
    }

    fn finish(self) {
        self.stop.store(true, Ordering::Relaxed);
        let (count, failed) = self.thread.join().expect("no panic");
        assert!(failed.is_empty(), "{} of {count} requests failed: {:?}", failed.len(), failed.first());
        assert!(count > 100, "only {count} requests");
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn the_root_ca_is_rotated_under_load_without_a_failed_request() {
    let mut cluster = Cluster::with(Options { nodes: 5, managers: 3, unformed: true, ..Options::default() });
    cluster.init();
    let managers = cluster.ctl_ok("cluster join-token -q manager");
    cluster.join(2, managers.trim());
    cluster.join(3, managers.trim());
    cluster.join(4, &token(&cluster, 1));
    cluster.load(&demo_image("demo:1", "1"));
    cluster.ctl_ok("service create --name web --replicas 4 -p 8080:80 demo:1");
    let tasks = |cluster: &Cluster| {
        let running = cluster.wait_running("web", 4);
        running.into_iter().map(|task| (task.id.clone(), cluster.pid(&task.id))).collect::<BTreeMap<_, _>>()
    };
    let before = tasks(&cluster);
    let old_root = cluster.ctl_ok("cluster ca");
    let old_token = token(&cluster, 1);
    let old_certificate = credentials(&cluster, 4);
    let load = Load::start((1..=4).map(|number| cluster.endpoint(number, 8080)).collect());

    let rotated = cluster.ctl_at(2, "cluster ca --rotate");
    rotated.assert_code(0);
    assert!(
        rotated.stdout.starts_with("-----BEGIN CERTIFICATE-----") && rotated.stdout != old_root,
        "{rotated:?}"
    );
    rotated.assert_stderr("rotated certificates: ");
    for number in 1..=4 {
        eventually("only the new root is believed", || {
            let credentials = public_credentials(&cluster, number);
            if credentials.roots_pem() == rotated.stdout { Ok(()) } else { Err(cluster.logs()) }
        });
        let credentials = public_credentials(&cluster, number);
        assert_eq!(
            credentials.issuer_root_digest().unwrap(),
            Some(credentials.newest_root_digest().unwrap())
        );
    }
    assert!(cluster.node_states().iter().all(|(_, state)| state == "Ready"), "{:?}", cluster.node_states());
    assert_eq!(tasks(&cluster), before);
    load.finish();

    // The old token and the old certificate are rejected, and the new token is accepted.
    join_with(&cluster, 5, 1, &old_token).assert_error("the CA was rotated");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let dialler = Dialler::new(&old_certificate).expect("credentials");
    let called = runtime.block_on(async {
        // In TLS 1.3, a client learns of its rejection only after the handshake.
        let channel = dialler
            .connect(&cluster.endpoint(1, MANAGER_PORT).to_string())
            .await
            .map_err(|error| error.to_string())?;
        let root = CertificateAuthorityClient::new(channel).get_root(v1::GetRootRequest {}).await;
        root.map_err(|status| status.to_string())
    });
    assert!(called.is_err(), "a certificate of the old root is believed");
    let new_token = token(&cluster, 3);
    assert_ne!(new_token, old_token);
    join_with(&cluster, 5, 1, &new_token).assert_code(0);
    cluster.wait_node(5, "Ready");
    // Restarted nodes reconnect with their stored credentials.
    for number in 1..=4 {
        cluster.restart_daemon(number);
    }
    assert_eq!(tasks(&cluster), before);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_root_ca_rotation_waits_for_down_nodes_and_survives_a_leader_change() {
    let mut cluster = Cluster::with_managers(5, 3);
    let old_root = cluster.ctl_ok("cluster ca");
    let old_token = token(&cluster, 1);
    cluster.crash_host(4);
    cluster.crash_host(5);
    cluster.wait_node(4, "Down");
    cluster.wait_node(5, "Down");
    let mut watching = cluster.ctl_command(2, "cluster ca --rotate");
    let watching = watching.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("swarmctl starts");
    let waits = |cluster: &Cluster, number, node: &str| {
        let reason = format!("waiting for {node}: the node is down");
        cluster.wait_output(number, "cluster ca", |shown| {
            shown.code == 0 && shown.stderr.contains(&reason) && shown.stdout == old_root
        });
    };
    waits(&cluster, 2, "node-4");
    waits(&cluster, 2, "node-5");
    // The leader dies, and the other managers continue the rotation.
    let leader = cluster.wait_leader(2);
    cluster.kill(leader);
    let follower = if leader == 2 { 3 } else { 2 };
    waits(&cluster, follower, &format!("node-{leader}"));
    cluster.restart(leader);
    // One node returns with a certificate of the old root, and is accepted. The other node is abandoned.
    cluster.restart(4);
    waits(&cluster, follower, "node-5");
    cluster.wait_output(follower, "cluster ca", |shown| shown.stderr.contains("4/5 nodes"));
    cluster.ctl_at(follower, "node rm node-5").assert_code(0);
    cluster.wait_output(follower, "cluster ca", |shown| {
        shown.code == 0 && shown.stdout != old_root && !shown.stderr.contains("replaced")
    });
    if leader != 2 {
        let watched = watching.output_bounded().expect("swarmctl ends");
        let wait_for_removal = String::from_utf8_lossy(&watched.stderr).into_owned();
        assert!(
            watched.status.success() && wait_for_removal.contains("waiting for node-5: the node is down"),
            "{wait_for_removal}"
        );
    } else {
        let _ = watching.output_bounded();
    }
    let output = cluster.ctl_at(follower, "node ls --format {{.Status}}");
    assert_eq!(output.stdout.lines().filter(|line| *line == "Ready").count(), 4, "{output:?}");
    // The abandoned node must join again as a new node.
    cluster.restart(5);
    cluster.wait_output(5, "cluster info", |info| info.stdout.contains("Connected    false"));
    assert_eq!(cluster.ctl_at(5, "cluster leave --force").code, 0);
    join_with(&cluster, 5, follower, &old_token).assert_error("the CA was rotated");
    join_with(&cluster, 5, follower, &token(&cluster, follower)).assert_code(0);
    cluster.finish();
}

/// Sets the certificate lifetime through the API, which accepts less than an hour from tests.
fn set_certificate_life(cluster: &Cluster, life: Duration) {
    let certificate_life = u64::try_from(life.as_micros()).expect("less than ages");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    // Leadership may change meanwhile.
    eventually("the life is set", || {
        let set = async {
            let mut clusters = ClustersClient::new(cluster.channel(1).await);
            clusters
                .set_certificate_life(v1::SetCertificateLifeRequest { certificate_life, for_testing: true })
                .await
        };
        runtime.block_on(set).map_err(|error| {
            assert_eq!(error.code(), Code::Unavailable, "{error}");
            error.to_string()
        })
    });
}

fn wait_expired(cluster: &Cluster, number: u16) {
    eventually("the certificate has expired", || {
        let credentials = public_credentials(cluster, number);
        ensure(credentials.has_expired(SystemTime::now()).expect("a certificate"), credentials.validity())
    });
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_node_whose_managers_were_all_replaced_rejoins_with_a_token() {
    let mut cluster = Cluster::start(3).with_demo();
    cluster.ctl_ok("service create --name web --replicas 3 demo:1");
    cluster.kill(3);
    let node = public_credentials(&cluster, 3).identity().node;
    let containers = cluster.processes(3);
    cluster.ctl_ok("node promote node-2");
    cluster.wait_voting(2);
    cluster.ctl_at(2, "node demote node-1").assert_code(0);
    cluster.wait_output(1, "cluster info", |info| info.stdout.contains("worker"));
    cluster.restart(3);
    let info = |connected: &str| {
        cluster.wait_output(3, "cluster info", |info| {
            info.stdout.contains(&format!("Connected    {connected}"))
        });
    };
    info("false");
    let good = token(&cluster, 2);
    join_with(&cluster, 3, 2, &good).assert_code(0);
    info("true");
    assert_eq!(public_credentials(&cluster, 3).identity().node, node, "it is no new node");
    let now = cluster.processes(3);
    assert!(containers.iter().all(|pid| now.contains(pid)), "{containers:?} {now:?}");
    // Promote node 1 again, because the cleanup runs through it.
    cluster.ctl_at(2, "node promote node-1").assert_code(0);
    cluster.wait_voting(2);
    cluster.finish();
}

/// A lifetime long enough for a renewal to complete, with at least twice that time until the next renewal.
const SHORT_LIFETIME: Duration = Duration::from_secs(5);
const LONG_LIFETIME: Duration = Duration::from_secs(90 * 24 * 60 * 60);

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_node_whose_certificate_expired_while_it_was_off_rejoins_with_a_token() {
    let mut cluster = Cluster::start(3).with_demo();
    cluster.ctl_ok("service create --name web --replicas 3 demo:1");
    set_certificate_life(&cluster, SHORT_LIFETIME);
    assert_eq!(cluster.ctl_at(2, "cluster renew").code, 0);
    set_certificate_life(&cluster, LONG_LIFETIME);
    cluster.kill(2);
    let node = public_credentials(&cluster, 2).identity().node;
    let containers = cluster.processes(2);
    wait_expired(&cluster, 2);
    cluster.restart(2);
    cluster.wait_output(2, "cluster info", |info| {
        let says = info.stderr.contains("this node's certificate expired at")
            && info.stderr.contains("swarmctl cluster join-token worker");
        says && info.stdout.contains("Connected    false")
    });
    // The node's containers keep running meanwhile.
    let now = cluster.processes(2);
    assert!(containers.iter().all(|pid| now.contains(pid)), "{containers:?} {now:?}");

    let good = token(&cluster, 1);
    let (head, _) = good.rsplit_once('-').expect("a token");
    let guessed = join_with(&cluster, 2, 1, &format!("{head}-{}", "0".repeat(25)));
    guessed.assert_error("the join token is not valid");
    join_with(&cluster, 2, 1, &good).assert_code(0);
    assert_eq!(public_credentials(&cluster, 2).identity().node, node);
    cluster.wait_node(2, "Ready");
    assert_eq!(cluster.node_states().len(), 3, "it is no new node");
    cluster.wait_running("web", 3);
    join_with(&cluster, 2, 1, &good).assert_error("already");

    // A node that was removed in the meantime cannot rejoin.
    set_certificate_life(&cluster, SHORT_LIFETIME);
    assert_eq!(cluster.ctl_at(3, "cluster renew").code, 0);
    set_certificate_life(&cluster, LONG_LIFETIME);
    cluster.kill(3);
    cluster.ctl_ok("node rm --force node-3");
    wait_expired(&cluster, 3);
    cluster.restart(3);
    join_with(&cluster, 3, 1, &good).assert_error("no longer a member of this cluster");
    assert_eq!(cluster.ctl_at(3, "cluster leave --force").code, 0);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn managers_whose_certificates_expired_while_they_were_off_recover_automatically() {
    let mut cluster = Cluster::with_managers(3, 3).with_demo();
    cluster.ctl_ok("service create --name web --replicas 3 demo:1");
    set_certificate_life(&cluster, SHORT_LIFETIME);
    for number in 1..=3 {
        assert_eq!(cluster.ctl_at(number, "cluster renew").code, 0);
    }
    set_certificate_life(&cluster, LONG_LIFETIME);
    (1..=3).for_each(|number| cluster.kill(number));
    for number in 1..=3 {
        wait_expired(&cluster, number);
    }
    (1..=3).for_each(|number| cluster.restart(number));
    for number in 1..=3 {
        cluster.wait_output(number, "node ls", |listed| listed.code == 0);
        cluster.wait_node(number, "Ready");
        let log = std::fs::read_to_string(cluster.log(number)).expect("a log");
        assert!(log.contains("this manager's certificate had expired; issued a new one locally"), "{log}");
    }
    cluster.wait_running("web", 3);
    cluster.finish();
}
