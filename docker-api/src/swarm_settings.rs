//! Converts between the cluster's settings and Docker's swarm spec.
//!
//! The tuning of Raft, heartbeats and task history has no effect here. It reads back as sent, and `/info` warns about it.

use std::collections::HashMap;
use std::time::Duration;

use bollard_stubs::models as docker;
use serde_json::json;
use swarm_model::{Cluster, DockerSettings, MAX_CERTIFICATE_LIFE, Network};
use swarm_proto::v1;

use crate::as_sent;
use crate::error::{Error, Result};
use crate::from_docker::{Warnings, is_set, nanos_to_micros, reject_if_set, str_or_empty};
use crate::to_docker::{format_time, non_default, object_version, to_nanos};

const SWARM_NAME: &str = "default";
/// Docker's default address pool. The subnets that the managers choose by default lie in it, and are at least this large.
const DOCKER_POOL: &str = "10.0.0.0/8";
const DOCKER_SUBNET_SIZE: u32 = 24;

/// `--default-addr-pool` and `--default-addr-pool-mask-length`. Empty values select Docker's defaults.
pub struct AddressPools {
    pub ranges: Vec<String>,
    pub subnet_size: u32,
}

/// The settings that a request changes.
pub struct Change {
    pub certificate_life: Option<u64>,
    pub autolock: Option<bool>,
    pub docker_settings: Option<v1::DockerSettings>,
    pub rotates_root: bool,
}

/// Returns the spec without the client's record. The values without effect are Docker's defaults.
fn canonical_spec(cluster: &v1::Cluster) -> docker::SwarmSpec {
    let heartbeat_period = Some(to_nanos(u64::from(cluster.heartbeat_ms) * 1_000));
    docker::SwarmSpec {
        name: Some(SWARM_NAME.to_owned()),
        labels: Some(HashMap::new()),
        orchestration: Some(docker::SwarmSpecOrchestration { task_history_retention_limit: Some(5) }),
        raft: Some(docker::SwarmSpecRaft {
            snapshot_interval: Some(10_000),
            keep_old_snapshots: Some(0),
            log_entries_for_slow_followers: Some(500),
            election_tick: Some(10),
            heartbeat_tick: Some(1),
        }),
        dispatcher: Some(docker::SwarmSpecDispatcher { heartbeat_period }),
        ca_config: Some(docker::SwarmSpecCaConfig {
            node_cert_expiry: Some(to_nanos(cluster.certificate_life)),
            ..Default::default()
        }),
        encryption_config: Some(docker::SwarmSpecEncryptionConfig {
            auto_lock_managers: Some(cluster.autolock),
        }),
        task_defaults: Some(docker::SwarmSpecTaskDefaults::default()),
    }
}

/// Returns the part of `/swarm` that a record covers.
fn canonical(cluster: &v1::Cluster, settings: &v1::DockerSettings) -> docker::ClusterInfo {
    let default_size = u32::from(Network::default_subnet(0).prefix_len());
    docker::ClusterInfo {
        spec: Some(canonical_spec(cluster)),
        default_addr_pool: non_default(&settings.subnet_pools)
            .or_else(|| Some(vec![Network::subnet_pool().to_string()])),
        subnet_size: non_default(&settings.subnet_size).or(Some(default_size)),
        ..Default::default()
    }
}

fn read_back(cluster: &v1::Cluster) -> docker::ClusterInfo {
    let settings = cluster.docker_settings.clone().unwrap_or_default();
    as_sent::restored(canonical(cluster, &settings), &settings.docker_as_sent)
}

/// A restricted caller gets no logging options.
pub fn cluster_info(cluster: &v1::Cluster, is_restricted: bool) -> docker::ClusterInfo {
    let mut shown = read_back(cluster);
    if let Some(driver) =
        shown.spec.as_mut().and_then(|spec| spec.task_defaults.as_mut()?.log_driver.as_mut())
    {
        driver.options.take_if(|_| is_restricted);
    }
    let meta = cluster.meta.unwrap_or_default();
    docker::ClusterInfo {
        id: Some(cluster.id.clone()),
        version: object_version(meta.version),
        created_at: format_time(meta.created_at),
        updated_at: format_time(meta.updated_at),
        tls_info: Some(docker::TlsInfo {
            trust_root: Some(cluster.root_certificate.clone()),
            ..Default::default()
        }),
        root_rotation_in_progress: Some(cluster.rotation.is_some()),
        data_path_port: Some(cluster.data_port),
        ..shown
    }
}

/// Returns the warnings of `/info` about stored settings that have no effect.
pub fn warnings(cluster: &v1::Cluster) -> Vec<String> {
    let mut warnings = Warnings::default();
    warn(&read_back(cluster).spec.unwrap_or_default(), cluster, &mut warnings);
    warnings.into_vec().iter().map(|warning| format!("WARNING: {warning}")).collect()
}

fn warn(spec: &docker::SwarmSpec, cluster: &v1::Cluster, warnings: &mut Warnings) {
    let canonical = canonical_spec(cluster);
    warnings.ignored_if_set(&[
        ("--task-history-limit", spec.orchestration != canonical.orchestration),
        ("tuning Raft", spec.raft != canonical.raft),
        ("--dispatcher-heartbeat", spec.dispatcher != canonical.dispatcher),
        ("a default logging driver", spec.task_defaults != canonical.task_defaults),
    ]);
}

/// Returns `current` with the values that `sent` specifies. Go clients send 0 for a number that is not set.
fn merge(sent: docker::SwarmSpec, current: docker::SwarmSpec) -> Result<docker::SwarmSpec> {
    fn or<T: Default + PartialEq>(sent: Option<T>, current: Option<T>) -> Option<T> {
        sent.filter(|value| *value != T::default()).or(current)
    }
    #[rustfmt::skip]
    let docker::SwarmSpec {
        name, labels, orchestration, raft, dispatcher, ca_config, encryption_config, task_defaults,
    } = sent;
    if !matches!(str_or_empty(&name), "" | SWARM_NAME) {
        return Err(Error::invalid(format!("swarm spec must be named {SWARM_NAME:?}")));
    }
    #[rustfmt::skip]
    let docker::SwarmSpecCaConfig {
        node_cert_expiry, external_cas, signing_ca_cert, signing_ca_key, force_rotate,
    } = ca_config.unwrap_or_default();
    reject_if_set(&[
        ("an external CA", is_set(&external_cas)),
        ("a CA certificate or key of your own", is_set(&signing_ca_cert) || is_set(&signing_ca_key)),
    ])?;
    #[rustfmt::skip]
    let docker::SwarmSpecRaft {
        snapshot_interval, keep_old_snapshots, log_entries_for_slow_followers: entries, election_tick, heartbeat_tick,
    } = raft.unwrap_or_default();
    let docker::SwarmSpecDispatcher { heartbeat_period } = dispatcher.unwrap_or_default();
    let (ca, raft) = (current.ca_config.unwrap_or_default(), current.raft.unwrap_or_default());
    Ok(docker::SwarmSpec {
        name: current.name,
        labels: labels.or(current.labels),
        orchestration: or(orchestration, current.orchestration),
        raft: Some(docker::SwarmSpecRaft {
            snapshot_interval: or(snapshot_interval, raft.snapshot_interval),
            keep_old_snapshots: keep_old_snapshots.or(raft.keep_old_snapshots),
            log_entries_for_slow_followers: or(entries, raft.log_entries_for_slow_followers),
            election_tick: or(election_tick, raft.election_tick),
            heartbeat_tick: or(heartbeat_tick, raft.heartbeat_tick),
        }),
        dispatcher: if is_set(&heartbeat_period) {
            Some(docker::SwarmSpecDispatcher { heartbeat_period })
        } else {
            current.dispatcher
        },
        ca_config: Some(docker::SwarmSpecCaConfig {
            node_cert_expiry: or(node_cert_expiry, ca.node_cert_expiry),
            force_rotate: or(force_rotate, ca.force_rotate),
            ..Default::default()
        }),
        encryption_config: or(encryption_config, current.encryption_config),
        task_defaults: task_defaults.or(current.task_defaults),
    })
}

impl Change {
    /// Validates a request. Only the request that creates the cluster has `pools`.
    pub fn new(
        sent: docker::SwarmSpec,
        pools: Option<&AddressPools>,
        cluster: &v1::Cluster,
        warnings: &mut Warnings,
    ) -> Result<Self> {
        let mut shown = read_back(cluster);
        let before = shown.spec.take().unwrap_or_default();
        let spec = merge(sent, before.clone())?;
        warn(&spec, cluster, warnings);
        let ca = spec.ca_config.clone().unwrap_or_default();
        let life = nanos_to_micros("NodeCertExpiry", ca.node_cert_expiry)?.unwrap_or(0);
        let allowed = Cluster::MIN_CERTIFICATE_LIFE..=MAX_CERTIFICATE_LIFE;
        if life != cluster.certificate_life && !allowed.contains(&Duration::from_micros(life)) {
            return Err(Error::invalid("invalid --cert-expiry: must be from 1h to 2160h (90 days)"));
        }
        let autolock = spec.encryption_config.as_ref().is_some_and(|it| is_set(&it.auto_lock_managers));
        let stored = cluster.docker_settings.clone().unwrap_or_default();
        let mut settings = stored.clone();
        if let Some(AddressPools { ranges, subnet_size }) = pools {
            let size = non_default(subnet_size).unwrap_or(DOCKER_SUBNET_SIZE);
            if !ranges.is_empty() || size != DOCKER_SUBNET_SIZE {
                settings.subnet_pools =
                    non_default(ranges).unwrap_or_else(|| vec![Network::subnet_pool().to_string()]);
                settings.subnet_size = size;
            }
            shown.default_addr_pool = non_default(ranges).or_else(|| Some(vec![DOCKER_POOL.to_owned()]));
            shown.subnet_size = Some(size);
        }
        shown.spec = Some(spec);
        let after = v1::Cluster { certificate_life: life, autolock, ..cluster.clone() };
        let (shown, canonical) = (json!(shown), json!(canonical(&after, &settings)));
        settings.docker_as_sent = as_sent::record(&shown, &canonical);
        if settings.docker_as_sent.is_empty() && shown != canonical {
            return Err(Error::invalid("the swarm's labels and logging options exceed the limit of 64 KiB"));
        }
        let parsed =
            DockerSettings::try_from(settings.clone()).map_err(|error| Error::invalid(error.to_string()))?;
        parsed.validate().map_err(|error| Error::invalid(error.to_string()))?;
        Ok(Self {
            certificate_life: Some(life).filter(|life| *life != cluster.certificate_life),
            autolock: Some(autolock).filter(|autolock| *autolock != cluster.autolock),
            docker_settings: Some(settings).filter(|settings| *settings != stored),
            rotates_root: pools.is_none()
                && ca.force_rotate != before.ca_config.and_then(|it| it.force_rotate),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn new_cluster() -> v1::Cluster {
        v1::Cluster { certificate_life: 7_776_000_000_000, heartbeat_ms: 500, ..Default::default() }
    }

    fn change(cluster: &v1::Cluster, spec: Value, pools: Option<&AddressPools>) -> Result<Change> {
        Change::new(serde_json::from_value(spec).unwrap(), pools, cluster, &mut Warnings::default())
    }

    #[test]
    fn settings_read_back_and_survive_an_update_of_others() {
        let pools = AddressPools { ranges: vec!["172.20.0.0/16".to_owned()], subnet_size: 26 };
        let spec = json!({"Labels": {"a": "b"}, "Raft": {"SnapshotInterval": 7, "ElectionTick": 0}});
        let mut cluster = new_cluster();
        cluster.docker_settings = change(&cluster, spec, Some(&pools)).unwrap().docker_settings;
        let rotation = change(&cluster, json!({"CAConfig": {"ForceRotate": 1}}), None).unwrap();
        assert!(rotation.rotates_root);
        cluster.docker_settings = rotation.docker_settings;
        let shown = json!(cluster_info(&cluster, false));
        assert_eq!((&shown["DefaultAddrPool"], &shown["SubnetSize"]), (&json!(pools.ranges), &json!(26)));
        assert_eq!(shown["Spec"]["Labels"], json!({"a": "b"}));
        assert_eq!(shown["Spec"]["Raft"]["SnapshotInterval"], 7);
        assert_eq!(shown["Spec"]["Raft"]["ElectionTick"], 10);
        assert_eq!(
            warnings(&cluster),
            ["WARNING: tuning Raft is not supported by this cluster and has no effect"]
        );
        let again = change(&cluster, shown["Spec"].clone(), None).unwrap();
        assert_eq!((again.certificate_life, again.autolock, again.docker_settings), (None, None, None));
        assert!(!again.rotates_root);
    }

    #[test]
    fn invalid_settings_are_rejected_before_anything_changes() {
        for spec in [
            json!({"Name": "other"}),
            json!({"CAConfig": {"NodeCertExpiry": 1_000_000_000}}),
            json!({"CAConfig": {"SigningCAKey": "key"}}),
            json!({"Labels": {"a": "b".repeat(70_000)}}),
        ] {
            assert!(change(&new_cluster(), spec.clone(), None).is_err(), "{:.60}", spec.to_string());
        }
        for (range, subnet_size) in [("x", 24), ("127.0.0.0/8", 24), ("10.0.0.0/24", 16), ("10.0.0.0/8", 30)]
        {
            let pools = AddressPools { ranges: vec![range.to_owned()], subnet_size };
            assert!(
                change(&v1::Cluster::default(), json!({}), Some(&pools)).is_err(),
                "{range} {subnet_size}"
            );
        }
    }
}
