//! Measures the CPU, memory and TCP connections of running tasks, and sums them by service.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use swarm_model::{Assignment, ServiceId, TaskId};
use swarm_proto::v1::{ServiceUsage, UsageReport};
use swarm_runtime::Container;

use crate::core_queries::CoreQueries;
use crate::executor::Executor;
use crate::manager_connections::Managers;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(15);

/// The samples by task and PID, because a restart in place resets the CPU time.
type Samples = BTreeMap<(TaskId, i32), UsageSample>;

struct UsageSample {
    service: ServiceId,
    at: Instant,
    /// The CPU time used since the container started.
    cpu_nanos: u64,
    memory_bytes: u64,
    connections: Option<u64>,
}

pub(super) async fn measure_usage(executor: Arc<dyn Executor>, queries: CoreQueries, managers: Managers) {
    let mut previous = Samples::new();
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let tasks = queries.running_tasks().await.into_iter();
        let tasks: Vec<_> = tasks.filter_map(|task| Some((executor.container(task.task)?, task))).collect();
        if tasks.is_empty() && previous.is_empty() {
            continue;
        }
        let read = move || {
            let samples = tasks
                .iter()
                .filter_map(|(it, task)| Some(((task.task, it.init_pid()), sample_usage(task, it)?)));
            samples.collect()
        };
        let current: Samples = tokio::task::spawn_blocking(read).await.unwrap_or_default();
        managers.reports.usage.send(build_report(&previous, &current));
        previous = current;
    }
}

/// Reads a container's current usage. Returns `None` if the container has exited.
fn sample_usage(task: &Assignment, container: &Container) -> Option<UsageSample> {
    let usage = container.stats().ok()?;
    Some(UsageSample {
        service: task.service,
        at: Instant::now(),
        cpu_nanos: usage.cpu_nanos,
        memory_bytes: usage.memory_bytes,
        connections: task.has_own_network().then(|| established_tcp_count(container.init_pid())).flatten(),
    })
}

/// Reads the counter of established TCP connections, which covers IPv4 and IPv6 and needs no walk of the socket table.
fn established_tcp_count(pid: i32) -> Option<u64> {
    crate::listeners::tcp_counters(pid, ["CurrEstab"])?[0]
}

/// Sums the samples by service. A CPU rate needs two samples, so a container counts from its second sample. Only ready
/// tasks are sampled, so no rate includes the start-up.
fn build_report(previous: &Samples, current: &Samples) -> UsageReport {
    let mut services: BTreeMap<ServiceId, ServiceUsage> = BTreeMap::new();
    for (before, now) in current.iter().filter_map(|(key, now)| Some((previous.get(key)?, now))) {
        let sum = services.entry(now.service).or_default();
        let seconds = now.at.duration_since(before.at).as_secs_f64();
        sum.tasks += 1;
        sum.cpu_nanos += (now.cpu_nanos.saturating_sub(before.cpu_nanos) as f64 / seconds) as u64;
        sum.memory_bytes += now.memory_bytes;
        if let Some(connections) = now.connections {
            *sum.connections.get_or_insert(0) += connections;
        }
    }
    let services = services.into_iter().map(|(id, sum)| ServiceUsage { service_id: id.to_string(), ..sum });
    UsageReport { services: services.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_sums_the_containers_that_have_two_samples() {
        let (service, start) = (ServiceId::from_u128(1), Instant::now());
        let sample = |task, pid, seconds, cpu_nanos| {
            let at = start + Duration::from_secs(seconds);
            (
                (TaskId::from_u128(task), pid),
                UsageSample { service, at, cpu_nanos, memory_bytes: 7, connections: Some(2) },
            )
        };
        let previous = [sample(1, 10, 0, 100), sample(2, 20, 0, 0), sample(3, 30, 0, 900)].into();
        let current = [sample(1, 10, 10, 600), sample(2, 20, 10, 100), sample(3, 31, 10, 5)].into();
        let service_id = service.to_string();
        let expected =
            ServiceUsage { service_id, tasks: 2, cpu_nanos: 60, memory_bytes: 14, connections: Some(4) };
        assert_eq!(build_report(&previous, &current).services, [expected]);
    }

    #[test]
    fn the_cpu_time_before_the_first_sample_is_never_reported() {
        let (service, start) = (ServiceId::from_u128(1), Instant::now());
        let samples = |seconds, cpu_nanos| {
            let at = start + Duration::from_secs(seconds);
            let sample = UsageSample { service, at, cpu_nanos, memory_bytes: 0, connections: None };
            Samples::from([((TaskId::from_u128(1), 10), sample)])
        };
        let (ready, later) = (samples(15, 14_000_000_000), samples(30, 14_000_000_150));
        assert_eq!(build_report(&Samples::new(), &ready).services, []);
        assert_eq!(build_report(&ready, &later).services[0].cpu_nanos, 10);
    }

    #[test]
    fn both_ends_of_a_local_connection_are_counted() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let _ends = (
            std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap(),
            listener.accept().unwrap(),
        );
        assert!(established_tcp_count(i32::try_from(std::process::id()).unwrap()) >= Some(2));
        assert_eq!(established_tcp_count(i32::MAX), None);
    }
}
