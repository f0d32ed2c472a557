//! Encodes alerts in the webhook's format, and checks each service's size limit.
//!
//! Untrusted text goes only where the service interprets no markup, and never into a header.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::{Value, json};
use swarm_model::{AlertFormat, AnnouncedProblem};

use super::alert::Alert;
use super::alertmanager::format_alerts;
use super::json::format_json;
use super::webhook::Webhook;

/// Discord allows 2,000 characters. No way of counting characters gives more than UTF-16 does.
const DISCORD_MAX_UTF16_UNITS: usize = 2_000;
const DISCORD_SUPPRESS_EMBEDS: u32 = 1 << 2;
/// Google Chat allows 32,000 bytes per request, which this much text never reaches.
const GOOGLE_CHAT_MAX_UTF16_UNITS: usize = 4_000;
/// Teams allows 28 KB, of which the workflow's own fields use a part.
const TEAMS_MAX_BYTES: usize = 24_000;
/// ntfy turns a body of 4,096 bytes or more into an attachment, or rejects it.
const NTFY_MAX_BYTES: usize = 4_095;

#[derive(Debug)]
pub struct Message {
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

pub fn encode(
    webhook: &Webhook,
    alerts: &[Alert],
    announced: &BTreeMap<String, AnnouncedProblem>,
    now: Timestamp,
) -> Message {
    let body = match webhook.format {
        AlertFormat::Json => format_json(webhook.cluster, alerts),
        AlertFormat::Discord => json!({
            "content": code_block(webhook, alerts),
            "allowed_mentions": { "parse": [] },
            "flags": DISCORD_SUPPRESS_EMBEDS,
        })
        .to_string(),
        AlertFormat::GoogleChat => json!({ "text": code_block(webhook, alerts) }).to_string(),
        AlertFormat::Teams => adaptive_card(webhook, alerts),
        AlertFormat::Ntfy => return ntfy_message(webhook, alerts),
        AlertFormat::Alertmanager => format_alerts(webhook.cluster, alerts, announced, now),
    };
    Message { headers: vec![("content-type", "application/json".to_owned())], body }
}

/// Whether the service accepts a message of this size. A single alert always fits, because its line is truncated.
pub fn fits(webhook: &Webhook, alerts: &[Alert]) -> bool {
    let utf16_units = |text: &str| text.encode_utf16().count();
    match webhook.format {
        AlertFormat::Json | AlertFormat::Alertmanager => true,
        AlertFormat::Discord => utf16_units(&code_block(webhook, alerts)) <= DISCORD_MAX_UTF16_UNITS,
        AlertFormat::GoogleChat => utf16_units(&code_block(webhook, alerts)) <= GOOGLE_CHAT_MAX_UTF16_UNITS,
        AlertFormat::Teams => {
            // A workflow returns 202 even for a card that is too large, so the card must fit in UTF-8 and in UTF-16.
            let card = adaptive_card(webhook, alerts);
            card.len().max(2 * utf16_units(&card)) <= TEAMS_MAX_BYTES
        }
        AlertFormat::Ntfy => join_lines(alerts).len() <= NTFY_MAX_BYTES,
    }
}

fn heading(webhook: &Webhook) -> String {
    format!("Cluster {:.12}", webhook.cluster)
}

/// Returns an alert's line without the Unicode line separators and text direction controls.
fn plain_line(alert: &Alert) -> String {
    super::alert::line(alert).replace(|c| matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'), " ")
}

fn join_lines(alerts: &[Alert]) -> String {
    alerts.iter().map(plain_line).collect::<Vec<_>>().join("\n")
}

/// Replaces the brackets of mentions and links, e.g. `<users/all>`. Google Chat has no escape for them.
fn replace_angle_brackets(text: &str) -> String {
    text.replace('<', "‹").replace('>', "›")
}

/// Returns the text for Discord and Google Chat, which interpret no Markdown in a code block.
fn code_block(webhook: &Webhook, alerts: &[Alert]) -> String {
    let lines = replace_angle_brackets(&join_lines(alerts)).replace('`', "'");
    format!("{}\n```\n{lines}\n```", heading(webhook))
}

/// Returns the body for a Teams workflow. Unlike a `TextBlock`, a `TextRun` interprets no Markdown.
fn adaptive_card(webhook: &Webhook, alerts: &[Alert]) -> String {
    let mut blocks = vec![json!({ "type": "TextBlock", "text": heading(webhook), "weight": "Bolder" })];
    blocks.extend(alerts.iter().map(|alert| -> Value {
        // Double braces start a function, e.g. `{{DATE(…)}}`. The second pass splits what the first leaves of `{{{`.
        let text = replace_angle_brackets(&plain_line(alert)).replace("{{", "{ {").replace("{{", "{ {");
        let color = if alert.is_critical() { "Attention" } else { "Default" };
        json!({ "type": "RichTextBlock", "inlines": [{ "type": "TextRun", "text": text, "color": color }] })
    }));
    let card = json!({
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": blocks,
        "msteams": { "width": "Full" },
    });
    let attachment = json!({ "contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": card });
    json!({ "type": "message", "attachments": [attachment] }).to_string()
}

fn ntfy_message(webhook: &Webhook, alerts: &[Alert]) -> Message {
    let priority = if alerts.iter().any(Alert::is_critical) { "high" } else { "default" };
    let headers = vec![
        ("content-type", "text/plain; charset=utf-8".to_owned()),
        ("title", heading(webhook)),
        ("priority", priority.to_owned()),
    ];
    Message { headers, body: join_lines(alerts) }
}
