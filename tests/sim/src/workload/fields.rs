//! Generates the fields of specs. The patterns are exhaustive, so a new field needs a generator or a reason here.

use std::time::Duration;

use swarm_model::*;

use super::Feature;
use super::sites::{Draw, host_of};
use crate::runtime::Behaviour;
use crate::script::specs::{dependency, route};
use crate::specs;

impl Draw<'_> {
    pub fn vary_web_service(&mut self, spec: &mut ServiceSpec) {
        let ServiceSpec {
            mode,
            routes,
            sleep,
            autoscale,
            canary,
            follow_tag,
            endpoint_mode,
            session_affinity,
            depends_on,
            readiness,
            replace_outliers,
            rollback,
            task,
            // `sites.rs` generates these.
            name: _,
            labels: _,
            stopped: _,
            // `specs.rs` generates these.
            ports: _,
            update: _,
            on_node_loss: _,
            schedule: _,
            // Only the Docker API reads these.
            docker_as_sent: _,
            exposed_ports: _,
        } = spec;
        let seconds = Duration::from_secs;
        *mode = ServiceMode::Replicated { replicas: self.pick([1, 2]) };
        let host = host_of(self.site);
        let new_route = if self.uses(Feature::Certificates) { Route::new } else { route };
        *routes = vec![new_route(&host, "/", 80)];
        *sleep = self.with(Feature::Sleep, |it| SleepPolicy {
            after: seconds(1),
            whole_stack: it.pick([true, false]),
        });
        let bounds = Autoscale {
            min: 1,
            max: 3,
            cpu_nanos: None,
            concurrency: Some(2),
            scale_down_after: seconds(10),
        };
        *autoscale = self.uses(Feature::Autoscaling).then_some(bounds);
        *canary = self.with(Feature::Canaries, |it| CanaryPolicy {
            steps: vec![50],
            interval: seconds(5),
            is_manual: it.pick([true, false]),
        });
        *follow_tag = self.uses(Feature::Images);
        task.container.image.digest = follow_tag.then(|| format!("sha256:{:064}", 0));
        if self.rng.per_mille(100) {
            task.container.args = Behaviour::CannotStart.arguments();
        }
        (*endpoint_mode, *session_affinity) = self.pick([
            (EndpointMode::Vip, SessionAffinity::ClientIp),
            (EndpointMode::Dnsrr, SessionAffinity::None),
        ]);
        let condition = self.pick([
            DependencyCondition::Started,
            DependencyCondition::Healthy,
            DependencyCondition::Launched,
        ]);
        *depends_on =
            [(self.name("db"), Dependency { restart: self.rarely().is_some(), ..dependency(condition) })]
                .into();
        readiness.timeout = self.maybe(|_| seconds(20));
        readiness.ignores_requests = self.rarely().is_some();
        routes[0].rules.retry = self.rarely().is_some();
        *replace_outliers = self.maybe(|_| seconds(1));
        rollback.monitor = seconds(self.pick([0, 1]));
    }

    pub fn vary_task(&mut self, task: &mut TaskSpec) {
        // `specs.rs` generates the ignored fields, except the platforms and devices, which are alike on all hosts.
        let TaskSpec { container, limits, restart, placement, reservations: _, force_update: _ } = task;
        let RestartPolicy { backoff_reset, in_place, window, condition: _, delay: _, max_attempts: _ } =
            restart;
        let Placement {
            preferences,
            group,
            constraints: _,
            max_replicas_per_node: _,
            platforms: _,
            devices: _,
        } = placement;
        limits.memory_bytes = self.maybe(|_| 1 << 30);
        *in_place = self.pick([true, false]);
        *backoff_reset = in_place.then_some(Duration::from_secs(10));
        *window = Duration::from_secs(self.pick([0, 60]));
        *preferences =
            self.rarely().and_then(|_| SpreadBy::parse("engine.labels.zone").ok()).into_iter().collect();
        *group = self.workload.has(Feature::PlacementGroups).then(|| self.site.to_owned());
        self.vary_container(container);
    }

#[rustfmt::skip]
    fn vary_container(&mut self, container: &mut ContainerSpec) {
        let ContainerSpec {
            args, keep_unhealthy, post_start, pre_stop, stop_grace_period,
            // `sites.rs`, `stacks.rs` and `specs.rs` generate these. The arguments also select a health check.
            image: _, env: _, mounts: _, files: _, networks: _, network_of: _, generic_resources: _, health: _,
            // The reference models of placement and of the network tables lack these, so scenarios cover them.
            host_network: _, no_network: _, chosen_addresses: _, primary_network: _, named_devices: _,
            // The cores only check the permission for these, and pass them to the runtime, which is not simulated.
            entrypoint: _, workdir: _, user: _, groups: _, hostname: _, hosts: _, labels: _, read_only: _, init: _,
            tty: _, cap_add: _, cap_drop: _, sysctls: _, ulimits: _, stop_signal: _, privileged: _, devices: _,
            host_pid: _, private_users: _, new_privileges: _, seccomp_unconfined: _, shm_bytes: _, dns: _,
            dns_search: _, dns_options: _, oom_score_adj: _, open_stdin: _, no_new_privileges: _, docker_api: _,
            docker_api_node_scope: _, literal_text: _, log_driver: _, domain_name: _, mac_address: _, host_uts: _,
            host_ipc: _, device_cgroup_rules: _, links: _, cpu_burst: _,
            cpu_shares: _, cpuset_cpus: _, cpuset_mems: _, memory_swap_bytes: _, blkio_weight: _, cpu_period: _, memory_swappiness: _,
        } = container;
        *args = specs::good_behaviour(&mut self.rng).arguments();
        *keep_unhealthy = self.rarely().is_some();
        *stop_grace_period = Duration::from_secs(self.pick([1, 2]));
        let hook = Hook { command: Command::Shell("true".to_owned()), timeout: Duration::from_secs(1) };
        *post_start = self.maybe(|_| hook.clone()).filter(|_| args.is_empty());
        *pre_stop = self.rarely().map(|_| hook);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::World;

    #[test]
    fn a_feature_changes_only_its_own_fields_of_a_deployment() {
        let services = |seed, weight| {
            let mut world = World::new(seed, None, false);
            world.workload.fixed_weights.insert(Feature::Sleep, weight);
            world.draw("app").deploy().unwrap().spec.services
        };
        let mut sleeping_count = 0;
        for seed in 0..20 {
            let mut with_sleep = services(seed, 1);
            sleeping_count += usize::from(with_sleep[0].sleep.take().is_some());
            assert_eq!(with_sleep, services(seed, 0));
        }
        assert!(sleeping_count > 0);
    }
}
