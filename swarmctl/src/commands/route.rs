//! `route ls|renew|ca`, and the ACME settings of `cluster update`.

use std::collections::BTreeSet;
use std::fs::File;

use swarm_compose::{key_text, text_file};
use swarm_model::{ProxyOptions, Route};
use swarm_proto::v1;

use crate::cli::{AcmeArgs, ListArgs, RouteCommand};
use crate::connection::client::Client;
use crate::display::output::{ANY_VALUE, Format, Row, filter, print, relative_time, rfc3339};
use crate::failure::{Failure, Result};
use crate::progress::route_urls::ProxyNodes;

const HEADERS: [&str; 8] = ["URL", "SERVICE", "PORT", "TASKS", "CERTIFICATE", "ISSUER", "EXPIRES", "RULES"];
const CERTIFICATE_STATES: &[&str] = &["valid", "pending", "failed", "expired", "none"];
/// The maximum size of the ACME root certificates that the managers accept.
const MAX_ROOTS_BYTES: usize = 32 << 10;
/// The maximum size of DNS credentials that the managers accept.
const MAX_CREDENTIALS_BYTES: usize = 16 << 10;

pub async fn run(client: &Client, command: RouteCommand) -> Result<()> {
    match command {
        RouteCommand::Ls(args) => list(client, &args).await,
        RouteCommand::Renew { host } => {
            client.routes().renew(v1::RenewRouteRequest { host: host.clone() }).await?;
            println!("Requested a new certificate for {host}. To see the result: swarmctl route ls");
            Ok(())
        }
        RouteCommand::Ca => print_local_ca(client).await,
    }
}

pub async fn set_acme(client: &Client, args: AcmeArgs) -> Result<()> {
    let roots = args.acme_ca.as_deref().map(read_acme_roots).transpose()?;
    let read = |flag, path: Option<String>| path.map(|path| read_credentials(flag, &path)).transpose();
    let request = v1::SetAcmeRequest {
        directory: args.acme_directory,
        email: args.acme_email,
        roots,
        dns_provider: args.acme_dns,
        dns_credentials: read("--acme-dns-credentials", args.acme_dns_credentials)?,
        eab_key_id: args.acme_eab_kid,
        eab_key: read("--acme-eab-key-file", args.acme_eab_key_file)?,
    };
    if request != v1::SetAcmeRequest::default() {
        client.routes().set_acme(request).await?;
    }
    Ok(())
}

/// Reads a file of credentials. An error omits the path, which may be a secret that was passed instead of a file.
fn read_credentials(flag: &str, path: &str) -> Result<String> {
    if path.is_empty() {
        return Ok(String::new());
    }
    let text = File::open(path).and_then(|file| text_file::read(file, MAX_CREDENTIALS_BYTES));
    text.map(|text| key_text::trim_lines(&text))
        .map_err(|error| Failure::failed(format!("{flag}: cannot read the file")).cause(error.to_string()))
}

/// Reads the PEM file of `--acme-ca`. An empty path returns an empty string, which resets the setting.
fn read_acme_roots(path: &str) -> Result<String> {
    if path.is_empty() {
        return Ok(String::new());
    }
    let roots = File::open(path).and_then(|file| text_file::read_strict(file, MAX_ROOTS_BYTES));
    let roots = roots.map_err(|error| {
        Failure::failed(format!("--acme-ca: cannot read {path}")).cause(error.to_string())
    })?;
    // Reject a file without certificates, because empty content would reset the trusted ACME roots.
    if !roots.contains("-----BEGIN CERTIFICATE-----") {
        return Err(Failure::failed(format!("--acme-ca: {path} contains no PEM certificate")));
    }
    Ok(key_text::trim_lines(&roots))
}

async fn fetch_routes(client: &Client) -> Result<v1::ListRoutesResponse> {
    let response = client.retry(|| async { client.routes().list(v1::ListRoutesRequest {}).await });
    Ok(response.await?.into_inner())
}

async fn print_local_ca(client: &Client) -> Result<()> {
    let certificate = fetch_routes(client).await?.local_ca;
    if certificate.is_empty() {
        return Err(Failure::failed("the cluster has no local CA yet")
            .cause("the CA is created with the first certificate for a private name, e.g. shop.localhost")
            .hint("add such a route, and wait until swarmctl route ls shows a valid certificate"));
    }
    println!("{}", certificate.trim_end());
    Ok(())
}

async fn list(client: &Client, args: &ListArgs) -> Result<()> {
    let (routes, proxy) = (fetch_routes(client).await?.routes, ProxyNodes::fetch(client).await?);
    let now_micros = u64::try_from(jiff::Timestamp::now().as_microsecond()).unwrap_or(0);
    let rows = routes.iter().filter_map(|listed| route_row(listed, &proxy.options, now_micros)).collect();
    let keys = [
        ("host", "Host", ANY_VALUE),
        ("service", "Service", ANY_VALUE),
        ("certificate", "Certificate", CERTIFICATE_STATES),
    ];
    let rows = filter(rows, &args.filter, &keys)?;
    if args.quiet {
        rows.iter().filter_map(|row| row.field_text("Address")).for_each(|address| println!("{address}"));
        return Ok(());
    }
    print(&rows, &args.format.format, &HEADERS)?;
    if args.format.format == Format::Table {
        certificate_warnings(&rows).iter().for_each(|line| eprintln!("{line}"));
        rows.iter().filter_map(route_warning).for_each(|line| eprintln!("{line}"));
        if !routes.is_empty() {
            proxy.print_summary();
        }
    }
    Ok(())
}

/// Returns the table row, or `None` for an invalid route, which managers never store.
fn route_row(listed: &v1::ListedRoute, proxy: &ProxyOptions, now_micros: u64) -> Option<Row> {
    let route = Route::try_from(listed.route.clone()?).ok()?;
    let certificate = listed.certificate.clone().unwrap_or_default();
    let row = Row::default()
        .column("URL", "URL", proxy.url_of(&route))
        .column("SERVICE", "Service", listed.service_name.clone())
        .column("PORT", "Port", Some(route.port).filter(|port| *port != 0))
        .column("TASKS", "Tasks", (route.port != 0).then_some(listed.running))
        .column("CERTIFICATE", "Certificate", certificate_state(listed.certificate.as_ref(), now_micros))
        .column("ISSUER", "Issuer", certificate.issuer)
        .column("EXPIRES", "Expires", relative_time(certificate.valid_until))
        .column("RULES", "Rules", crate::cli::routes::summarize_rules(&route))
        .field("Redirect", route.rules.redirect.clone().unwrap_or_default())
        .field("StandbyFor", listed.standby_for.clone())
        .field("AuthFailure", listed.auth_failure.clone())
        .field("ExpiresAt", rfc3339(certificate.valid_until))
        .field("Pending", certificate.is_pending)
        .field("Failure", certificate.failure)
        .field("Address", route.address())
        .field("Host", route.host)
        .field("Path", route.path)
        .field("ServiceID", listed.service_id.clone());
    Some(row)
}

/// The state of the certificate that clients receive. A certificate stays valid while its renewal fails.
fn certificate_state(certificate: Option<&v1::RouteCertificate>, now_micros: u64) -> &'static str {
    match certificate {
        None => "none",
        Some(it) if it.valid_until > now_micros => "valid",
        Some(it) if it.valid_until != 0 => "expired",
        Some(it) if it.failure.is_empty() => "pending",
        Some(_) => "failed",
    }
}

/// Returns why a route serves no requests: it is on standby, or its auth service is unusable.
fn route_warning(row: &Row) -> Option<String> {
    let field = |name| row.field_text(name).filter(|text| !text.is_empty());
    let standby =
        field("StandbyFor").map(|active| format!("is on standby until service {active} removes its route"));
    let state = field("AuthFailure").map(|cause| format!("fails all requests: {cause}")).or(standby)?;
    Some(format!("warning: route {} of service {} {state}", field("Address")?, field("Service")?))
}

/// Returns one warning per host, because the routes of a host share a certificate.
fn certificate_warnings(rows: &[Row]) -> BTreeSet<String> {
    let warning = |row: &Row| {
        let reason = row.field_text("Failure").filter(|reason| !reason.is_empty())?;
        Some(format!("warning: cannot obtain a certificate for {}: {reason}", row.field_text("Host")?))
    };
    rows.iter().filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NOW: u64 = 1_000;

    fn certificate(valid_until: u64, failure: &str) -> v1::RouteCertificate {
        let (issuer, failure) = ("Let's Encrypt".to_owned(), failure.to_owned());
        v1::RouteCertificate { issuer, valid_until, valid_from: 0, is_pending: false, failure }
    }

    fn listed(text: &str, certificate: Option<v1::RouteCertificate>) -> Row {
        let route = swarm_compose::route_syntax::parse(text, None).unwrap();
        let listed = v1::ListedRoute {
            route: Some(v1::Route::from(&route)),
            service_id: "s1".to_owned(),
            service_name: "web".to_owned(),
            running: 3,
            certificate,
            ..Default::default()
        };
        route_row(&listed, &ProxyOptions::default(), NOW).unwrap()
    }

    #[test]
    fn a_row_describes_the_route_and_its_certificate() {
        assert_eq!(
            listed("a.example.com/api:8080", Some(certificate(0, "no DNS record"))).json(),
            json!({
                "URL": "https://a.example.com/api", "Service": "web", "Port": 8080, "Tasks": 3,
                "Certificate": "failed", "Issuer": "Let's Encrypt", "Expires": "", "ExpiresAt": "",
                "Rules": "", "Redirect": "", "StandbyFor": "", "AuthFailure": "",
                "Pending": false, "Failure": "no DNS record",
                "Address": "a.example.com/api", "Host": "a.example.com", "Path": "/api", "ServiceID": "s1",
            })
        );
        let plain = listed("a.test:80,tls=off", None);
        let fields = ["URL", "Certificate", "Issuer"].map(|field| plain.field_text(field).unwrap());
        assert_eq!(fields, ["http://a.test", "none", ""]);
    }

    #[test]
    fn the_served_certificate_decides_the_state() {
        for (valid_until, failure, expected) in [
            (NOW + 1, "", "valid"),
            (NOW + 1, "no DNS record", "valid"),
            (NOW, "no DNS record", "expired"),
            (0, "", "pending"),
            (0, "no DNS record", "failed"),
        ] {
            assert_eq!(certificate_state(Some(&certificate(valid_until, failure)), NOW), expected);
        }
    }

    #[test]
    fn a_failure_is_reported_once_per_host() {
        let failed = || Some(certificate(0, "no DNS record"));
        let rows =
            [listed("a.test:80", failed()), listed("a.test/api:80", failed()), listed("b.test:80", None)];
        assert_eq!(
            Vec::from_iter(certificate_warnings(&rows)),
            ["warning: cannot obtain a certificate for a.test: no DNS record"]
        );
    }
}
