//! Brings the A and AAAA records of a name to the state that the core has chosen.

use std::time::Duration;

use swarm_errors::chain;
use swarm_manager_core::background::{DnsUpdate, WorkResult};

use super::{Change, DnsError, DnsProvider, ProviderApi, RATE_LIMIT_DELAY, bounded};
use crate::certificates::explain::{MAX_REASON_CHARS, printable};

pub(crate) async fn update_addresses(update: &DnsUpdate) -> WorkResult {
    let Err(error) = bounded(apply(update)).await else { return WorkResult::Done };
    let blocked_for =
        if matches!(error, DnsError::CloudflareRateLimit) { RATE_LIMIT_DELAY } else { Duration::ZERO };
    WorkResult::DnsFailed { reason: printable(&chain(&error), MAX_REASON_CHARS), blocked_for }
}

async fn apply(DnsUpdate { name, provider, target }: &DnsUpdate) -> Result<(), DnsError> {
    let rejection = |text: &str| DnsError::Refused(text.to_owned());
    let provider = DnsProvider::from_settings(provider)
        .ok_or_else(|| rejection("the cluster has no DNS provider; set --acme-dns"))?;
    let (domain, suffix) = name.strip_prefix("*.").map_or((name.as_str(), ""), |it| (it, "-wildcard"));
    let marker = format!("_swarm-owner{suffix}.{domain}");
    let zone = provider
        .zone(domain)
        .await?
        .ok_or_else(|| rejection("the name is in no zone of the cluster's DNS provider"))?;
    let (alias, current, mut owners) = match &provider.api {
        ProviderApi::Cloudflare(api) => {
            (None, api.addresses(&zone, name).await?, api.texts(&zone, &marker).await?)
        }
        ProviderApi::Rfc2136(api) => {
            (api.resolver().await?.cname(name).await?, api.addresses(name).await?, api.texts(&marker).await?)
        }
    };
    // Cloudflare reports this conflict itself. Other servers ignore such an update silently.
    if let Some(alias) = alias {
        return Err(DnsError::Refused(format!("the name is a CNAME of {alias}; list that name instead")));
    }
    // A DNS wildcard may answer with unrelated values.
    owners.retain(|it| it.split('=').next() == target.owner.split('=').next());
    let obsolete = target.obsolete_records(&current, &owners).map_err(DnsError::Refused)?;
    // Without a marker, the addresses may come from a wildcard, which the marker would stop from matching.
    if owners.is_empty() || !obsolete.is_empty() || !target.wanted.is_subset(&current) {
        match &provider.api {
            ProviderApi::Cloudflare(api) => api.set_addresses(&zone, name, &target.wanted, &obsolete).await?,
            ProviderApi::Rfc2136(api) => api.set_addresses(&zone, name, &target.wanted, &obsolete).await?,
        }
        tracing::info!(name, addresses = ?target.wanted, removed = ?obsolete, "updated DNS records");
    }
    if owners.is_empty() {
        provider.change(Change::Add, &(marker, target.owner.clone())).await?;
    }
    Ok(())
}
