//! Waits until clients can reach a preview whose tasks run, and lists its routes on stderr.

use std::time::{Duration, Instant};

use swarm_proto::v1;

use crate::cli::WaitArgs;
use crate::connection::client::Client;
use crate::deploy::change_text::short_name;
use crate::display::output::relative_time;
use crate::failure::{Failure, FailureCode, Result};
use crate::progress::route_urls::RouteUrls;

/// A wildcard certificate and the local CA need less time than this, and are polled more often.
const ORDER_NOTE_DELAY: Duration = Duration::from_secs(2);
const SHORT_POLL_INTERVAL: Duration = Duration::from_millis(25);
const LONG_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub async fn report_serving(
    client: &Client,
    stack: &v1::Stack,
    services: &[v1::Service],
    started: Instant,
    wait: &WaitArgs,
) -> Result<()> {
    let name = &stack.name;
    await_certificates(client, name, services, wait).await?;
    let urls = RouteUrls::check(client, services).await?;
    urls.require_supplied_certificates(name)?;
    if wait.quiet {
        return Ok(());
    }
    for service in services {
        let service_name = short_name(name, service.name());
        for route in crate::cli::routes::from_service(service) {
            eprintln!("{service_name}  {}", urls.describe(&route));
        }
    }
    let expiry = relative_time(stack.preview.as_ref().map_or(0, |preview| preview.expires_at));
    let seconds = started.elapsed().as_secs_f64();
    eprintln!("{name} is deployed   {seconds:.1} s   expires {expiry}   undo: swarmctl stack rm {name}");
    Ok(())
}

/// Unlike other stacks, a preview also waits for ACME orders, because its URL is opened at once.
async fn await_certificates(
    client: &Client,
    stack: &str,
    services: &[v1::Service],
    wait: &WaitArgs,
) -> Result<()> {
    let (started, mut is_slow) = (Instant::now(), false);
    loop {
        let response = client.retry(|| async { client.routes().list(v1::ListRoutesRequest {}).await });
        let routes = response.await?.into_inner().routes.into_iter();
        let own = routes.filter(|listed| services.iter().any(|service| service.id == listed.service_id));
        let mut certificates = own.filter_map(|listed| Some((listed.route?.host, listed.certificate?)));
        let Some((host, certificate)) = certificates.find(|(_, it)| it.valid_until == 0) else {
            return Ok(());
        };
        let message = format!("{stack} is deployed, but https://{host} has no certificate");
        if !certificate.failure.is_empty() {
            return Err(Failure::failed(message).cause(certificate.failure).hint("swarmctl status"));
        }
        if started.elapsed() >= wait.timeout {
            let failure = Failure::new(FailureCode::Timeout, message).cause("timed out waiting for the CA");
            return Err(failure.hint("swarmctl route ls"));
        }
        if started.elapsed() >= ORDER_NOTE_DELAY && !std::mem::replace(&mut is_slow, true) && !wait.quiet {
            let domain = host.split_once('.').map_or("", |(_, domain)| domain);
            eprintln!(
                "waiting for the certificate of {host}; a route for *.{domain} would cover all previews"
            );
        }
        tokio::time::sleep(if is_slow { LONG_POLL_INTERVAL } else { SHORT_POLL_INTERVAL }).await;
    }
}
