//! The tables of a capacity report, so that the command and the dashboard show the same ones.

use std::time::Duration;

use swarm_model::units::{Precision, duration_in_words};

use crate::v1::{NodeCapacity, ServiceSize};

fn or_dash(value: Option<u64>, format: fn(u64) -> String) -> String {
    value.map_or_else(|| "-".to_owned(), format)
}

impl ServiceSize {
    pub const COLUMNS: [&str; 9] =
        ["Service", "Memory", "Peak", "Reserved", "Limit", "CPU", "CPU reserved", "CPU limit", "History"];

    pub fn cells(&self, size: fn(u64) -> String) -> [String; 9] {
        let cpus = |nanos: u64| format!("{:.2}", nanos as f64 / 1e9);
        let if_set = |value: u64| Some(value).filter(|it| *it > 0);
        [
            self.name.clone(),
            or_dash(self.used_bytes, size),
            or_dash(self.peak_bytes, size),
            or_dash(if_set(self.reserved_bytes), size),
            or_dash(self.limit_bytes, size),
            or_dash(self.used_cpu_nanos, cpus),
            or_dash(if_set(self.reserved_cpu_nanos), cpus),
            or_dash(self.limit_cpu_nanos, cpus),
            or_dash(if_set(self.history_seconds), |it| {
                duration_in_words(Duration::from_secs(it), Precision::Rounded)
            }),
        ]
    }
}

impl crate::v1::SiteOutage {
    fn sentence(&self) -> String {
        let Self { service, hosts, seconds, cause, loss, fix } = self;
        let site =
            if hosts.is_empty() { service.clone() } else { format!("{} ({service})", hosts.join(", ")) };
        let time = seconds.map_or("until the node returns".to_owned(), |it| format!("for up to {it} s"));
        let details = [("Lost", loss), ("Fix", fix)].into_iter().filter(|(_, text)| !text.is_empty());
        details.fold(format!("{site} stops {time}: {cause}"), |all, (name, text)| {
            format!("{all}. {name}: {text}")
        })
    }
}

impl NodeCapacity {
    pub const COLUMNS: [&str; 5] = ["Node", "Memory", "In use", "Reserved", "Expected"];

    pub fn cells(&self, size: fn(u64) -> String) -> [String; 5] {
        [
            self.name.clone(),
            size(self.total_bytes),
            or_dash(self.used_bytes, size),
            size(self.reserved_bytes),
            size(self.expected_bytes),
        ]
    }

    /// Describes what the loss of the node would stop.
    pub fn loss_sentences(&self) -> impl Iterator<Item = String> {
        let data = (self.outages.is_empty() && !self.services_with_data.is_empty())
            .then(|| format!("{} would wait for the data on it", self.services_with_data.join(", ")));
        self.shortfalls
            .iter()
            .cloned()
            .chain(data)
            .chain(self.outages.iter().map(crate::v1::SiteOutage::sentence))
            .map(|it| format!("Without {}, {it}.", self.name))
    }
}
