//! The alert webhook in `cluster update`, `cluster info` and `cluster test-alert`.

use swarm_model::AlertFormat;
use swarm_proto::convert::WireField;
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::failure::{Failure, Result};

pub async fn update(client: &Client, url: Option<String>, format: Option<AlertFormat>) -> Result<()> {
    if url.is_none() && format.is_none() {
        return Ok(());
    }
    let (keep_url, is_removal) = (url.is_none(), url.as_deref() == Some("none"));
    if is_removal && format.is_some() {
        return Err(Failure::usage("--alert-format cannot be used with --alert-webhook none"));
    }
    let before = client.get_cluster().await?;
    let old_format = fetch_format(client, &before).await?;
    let url = url.filter(|_| !is_removal).unwrap_or_default();
    let request = v1::SetAlertWebhookRequest { url, format: format.unwrap_or_default().to_wire(), keep_url };
    let cluster = client.clusters().set_alert_webhook(request).await?.into_inner();
    if is_removal || format.is_some() {
        return Ok(());
    }
    if let Some(suggested) = suggested_format(&fetch_webhook(client, &cluster).await?) {
        eprintln!("warning: {}", suggested.advice());
    } else if !old_format.is_default() {
        let name = old_format.name();
        eprintln!(
            "warning: the alert format changed from {name} to json; to change it back: swarmctl cluster \
             update --alert-format {name}"
        );
    }
    Ok(())
}

pub async fn test(client: &Client) -> Result<()> {
    let response = client.clusters().test_alert_webhook(v1::TestAlertWebhookRequest {}).await?.into_inner();
    let webhook = response.webhook.unwrap_or_default();
    let receiver = format!("{}/... (format {})", webhook.origin, AlertFormat::from(webhook.format()).name());
    let advice = suggested_format(&webhook).map(AlertFormat::advice);
    if response.is_accepted {
        println!("Sent a test message to {receiver}: {}.", response.outcome);
        if let Some(advice) = advice {
            eprintln!("warning: {advice}");
        }
        return Ok(());
    }
    let cause = match response.response_excerpt.as_str() {
        "" => response.outcome,
        excerpt => format!("{}: {excerpt}", response.outcome),
    };
    let general_advice = "check the URL, the format, and that the managers can reach the receiver";
    Err(Failure::failed(format!("cannot deliver a test message to {receiver}"))
        .cause(cause)
        .hint(advice.unwrap_or_else(|| general_advice.to_owned())))
}

pub async fn fetch_format(client: &Client, cluster: &v1::Cluster) -> Result<AlertFormat> {
    Ok(fetch_webhook(client, cluster).await?.format().into())
}

/// Returns the default value if there is no webhook.
async fn fetch_webhook(client: &Client, cluster: &v1::Cluster) -> Result<v1::AlertWebhook> {
    if cluster.alert_webhook_origin.is_empty() {
        return Ok(v1::AlertWebhook::default());
    }
    Ok(client.clusters().get_alert_webhook(v1::GetAlertWebhookRequest {}).await?.into_inner())
}

fn suggested_format(webhook: &v1::AlertWebhook) -> Option<AlertFormat> {
    Some(AlertFormat::from(webhook.suggested_format())).filter(|format| !format.is_default())
}
