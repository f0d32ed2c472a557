//! The results of the health checks that nodes run on themselves, for `node inspect` and the `doctor` commands.

use serde_json::{Value, json};
use swarm_proto::v1::node_condition::State;
use swarm_proto::v1::{self, NodeCheck};

pub fn check_name(check: NodeCheck) -> &'static str {
    match check {
        NodeCheck::Unspecified => "other",
        NodeCheck::Runtime => "runtime",
        NodeCheck::Network => "network",
        NodeCheck::Tunnel => "tunnel",
        NodeCheck::Disk => "disk",
        NodeCheck::Mounts => "mounts",
        NodeCheck::Data => "data",
        NodeCheck::Ports => "ports",
        NodeCheck::Clock => "clock",
        NodeCheck::Raft => "raft",
        NodeCheck::Logs => "logs",
        NodeCheck::Proxy => "proxy",
    }
}

fn state_name(condition: &v1::NodeCondition) -> &'static str {
    match condition.state() {
        State::Unknown => "unknown",
        State::Ok => "ok",
        State::Failing => "failing",
    }
}

pub fn failing_conditions(node: &v1::Node) -> impl Iterator<Item = &v1::NodeCondition> {
    node.conditions.iter().filter(|condition| condition.state() == State::Failing)
}

pub fn to_json(node: &v1::Node) -> Vec<Value> {
    let object = |it: &v1::NodeCondition| json!({ "Type": check_name(it.check()), "State": state_name(it), "Message": it.message });
    node.conditions.iter().map(object).collect()
}

pub fn print(node: &v1::Node) {
    for (index, condition) in node.conditions.iter().enumerate() {
        let heading = if index == 0 { "Conditions:" } else { "" };
        let (check, state) = (check_name(condition.check()), state_name(condition));
        let line = format!("{heading:<17}{check:<8} {state} {}", condition.message);
        println!("{}", line.trim_end());
    }
}
