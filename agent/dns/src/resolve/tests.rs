//! Tests of name resolution.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{Endpoint, NetworkService, NetworkTable, ServiceId};

use super::*;

fn service(
    name: &str,
    aliases: &[&str],
    address: Option<Ipv4Addr>,
    backends: BTreeSet<Ipv4Addr>,
) -> NetworkService {
    NetworkService {
        name: name.to_owned(),
        aliases: aliases.iter().map(|&alias| alias.to_owned()).collect(),
        address,
        backends,
        affinity: swarm_model::SessionAffinity::None,
        replica_address: None,
        avoided_ports: [].into(),
        held_ports: [].into(),
        extra_addresses: [].into(),
    }
}

/// Returns a network with the services `web` (alias `www`, virtual IP, three tasks) and `db` (no virtual IP, one task).
pub fn sample_table() -> NetworkTable {
    let address = |last| Ipv4Addr::new(10, 128, 0, last);
    let (web, db) = (ServiceId::from_u128(1), ServiceId::from_u128(2));
    let endpoint = |service, name: &str| Endpoint {
        node: 1,
        outdated_nodes: [].into(),
        service,
        name: name.to_owned(),
        hostname: name.replace(".1", "").replace(".", ""),
    };
    NetworkTable {
        name: "app".to_owned(),
        number: 1,
        subnet: "10.128.0.0/22".parse().unwrap(),
        ipv6_subnet: Some("fd00:1::/64".parse().unwrap()),
        gateway: address(1),
        mtu: None,
        internal: false,
        encrypted: false,
        endpoints: BTreeMap::from([
            (address(10), endpoint(web, "web.1")),
            (address(11), endpoint(web, "web.2")),
            (address(12), endpoint(web, "web.3")),
            (address(20), endpoint(db, "db.1")),
        ]),
        services: BTreeMap::from([
            (web, service("web", &["www"], Some(address(2)), [10, 11, 12].map(address).into())),
            (db, service("db", &[], None, [address(20)].into())),
        ]),
    }
}

fn dns_request(name: &str, kind: RecordType) -> Message {
    let mut question = Message::query();
    question.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    question
}

/// Asserts that the query resolves to the sorted records in `expect`.
fn assert_resolves(name: &str, kind: RecordType, expect: &[&str]) {
    let zones = [Arc::new(Zone::new(&Arc::new(sample_table())))];
    let request = dns_request(name, kind);
    let found = match resolve_locally(&zones, None, &BTreeMap::new(), &request.to_vec().unwrap()) {
        Resolution::Resolved { response, .. } => {
            assert_eq!(response.metadata.id, request.metadata.id);
            let mut found: Vec<_> = response.answers.iter().map(|record| record.data.to_string()).collect();
            found.sort();
            found
        }
        Resolution::NotFound(_) => vec!["unknown".to_owned()],
        Resolution::Invalid => vec!["nothing".to_owned()],
    };
    assert_eq!(found, expect, "{name} {kind}");
}

#[test]
fn a_host_name_does_not_shadow_a_service_on_another_network() {
    let mut other = NetworkTable { name: "other".to_owned(), services: BTreeMap::new(), ..sample_table() };
    other.endpoints.values_mut().for_each(|endpoint| "web".clone_into(&mut endpoint.hostname));
    let zones = [other, sample_table()].map(|table| Arc::new(Zone::new(&Arc::new(table))));
    let found =
        find_records(&zones, &Query::query(Name::from_ascii("web.").unwrap(), RecordType::A), "web").unwrap();
    assert_eq!(found.iter().map(|record| record.data.to_string()).collect::<Vec<_>>(), ["10.128.0.2"]);
}

#[test]
fn services_and_tasks_are_found_by_all_their_names() {
    assert_resolves("web.", RecordType::A, &["10.128.0.2"]);
    assert_resolves("WeB.", RecordType::A, &["10.128.0.2"]);
    assert_resolves("www.", RecordType::A, &["10.128.0.2"]);
    assert_resolves("web.app.", RecordType::A, &["10.128.0.2"]);
    assert_resolves("tasks.web.", RecordType::A, &["10.128.0.10", "10.128.0.11", "10.128.0.12"]);
    assert_resolves("web.2.", RecordType::A, &["10.128.0.11"]);
    assert_resolves("web2.", RecordType::A, &["10.128.0.11"]);
    assert_resolves("web.2.app.", RecordType::A, &["10.128.0.11"]);
    assert_resolves("db.", RecordType::A, &["10.128.0.20"]);
}

#[test]
fn known_names_have_no_other_record_types_and_unknown_names_are_not_resolved() {
    assert_resolves("web.", RecordType::MX, &[]);
    assert_resolves("example.org.", RecordType::A, &["unknown"]);
    assert_resolves("webapp.", RecordType::A, &["unknown"]);
    assert_resolves("app.", RecordType::A, &["unknown"]);
}

#[test]
fn ipv6_addresses_resolve_under_the_same_names() {
    assert_resolves("web.", RecordType::AAAA, &["fd00:1::a80:2"]);
    assert_resolves("tasks.db.app.", RecordType::AAAA, &["fd00:1::a80:14"]);
    assert_resolves("web.", RecordType::ANY, &["10.128.0.2", "fd00:1::a80:2"]);
    let reverse_name = |end| format!("{end}.0.0.0.0.0.0.0.0.0.0.0.0.1.0.0.0.0.0.d.f.ip6.arpa.");
    assert_resolves(&reverse_name("b.0.0.0.0.8.a.0.0.0.0.0"), RecordType::PTR, &["web.2.app"]);
    assert_resolves(&reverse_name("b.0.0.0.0.8.a.0.1.0.0.0"), RecordType::PTR, &["unknown"]);

    let table = Arc::new(NetworkTable { ipv6_subnet: None, ..sample_table() });
    let zones = [Arc::new(Zone::new(&table))];
    let request = dns_request("web.", RecordType::AAAA).to_vec().unwrap();
    assert!(
        matches!(resolve_locally(&zones, None, &BTreeMap::new(), &request), Resolution::Resolved { response: answer, .. } if answer.answers.is_empty())
    );
}

#[test]
fn ptr_queries_return_task_and_service_names() {
    assert_resolves("11.0.128.10.in-addr.arpa.", RecordType::PTR, &["web.2.app"]);
    assert_resolves("2.0.128.10.in-addr.arpa.", RecordType::PTR, &["web.app"]);
    assert_resolves("99.0.128.10.in-addr.arpa.", RecordType::PTR, &["unknown"]);
}

#[test]
fn srv_queries_with_a_numeric_port_return_the_tasks() {
    assert_resolves("_8080._tcp.db.", RecordType::SRV, &["0 0 8080 db.1.app"]);
    assert_resolves("_http._tcp.db.", RecordType::SRV, &["unknown"]);
}

#[test]
fn an_oversized_udp_response_is_truncated_and_flagged() {
    let request = dns_request("web.", RecordType::A);
    let mut response = empty_response(&request, ResponseCode::NoError);
    let record = |last| {
        Record::from_rdata(Name::from_ascii("web.").unwrap(), TTL_SECONDS, RData::A(A::new(10, 0, 0, last)))
    };
    response.add_answers((0..200).map(record));
    let sent = encode(&response, &request, Transport::Udp).unwrap();
    assert!(sent.len() <= 512);
    assert!(Message::from_vec(&sent).unwrap().metadata.truncation);
    let sent = Message::from_vec(&encode(&response, &request, Transport::Tcp).unwrap()).unwrap();
    assert_eq!((sent.answers.len(), sent.metadata.truncation), (200, false));
}

#[test]
fn malformed_messages_are_not_forwarded() {
    for noise in [&b""[..], b"x", &[0; 12], &[0xff; 40]] {
        assert!(
            !matches!(resolve_locally(&[], None, &BTreeMap::new(), noise), Resolution::NotFound(_)),
            "{noise:?}"
        );
    }
}

#[test]
fn a_service_joining_a_network_resolves_on_the_network_with_its_tasks() {
    let (web, vip) = (ServiceId::from_u128(1), Ipv4Addr::new(10, 9, 0, 2));
    let found = |id| {
        let mut empty = sample_table();
        let service = empty.services.remove(&web).unwrap();
        empty.services.insert(id, NetworkService { address: Some(vip), backends: [].into(), ..service });
        let zones = [empty, sample_table()].map(|table| Arc::new(Zone::new(&Arc::new(table))));
        find_zone(&zones, "web").unwrap().find("web").unwrap()[0]
    };
    assert_eq!(found(web), Ipv4Addr::new(10, 128, 0, 2));
    assert_eq!(found(ServiceId::from_u128(9)), vip, "another service of that name is not taken for it");
    assert_resolves("web", RecordType::SRV, &[]);
}

/// Returns a zone with the service `db` of each stack. Each service has one task, with the given last address byte.
fn shared_zone(stacks: &[(&str, u8)], edit: impl Fn(&mut NetworkTable)) -> Arc<Zone> {
    let mut table = NetworkTable { endpoints: BTreeMap::new(), services: BTreeMap::new(), ..sample_table() };
    for &(stack, last) in stacks {
        let (id, address) = (ServiceId::from_u128(last.into()), Ipv4Addr::new(10, 128, 0, last));
        let endpoint = Endpoint {
            node: 1,
            service: id,
            name: format!("{stack}_db.1"),
            hostname: "pg".to_owned(),
            outdated_nodes: [].into(),
        };
        table.endpoints.insert(address, endpoint);
        table.services.insert(id, service(&format!("{stack}_db"), &["db"], None, [address].into()));
    }
    edit(&mut table);
    Arc::new(Zone::new(&Arc::new(table)))
}

fn resolve(zones: &[Arc<Zone>], stack: Option<&str>, name: &str, kind: RecordType) -> Vec<String> {
    let Resolution::Resolved { response, .. } =
        resolve_locally(zones, stack, &BTreeMap::new(), &dns_request(name, kind).to_vec().unwrap())
    else {
        panic!("{name} is not answered locally");
    };
    let mut found: Vec<_> = response.answers.iter().map(|record| record.data.to_string()).collect();
    found.sort();
    found
}

#[test]
fn names_resolve_in_the_callers_stack_first() {
    let zones = [shared_zone(&[("shop", 1), ("shop_test", 2)], |_| {})];
    for name in ["db.", "DB.app.", "tasks.db.", "pg."] {
        assert_eq!(resolve(&zones, Some("shop"), name, RecordType::A), ["10.128.0.1"], "{name}");
        assert_eq!(resolve(&zones, Some("shop_test"), name, RecordType::A), ["10.128.0.2"], "{name}");
        for stack in [None, Some("proxy")] {
            assert_eq!(resolve(&zones, stack, name, RecordType::A), ["10.128.0.1", "10.128.0.2"], "{name}");
        }
    }
    assert_eq!(resolve(&zones, Some("shop"), "_80._tcp.db.", RecordType::SRV), ["0 0 80 shop_db.1.app"]);
    assert_eq!(resolve(&zones, Some("shop"), "shop_test_db.", RecordType::A), ["10.128.0.2"]);
}

#[test]
fn a_task_resolves_by_its_compose_container_name() {
    let zones = [shared_zone(&[("shop", 1), ("shop_test", 2)], |_| {})];
    assert_eq!(resolve(&zones, Some("shop"), "shop-db-1.", RecordType::A), ["10.128.0.1"]);
    assert_eq!(resolve(&zones, None, "shop_test-db-1.app.", RecordType::A), ["10.128.0.2"]);
}

#[test]
fn a_compose_container_name_shadows_no_alias() {
    let add_alias = |table: &mut NetworkTable| {
        let other = service("other", &["shop-db-1"], Some(Ipv4Addr::new(10, 128, 0, 9)), [].into());
        table.services.insert(ServiceId::from_u128(9), other);
    };
    let same_network = vec![shared_zone(&[("shop", 1)], add_alias)];
    let later_network = vec![shared_zone(&[("shop", 1)], |_| {}), shared_zone(&[], add_alias)];
    for zones in [same_network, later_network] {
        for stack in [None, Some("shop")] {
            assert_eq!(resolve(&zones, stack, "shop-db-1.", RecordType::A), ["10.128.0.9"]);
        }
    }
}

#[test]
fn the_callers_stack_takes_precedence_over_an_earlier_network() {
    let zones = [shared_zone(&[("test", 2)], |_| {}), shared_zone(&[("live", 1)], |_| {})];
    assert_eq!(resolve(&zones, Some("live"), "db.", RecordType::A), ["10.128.0.1"]);
}

#[test]
fn an_own_service_without_tasks_does_not_fall_through_to_another_stack() {
    let stop = |table: &mut NetworkTable| {
        table.endpoints.remove(&Ipv4Addr::new(10, 128, 0, 1));
        table.services.get_mut(&ServiceId::from_u128(1)).unwrap().backends.clear();
    };
    let zones = [shared_zone(&[("live", 1), ("test", 2)], stop)];
    for name in ["db.", "tasks.db."] {
        assert_eq!(resolve(&zones, Some("live"), name, RecordType::A), [""; 0], "{name}");
    }
}

#[test]
fn only_a_single_replica_gets_its_own_address_for_its_service() {
    let address = |last| Ipv4Addr::new(10, 128, 0, last);
    let resolve = |table: &NetworkTable, caller, kind| {
        let zones = [Arc::new(Zone::new(&Arc::new(table.clone())))];
        let Resolution::Resolved { mut response, .. } =
            resolve_locally(&zones, None, &BTreeMap::new(), &dns_request("www", kind).to_vec().unwrap())
        else {
            panic!("no answer");
        };
        prefer_own_address(&mut response, &zones, &[address(caller)]);
        response.answers[0].data.to_string()
    };
    let mut table = sample_table();
    assert_eq!(resolve(&table, 10, RecordType::A), "10.128.0.2");
    table.endpoints.remove(&address(12));
    // A start-first update has two tasks in one slot.
    table.endpoints.get_mut(&address(11)).unwrap().name = "web.1".to_owned();
    assert_eq!(resolve(&table, 10, RecordType::A), "10.128.0.10");
    assert_eq!(resolve(&table, 11, RecordType::AAAA), "fd00:1::a80:b");
    assert_eq!(resolve(&table, 20, RecordType::A), "10.128.0.2");
}

#[test]
fn a_shared_alias_skips_services_without_a_task() {
    let address = |last| Ipv4Addr::new(10, 128, 0, last);
    let mut table = sample_table();
    let stopped = service("stopped", &["www", "own"], Some(address(3)), [].into());
    table.services.insert(ServiceId::from_u128(3), stopped);
    table.services.insert(ServiceId::from_u128(2), service("db", &["www"], None, [address(20)].into()));
    let zone = Zone::new(&Arc::new(table));
    assert_eq!(zone.find("www"), Some(&[address(2), address(20)][..]));
    assert_eq!(zone.find("own"), Some(&[address(3)][..]));
}

#[test]
fn a_link_resolves_as_its_target_while_the_target_exists() {
    let zones = [Arc::new(Zone::new(&Arc::new(sample_table())))];
    let links =
        [("store", "db"), ("web", "missing")].map(|(alias, name)| (alias.to_owned(), name.to_owned()));
    let addresses = |name: &str, links: &BTreeMap<String, String>| match resolve_locally(
        &zones,
        None,
        links,
        &dns_request(name, RecordType::A).to_vec().unwrap(),
    ) {
        Resolution::Resolved { response, .. } => {
            response.answers.iter().map(|it| it.data.ip_addr()).collect()
        }
        Resolution::NotFound(_) | Resolution::Invalid => BTreeSet::new(),
    };
    let (links, none) = (BTreeMap::from(links), BTreeMap::new());
    assert_eq!(addresses("store", &none).len(), 0);
    assert_eq!(addresses("db", &none).len(), 1);
    assert_eq!(addresses("Store", &links), addresses("db", &none));
    assert_eq!(addresses("web", &links), addresses("web", &none));
}
