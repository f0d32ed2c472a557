//! Prometheus metrics of HTTP routes: requests, latencies and certificate expiry. The leader limits their number.

use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use swarm_manager_core::api::{RouteView, TrafficView};
use swarm_model::{RequestStats, Timestamp};

/// The `code` labels, in the order of [`RequestStats::responses`].
const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

type Labels = [(&'static str, String); 4];

#[derive(Debug)]
pub struct RouteMetrics {
    requests: Vec<(Labels, RequestStats)>,
    ejected_tasks: Vec<Labels>,
    certificate_expiries: BTreeMap<String, Timestamp>,
}

impl RouteMetrics {
    pub fn new(traffic: &[TrafficView], routes: &[RouteView]) -> Self {
        let requests = traffic.iter().flat_map(|service| {
            service.routes.iter().map(move |(route, revision, requests)| {
                let labels = [
                    ("stack", service.stack.clone()),
                    ("service", service.service_name.clone()),
                    ("route", route.clone()),
                    ("revision", if *revision == 0 { "none".to_owned() } else { revision.to_string() }),
                ];
                (labels, *requests)
            })
        });
        let expiries = routes.iter().filter(|it| it.certificate.source.is_some()).filter_map(|it| {
            Some((it.route.host.clone(), it.certificate.record.issued.as_ref()?.valid_until))
        });
        let ejected = traffic.iter().flat_map(|service| {
            service.ejected.iter().map(|(slot, reason)| {
                [
                    ("stack", service.stack.clone()),
                    ("service", service.service_name.clone()),
                    ("task", format!("{}.{slot}", service.service_name)),
                    ("reason", reason.name().to_owned()),
                ]
            })
        });
        Self {
            requests: requests.collect(),
            ejected_tasks: ejected.collect(),
            certificate_expiries: expiries.collect(),
        }
    }

    fn encode_responses(&self, out: &mut DescriptorEncoder) -> fmt::Result {
        let help = "Requests by status class, since this leader was elected.";
        let mut family = out.encode_descriptor("swarm_route_requests", help, None, MetricType::Counter)?;
        for (labels, requests) in &self.requests {
            for (code, count) in STATUS_CLASSES.into_iter().zip(requests.responses) {
                let labels = (labels.as_slice(), [("code", code)]);
                ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }

    fn encode_durations(&self, out: &mut DescriptorEncoder) -> fmt::Result {
        let (name, help) = ("swarm_route_request_duration_seconds", "Time until the response headers.");
        let mut family = out.encode_descriptor(name, help, None, MetricType::Histogram)?;
        for (labels, requests) in &self.requests {
            let bounds = RequestStats::LATENCY_BOUNDS_MS.into_iter().map(|millis| f64::from(millis) / 1e3);
            let mut buckets = Vec::with_capacity(requests.latency.len());
            let mut count = 0_u64;
            for (bound, in_bucket) in bounds.chain([f64::INFINITY]).zip(requests.latency) {
                // Clamps the counts, which come from nodes, because the encoder sums the buckets without an overflow
                // check.
                let in_bucket = in_bucket.min(u64::MAX - count);
                count += in_bucket;
                buckets.push((bound, in_bucket));
            }
            let sum = requests.latency_sum_micros as f64 / 1e6;
            family.encode_family(labels)?.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
        }
        Ok(())
    }

    fn encode_outliers(&self, out: &mut DescriptorEncoder) -> fmt::Result {
        let help = "1 for each task that is ejected because it serves worse than the other replicas.";
        let mut family = out.encode_descriptor("swarm_task_ejected", help, None, MetricType::Gauge)?;
        for labels in &self.ejected_tasks {
            family.encode_family(labels)?.encode_gauge(&1_u64)?;
        }
        let help = "Failed or late attempts that the proxies repeated, since this leader was elected.";
        let mut family = out.encode_descriptor("swarm_route_retries", help, None, MetricType::Counter)?;
        for (labels, requests) in &self.requests {
            ConstCounter::new(requests.retried).encode(family.encode_family(labels)?)?;
        }
        Ok(())
    }

    fn encode_certificates(&self, out: &mut DescriptorEncoder) -> fmt::Result {
        let name = "swarm_certificate_expiry_timestamp_seconds";
        let help = "Unix time at which the host's certificate expires.";
        let mut family = out.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (host, expiry) in &self.certificate_expiries {
            let seconds = expiry.since(Timestamp::ZERO).as_secs();
            family.encode_family(&[("host", host)])?.encode_gauge(&seconds)?;
        }
        Ok(())
    }
}

impl Collector for RouteMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        self.encode_responses(&mut encoder)?;
        self.encode_durations(&mut encoder)?;
        self.encode_outliers(&mut encoder)?;
        self.encode_certificates(&mut encoder)
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text;
    use prometheus_client::registry::Registry;
    use swarm_model::ServiceId;

    use super::*;

    #[test]
    fn requests_become_counters_and_a_cumulative_histogram() {
        let latency = [1, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
        let requests = RequestStats {
            responses: [0, 3, 0, 0, 1],
            latency,
            latency_sum_micros: 12_500_000,
            ..RequestStats::default()
        };
        let view = TrafficView {
            ejected: [(2, swarm_model::EjectionReason::Slow)].into(),
            service: ServiceId::from_u128(1),
            service_name: "web".to_owned(),
            stack: "shop".to_owned(),
            routes: vec![("a/\"b".to_owned(), 0, requests)],
        };
        let (mut registry, mut body) = (Registry::default(), String::new());
        registry.register_collector(Box::new(RouteMetrics::new(&[view], &[])));
        text::encode(&mut body, &registry).unwrap();
        let labels = r#"stack="shop",service="web",route="a/\"b",revision="none""#;
        let check = |name: &str, label: &str, value: &str| {
            let mut lines = body.lines().filter(|line| line.starts_with(name) && line.contains(labels));
            assert!(
                lines.any(|line| line.contains(label) && line.ends_with(value)),
                "{name} {label}: {body}"
            );
        };
        check("swarm_route_requests_total{", r#"code="2xx""#, "} 3");
        check("swarm_route_requests_total{", r#"code="5xx""#, "} 1");
        check("swarm_route_request_duration_seconds_bucket{", r#"le="0.01""#, "} 3");
        check("swarm_route_request_duration_seconds_bucket{", r#"le="+Inf""#, "} 4");
        check("swarm_route_request_duration_seconds_sum{", "", "} 12.5");
        check("swarm_route_retries_total{", "", "} 0");
        assert!(
            body.contains(r#"swarm_task_ejected{stack="shop",service="web",task="web.2",reason="slow"} 1"#),
            "{body}"
        );
    }
}
