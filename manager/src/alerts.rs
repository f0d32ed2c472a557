//! Encodes the alerts that the core has chosen, and posts them to the webhook.

mod alert;
mod alertmanager;

#[cfg(test)]
mod interface_tests;
mod json;
mod message;
#[cfg(test)]
mod mock_receivers;

mod redact;
#[cfg(test)]
mod tests;
pub mod webhook;

use std::collections::BTreeMap;

use jiff::Timestamp;
use swarm_manager_core::background::alerts::{AlertBatch, SentAlerts};
use swarm_model::{AlertFormat, AnnouncedProblem, Principal};
use tracing::warn;

use crate::engine::Engine;
use alert::Alert;
use webhook::{Delivery, Verdict, Webhook};

/// Sends a test message, and sets or clears the webhook's warning in `status`.
pub async fn send_test(engine: &Engine, webhook: &Webhook) -> Delivery {
    let message = message::encode(webhook, &[Alert::Test], &BTreeMap::new(), Timestamp::now());
    let delivery = webhook.post(message).await;
    let failure = (delivery.verdict != Verdict::Accepted).then(|| webhook.describe_failure(&delivery));
    if let Err(error) = engine.command(Principal::Manager, webhook.delivery_record(failure)).await {
        warn!(%error, "cannot record the result of a test alert");
    }
    delivery
}

pub async fn send(AlertBatch { cluster, alerts }: &AlertBatch) -> Option<SentAlerts> {
    let webhook = Webhook::of(cluster)?;
    let alerts = first_message(&webhook, alerts);
    let delivery =
        webhook.post(message::encode(&webhook, alerts, &cluster.announced_problems, Timestamp::now())).await;
    if delivery.verdict != Verdict::Accepted {
        let receiver = webhook::origin(&webhook.url);
        warn!(receiver, error = delivery.outcome, "cannot deliver an alert to the webhook; retrying");
    }
    Some(describe_delivery(&webhook, alerts, &delivery))
}

/// Returns the first alert, and as many further ones as fit in its message.
fn first_message<'a>(webhook: &Webhook, alerts: &'a [Alert]) -> &'a [Alert] {
    &alerts
        [..(1..alerts.len()).find(|last| !message::fits(webhook, &alerts[..=*last])).unwrap_or(alerts.len())]
}

fn describe_delivery(webhook: &Webhook, alerts: &[Alert], delivery: &Delivery) -> SentAlerts {
    let firing = alerts.iter().filter_map(|alert| {
        let Alert::Firing(problem) = alert else { return None };
        let labels = (webhook.format == AlertFormat::Alertmanager)
            .then(|| alertmanager::labels(webhook.cluster, problem));
        let (title, labels) = (alert::title(problem), labels.unwrap_or_default());
        Some((problem.id.clone(), AnnouncedProblem { title, is_warning: problem.is_warning, labels }))
    });
    let failure = webhook.describe_failure(delivery);
    SentAlerts { count: alerts.len(), verdict: delivery.verdict, failure, firing: firing.collect() }
}
