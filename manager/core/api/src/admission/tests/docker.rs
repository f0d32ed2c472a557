//! Tests the state and the limits that Docker clients rely on.

use std::time::Duration;

use swarm_model::{DockerSettings, NetworkSpec, ServiceMode};

use super::*;
use crate::admission::cluster::{SetCertificateLife, SetDockerSettings};
use crate::admission::network::CreateNetwork;

#[test]
fn the_spec_before_an_update_is_kept_apart_from_the_rollback_history() {
    let mut fixture = Fixture::new();
    let first = spec("web");
    assert_eq!(fixture.create(first.clone()).spec_before_update(), None);
    let mut second = first.clone();
    second.task.force_update = 1;
    let respelled = ServiceSpec { docker_as_sent: "[]".to_owned(), ..second.clone() };
    let scaled = ServiceSpec { mode: ServiceMode::Replicated { replicas: 9 }, ..second.clone() };
    for next in [second.clone(), second, respelled, scaled] {
        let before = fixture.service().spec.clone();
        let service = fixture.update(next);
        assert_eq!((service.spec_before_update(), service.revision), (Some(&before), 2));
    }
    fixture.roll_back(None).unwrap();
    assert_eq!(fixture.service().spec.task, first.task);
}

#[test]
fn only_tests_get_certificates_for_less_than_an_hour() {
    for (seconds, for_testing, is_valid) in
        [(3_599, false, false), (3_600, false, true), (1, true, true), (0, true, false)]
    {
        let command = SetCertificateLife { life: Duration::from_secs(seconds), for_testing };
        assert_eq!(Fixture::new().admit(command).is_ok(), is_valid, "{seconds} s");
    }
}

#[test]
fn automatic_subnets_come_from_the_configured_pools_and_avoid_other_networks() {
    let mut fixture = Fixture::new();
    let subnet_pools = ["172.20.0.0/24", "172.21.0.0/24"].map(|pool| pool.parse().unwrap()).to_vec();
    let settings = DockerSettings { subnet_pools, subnet_size: 26, ..DockerSettings::default() };
    let actions = fixture.propose(SetDockerSettings(settings)).actions;
    fixture.apply(actions);
    for (name, subnet, expected) in [
        ("a", Some("172.20.0.8/29"), "172.20.0.8/29"),
        ("b", Some("172.20.0.128/25"), "172.20.0.128/25"),
        ("c", None, "172.20.0.64/26"),
        ("d", None, "172.21.0.0/26"),
    ] {
        let subnet = subnet.map(|subnet| subnet.parse().unwrap());
        let spec = NetworkSpec { name: name.to_owned(), subnet, ..NetworkSpec::default() };
        let actions = fixture.propose(CreateNetwork(spec)).actions;
        fixture.apply(actions);
        assert_eq!(fixture.store.network_by_name(name).unwrap().subnet.to_string(), expected);
    }
}
