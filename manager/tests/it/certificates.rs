//! Tests of ACME orders with real peers on loopback: Pebble as the CA, and Knot as the DNS server.

mod peers;

use swarm_manager::Manager;
use swarm_manager_core::api::ListCertificates;
use swarm_model::HostCertificate;
use swarm_proto::v1;
use swarm_proto::v1::routes_client::RoutesClient;
use tonic::Status;

use crate::support::{Cluster, config, create, eventually, keyring, spec};
use peers::{EAB_KEY, Peers, TSIG_SECRET};

const ORDERED: &str = "Added order";
const ISSUED: &str = "Issued certificate serial";
const NEW_ACCOUNT: &str = "accounts in memory";

async fn set_acme(cluster: &Cluster, request: v1::SetAcmeRequest) {
    RoutesClient::new(cluster.operator.clone()).set_acme(request).await.unwrap();
}

fn dns(credentials: String) -> v1::SetAcmeRequest {
    let dns_provider = Some("rfc2136".to_owned());
    v1::SetAcmeRequest { dns_provider, dns_credentials: Some(credentials), ..Default::default() }
}

async fn cluster_with(peers: &Peers, request: v1::SetAcmeRequest) -> Cluster {
    let cluster = Cluster::new().await;
    let (directory, roots) = (Some(peers.directory_url.clone()), Some(peers.root.clone()));
    set_acme(&cluster, v1::SetAcmeRequest { directory, roots, ..request }).await;
    cluster
}

async fn add_routes(cluster: &Cluster, name: &str, hosts: &[&str]) -> Result<(), Status> {
    let routes = hosts.iter().map(|host| (&swarm_model::Route::new(host, "/", 80)).into()).collect();
    let spec = v1::ServiceSpec { routes, ..spec(name, "shop/web:1", 0) };
    cluster.services().create(create(spec)).await.map(drop)
}

async fn wait_for(
    manager: &Manager,
    host: &str,
    is_expected: impl Fn(&HostCertificate) -> bool,
) -> HostCertificate {
    eventually(|| async {
        let views = manager.engine().query(ListCertificates).await.ok()?;
        let record =
            views.into_iter().map(|view| view.record).find(|it| it.host == host && is_expected(it))?;
        Some(HostCertificate::clone(&record))
    })
    .await
}

async fn wait_for_failure(cluster: &Cluster, host: &str, expected: &str) -> String {
    let has_reason =
        |it: &HostCertificate| it.failure.as_ref().is_some_and(|it| it.reason.contains(expected));
    wait_for(&cluster.manager, host, has_reason).await.failure.unwrap().reason
}

#[tokio::test]
async fn hosts_in_the_providers_zones_use_dns_01_and_share_a_wildcard() {
    let Some(peers) = Peers::start(false).await else { return };
    let cluster = cluster_with(&peers, Default::default()).await;
    let error = add_routes(&cluster, "web", &["*.shop.test"]).await.unwrap_err();
    assert!(error.message().contains("--acme-dns PROVIDER"), "{error}");

    set_acme(&cluster, dns(peers.credentials(TSIG_SECRET))).await;
    // `alias.other.test` is outside `DNS_ZONES` and has a CNAME record. `deep.a.shop.test` matches a wildcard CNAME.
    let own = ["*.shop.test", "shop.test", "deep.a.shop.test", "alias.other.test", "*.app.localhost"];
    add_routes(&cluster, "web", &[&own[..], &["covered.shop.test"]].concat()).await.unwrap();
    for host in own {
        wait_for(&cluster.manager, host, |it| it.issued.is_some()).await;
    }
    let routes = RoutesClient::new(cluster.operator.clone()).list(v1::ListRoutesRequest {}).await.unwrap();
    assert!(routes.get_ref().routes.iter().all(|it| it.certificate.as_ref().unwrap().valid_until > 0));
    assert_eq!(peers.txt_values(), ["\"unrelated\""]);

    set_acme(&cluster, dns(peers.credentials("d3Jvbmc="))).await;
    add_routes(&cluster, "more", &["a.plain.other.test", "*.other.test", "*.b.shop.test"]).await.unwrap();
    wait_for(&cluster.manager, "a.plain.other.test", |it| {
        it.order.as_ref().is_some_and(|it| it.challenge.is_some())
    })
    .await;
    wait_for_failure(&cluster, "*.other.test", "_acme-challenge.other.test is in no zone").await;
    let reason = wait_for_failure(&cluster, "*.b.shop.test", "NOTAUTH; check RFC2136_TSIG_KEY").await;
    assert!(!reason.contains("d3Jvbmc"), "{reason}");
    assert_eq!([NEW_ACCOUNT, ORDERED, ISSUED].map(|it| peers.count_in_log(it)), [1, 6, 4]);
    cluster.manager.stop().await;
}

#[tokio::test]
async fn a_new_leader_finishes_the_order_and_deletes_its_record() {
    let Some(peers) = Peers::start(false).await else { return };
    peers.front.lock().blocks_challenges = true;
    let cluster = cluster_with(&peers, dns(peers.credentials(TSIG_SECRET))).await;
    add_routes(&cluster, "web", &["*.shop.test"]).await.unwrap();
    eventually(|| async { (peers.txt_values().len() == 2).then_some(()) }).await;
    cluster.manager.stop().await;

    peers.front.lock().blocks_challenges = false;
    let directory = cluster.directory.path();
    let manager = Manager::open(config(directory), &cluster.credentials, keyring(directory)).await.unwrap();
    wait_for(&manager, "*.shop.test", |it| it.issued.is_some()).await;
    assert_eq!(peers.txt_values(), ["\"unrelated\""]);
    assert_eq!([ORDERED, ISSUED].map(|it| peers.count_in_log(it)), [1, 1]);
    manager.stop().await;
}

#[tokio::test]
async fn a_bound_account_is_created_once_and_renews_when_the_ca_suggests() {
    let Some(peers) = Peers::start(true).await else { return };
    let cluster = cluster_with(&peers, dns(peers.credentials(TSIG_SECRET))).await;
    add_routes(&cluster, "web", &["shop.test"]).await.unwrap();
    wait_for_failure(&cluster, "shop.test", "requires external account binding; get a key").await;
    let binding = |key: &str| v1::SetAcmeRequest {
        eab_key_id: Some("customer".to_owned()),
        eab_key: Some(key.to_owned()),
        ..Default::default()
    };
    set_acme(&cluster, binding("d3Jvbmc")).await;
    wait_for_failure(&cluster, "shop.test", "rejected the external account binding").await;

    peers.front.lock().suggests_renewal = true;
    set_acme(&cluster, binding(EAB_KEY)).await;
    eventually(|| async { (peers.count_in_log(ISSUED) == 2).then_some(()) }).await;
    let second = wait_for(&cluster.manager, "shop.test", |it| it.order.is_none()).await;
    let (polled, replaced) = {
        let front = peers.front.lock();
        (front.polled.clone(), front.replaced.clone())
    };
    assert_eq!((replaced.len(), &replaced[0]), (1, &polled[0]));

    set_acme(&cluster, v1::SetAcmeRequest { email: Some("a@shop.test".to_owned()), ..Default::default() })
        .await;
    let renew = v1::RenewRouteRequest { host: "shop.test".to_owned() };
    RoutesClient::new(cluster.operator.clone()).renew(renew).await.unwrap();
    wait_for(&cluster.manager, "shop.test", |it| it.issued != second.issued).await;
    assert_eq!([NEW_ACCOUNT, ISSUED].map(|it| peers.count_in_log(it)), [1, 3]);
    cluster.manager.stop().await;
}

#[tokio::test]
async fn address_records_follow_the_nodes_and_foreign_ones_stay() {
    let Some(peers) = Peers::start(false).await else { return };
    let cluster =
        cluster_with(&peers, dns(peers.credentials(TSIG_SECRET).replace("=shop.test", "=test"))).await;
    let _agents = [cluster.agent("a").await, cluster.agent("b").await];
    let update = async |name: &str, addresses: &str, availability: v1::NodeAvailability| {
        let mut nodes = v1::nodes_client::NodesClient::new(cluster.operator.clone());
        let node = nodes.get(v1::GetNodeRequest { node: name.to_owned() }).await.unwrap().into_inner();
        let labels = [("swarm.public-address".to_owned(), addresses.to_owned())].into();
        let spec = Some(v1::NodeSpec { labels, availability: availability.into(), ..node.spec.unwrap() });
        nodes
            .update(v1::UpdateNodeRequest { node_id: node.id, version: node.meta.unwrap().version, spec })
            .await
            .unwrap();
    };
    let await_records = async |expected: &str| {
        eventually(|| async {
            ["shop.test", "*.app.test"].iter().all(|it| peers.addresses(it) == expected).then_some(())
        })
        .await
    };
    update("a", "192.0.2.1,2001:db8::1", v1::NodeAvailability::Active).await;
    update("b", "192.0.2.2,2001:db8::2", v1::NodeAvailability::Active).await;
    let items = ["Shop.test.", "*.app.test", "ns.test", "alias.shop.test"].map(str::to_owned).into();
    let request =
        v1::SetProxyRequest { dns_names: Some(v1::set_proxy_request::List { items }), ..Default::default() };
    v1::clusters_client::ClustersClient::new(cluster.operator.clone()).set_proxy(request).await.unwrap();
    await_records("192.0.2.1 192.0.2.2 2001:db8::1 2001:db8::2").await;
    eventually(|| async {
        (peers.txt_values().concat().matches("swarm-cluster=").count() == 2).then_some(())
    })
    .await;
    update("a", "192.0.2.9", v1::NodeAvailability::Drain).await;
    await_records("192.0.2.2 2001:db8::2").await;
    assert_eq!([peers.addresses("ns.test"), peers.addresses("alias.shop.test")], ["127.0.0.1", ""]);
}
