//! Sample cluster data, as the managers would report it.

use swarm_proto::v1;
use v1::service_summary::{Slot, State};

const GIB: u64 = 1 << 30;
const MICROS_PER_MINUTE: u64 = 60_000_000;
/// Thursday, 18 December 2025, 13:17.
const NOW: u64 = 1_766_063_820_000_000;

fn today_at(hour: u64, minute: u64) -> u64 {
    NOW - (13 * 60 + 17) * MICROS_PER_MINUTE + (hour * 60 + minute) * MICROS_PER_MINUTE
}

fn memory(gib: u64) -> Option<v1::Resources> {
    Some(v1::Resources { memory_bytes: gib * GIB, ..Default::default() })
}

fn subject(kind: v1::ObjectKind, id: &str, name: &str) -> Option<v1::Subject> {
    Some(v1::Subject { kind: kind as i32, id: id.to_owned(), name: name.to_owned() })
}

fn remedy(host: &str, command: &str) -> v1::Remedy {
    v1::Remedy { command: command.to_owned(), host: host.to_owned(), caution: String::new() }
}

fn service(stack: &str, name: &str, replicas: u32) -> v1::ServiceSummary {
    let name = format!("{stack}_{name}");
    v1::ServiceSummary {
        id: name.clone(),
        name,
        stack: stack.to_owned(),
        running: replicas,
        desired: replicas,
        slots: (1..=replicas).map(|number| Slot { number, state: State::Runs as i32 }).collect(),
        ..Default::default()
    }
}

fn services() -> Vec<v1::ServiceSummary> {
    let all: [(&str, &[(&str, u32)]); 7] = [
        ("auth", &[("flags", 2), ("login", 3)]),
        ("billing", &[("invoice", 2), ("ledger", 3), ("mailer", 2)]),
        ("data", &[("clickhouse", 2), ("etl", 1), ("kafka", 3)]),
        ("media", &[("thumbs", 6), ("upload", 3)]),
        ("ops", &[("grafana", 1), ("loki", 1), ("prometheus", 1), ("traefik", 3)]),
        ("search", &[("indexer", 2), ("query", 4)]),
        ("shop", &[("api", 8), ("web", 12), ("worker", 6)]),
    ];
    let services =
        all.iter().flat_map(|(stack, all)| all.iter().map(|(name, count)| service(stack, name, *count)));
    let mut services: Vec<v1::ServiceSummary> = services.collect();
    for service in &mut services {
        match service.name.as_str() {
            "shop_web" => {
                service.version = "2.15.0".to_owned();
                service.slots[..5].iter_mut().for_each(|slot| slot.state = State::Updated as i32);
                service.slots[5..7].iter_mut().for_each(|slot| slot.state = State::Watched as i32);
            }
            "shop_worker" => (service.running, service.has_problem) = (4, true),
            "search_query" => (service.running, service.has_problem) = (3, true),
            _ => {}
        }
    }
    services
}

fn problems() -> Vec<v1::Problem> {
    let worker = v1::Problem {
        id: "worker".to_owned(),
        subject: subject(v1::ObjectKind::Service, "shop_worker", "shop_worker"),
        state: "4 of 6 run".to_owned(),
        since: today_at(12, 44),
        cause: "worker.2 and worker.5 are killed: out of memory (limit 2 GiB)".to_owned(),
        change: "ops-2 changed the image 5.2.0 → 5.3.0 six minutes before".to_owned(),
        remedies: vec![
            remedy("", "swarmctl service rollback shop_worker"),
            remedy("", "swarmctl service update --limit-memory 3G shop_worker"),
        ],
        ..Default::default()
    };
    let query = v1::Problem {
        id: "query".to_owned(),
        subject: subject(v1::ObjectKind::Service, "search_query", "search_query"),
        state: "3 of 4 run".to_owned(),
        since: today_at(12, 58),
        cause: "query.4 was on ams-09, no other node has 16 GiB free".to_owned(),
        ..Default::default()
    };
    let node = v1::Problem {
        id: "ams-09".to_owned(),
        subject: subject(v1::ObjectKind::Node, "ams-09", "ams-09"),
        state: "down".to_owned(),
        since: today_at(12, 58),
        cause: "no heartbeat; 5 of its 6 tasks run on other nodes".to_owned(),
        remedies: vec![remedy("ams-09", "systemctl start swarmd")],
        ..Default::default()
    };
    vec![worker, query, node]
}

fn share(service: &str, tasks: u32, gib: u64) -> v1::node_summary::Share {
    v1::node_summary::Share {
        service: service.to_owned(),
        tasks,
        reserved: memory(gib),
        ..Default::default()
    }
}

fn nodes() -> Vec<v1::NodeSummary> {
    let node = |number: u32| {
        let shares = match number {
            1 | 2 => vec![share("data_clickhouse", 1, 32), share("shop_web", 1, 2)],
            3..=8 => vec![share("data_kafka", 1, 16), share("shop_api", 2, 16), share("media_upload", 1, 0)],
            _ => vec![share("search_query", 1, 16), share("media_thumbs", 1, 4), share("shop_web", 2, 13)],
        };
        let hostname = format!("ams-{number:02}");
        v1::NodeSummary {
            id: hostname.clone(),
            hostname,
            state: v1::NodeState::Ready as i32,
            state_since: today_at(9, 0),
            availability: v1::NodeAvailability::Active as i32,
            total: memory(48),
            reserved: memory(
                shares.iter().map(|share| share.reserved.unwrap_or_default().memory_bytes / GIB).sum(),
            ),
            tasks: shares.iter().map(|share| share.tasks).sum(),
            shares,
            ..Default::default()
        }
    };
    let mut nodes: Vec<v1::NodeSummary> = (1..=12).map(node).collect();
    nodes[0].manager = v1::ManagerStatus::Leader as i32;
    nodes[1..3].iter_mut().for_each(|node| node.manager = v1::ManagerStatus::Reachable as i32);
    let lost = &mut nodes[8];
    (lost.state, lost.state_since, lost.has_problem) = (v1::NodeState::Down as i32, today_at(12, 58), true);
    nodes
}

/// Returns a cluster with 12 nodes, 21 services, three problems and one update in progress.
pub fn prod() -> v1::ClusterOverview {
    let update = v1::UnderWay {
        subject: subject(v1::ObjectKind::Service, "shop_web", "shop_web"),
        what: "to 2.15.0".to_owned(),
        since: today_at(13, 11),
        progress: "5 of 12 done, 2 being monitored, none failed".to_owned(),
        progress_parts: ["5 of 12 done", "2 being monitored", "none failed"].map(str::to_owned).into(),
        expected_end: today_at(13, 24),
        undo: Some(remedy("", "swarmctl service rollback shop_web")),
    };
    v1::ClusterOverview { notices: Vec::new(),
        at: NOW,
        verdict: "Two services and one node need attention".to_owned(),
        detail: "The other 17 services are running normally. 11 of 12 nodes are ready, all 3 managers are reachable."
            .to_owned(),
        problems: problems(),
        under_way: vec![update],
        services: services(),
        nodes: nodes(),
        largest_free: memory(15),
    }
}

/// Returns a cluster with 300 nodes in three locations.
pub fn large_cluster() -> v1::ClusterOverview {
    let node = |number: u64| {
        let (location, index) =
            (["fsn", "hel", "nbg"][usize::try_from(number / 100).unwrap_or(0)], number % 100 + 1);
        let hostname = format!("{location}-{index:03}");
        v1::NodeSummary {
            id: hostname.clone(),
            hostname,
            state: v1::NodeState::Ready as i32,
            state_since: NOW - 46 * 24 * 60 * MICROS_PER_MINUTE,
            availability: v1::NodeAvailability::Active as i32,
            total: memory(256),
            reserved: memory(90 + number * 37 % 130),
            tasks: 366,
            ..Default::default()
        }
    };
    let mut nodes: Vec<v1::NodeSummary> = (0..300).map(node).collect();
    for (number, since) in [(36, today_at(12, 58)), (280, today_at(3, 12) - 2 * 24 * 60 * MICROS_PER_MINUTE)]
    {
        let node = &mut nodes[number];
        (node.state, node.state_since, node.has_problem) = (v1::NodeState::Down as i32, since, true);
    }
    nodes[111].availability = v1::NodeAvailability::Drain as i32;
    let problem = |number: usize| v1::Problem {
        id: nodes[number].id.clone(),
        subject: subject(v1::ObjectKind::Node, &nodes[number].id, &nodes[number].hostname),
        state: "down".to_owned(),
        since: nodes[number].state_since,
        cause: "no heartbeat, and its host does not answer".to_owned(),
        ..Default::default()
    };
    let (verdict, problems) = ("Two nodes need attention".to_owned(), vec![problem(280), problem(36)]);
    v1::ClusterOverview { at: NOW, verdict, problems, nodes, largest_free: memory(164), ..Default::default() }
}

/// Returns the explanation of the service that is being updated.
pub fn web_explanation() -> v1::Explanation {
    let task = |slot: u32| v1::Task {
        id: format!("task{slot}"),
        service_name: "shop_web".to_owned(),
        slot,
        node_hostname: format!("ams-{:02}", slot % 8 + 1),
        image: format!("registry.example/shop/web:{}", if slot <= 7 { "2.15.0" } else { "2.14.0" }),
        status: Some(v1::TaskStatus {
            state: v1::TaskState::Running as i32,
            at: today_at(13, 11) + u64::from(slot) * MICROS_PER_MINUTE / 2,
            ..Default::default()
        }),
        ..Default::default()
    };
    let change = |time: u64, actor: &str, difference: &str, name: &str| v1::Event {
        time,
        name: name.to_owned(),
        difference: difference.to_owned(),
        actor: actor.to_owned(),
        ..Default::default()
    };
    v1::Explanation {
        subject: subject(v1::ObjectKind::Service, "shop_web", "shop_web"),
        verdict: "shop_web is updating to 2.15.0".to_owned(),
        facts: vec![v1::explanation::Fact {
            name: "answers on".to_owned(),
            value: ":443 of every node".to_owned(),
            items: Vec::new(),
        }],
        tasks: (1..=12).rev().map(task).collect(),
        history: vec![
            change(today_at(13, 11), "ops-1", "image 2.14.0 → 2.15.0", "shop_web"),
            change(today_at(9, 2), "", "out of memory", "shop_web.11"),
            change(
                today_at(16, 40) - 2 * 24 * 60 * MICROS_PER_MINUTE,
                "ops-2",
                "replicas 10 → 12",
                "shop_web",
            ),
            change(
                today_at(9, 0) - 9 * 24 * 60 * MICROS_PER_MINUTE,
                "ci",
                "image 2.13.0 → 2.13.1",
                "shop_web",
            ),
        ],
        ..Default::default()
    }
}

pub fn logs() -> Vec<v1::LogEntry> {
    let line = |number: u32| v1::LogEntry {
        service_name: "shop_web".to_owned(),
        slot: number % 12 + 1,
        at: today_at(13, 16) + u64::from(number) * 1_000_000,
        line: format!("\x1b[32mGET\x1b[0m /product/{number} 200 {} ms", number * 7 % 40).into_bytes().into(),
        ..Default::default()
    };
    (1..=40).map(line).collect()
}
