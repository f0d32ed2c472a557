//! HTTP routes, their certificates and the ACME settings. No response contains a private key.

use swarm_manager_core::api::{GetSecrets, ListRoutes, RenewCertificate, RouteView, SetAcme};
use swarm_model::{AcmeSettings, Principal, RouteTls, Secret, Timestamp};
use swarm_proto::v1;
use swarm_proto::v1::routes_server::Routes;
use tonic::{Request, Response, Status};

use super::Reply;
use super::callers::{principal, split_principal};
use crate::certificates::settings;
use crate::operations::Operations;

impl Routes for Operations {
    async fn list(&self, request: Request<v1::ListRoutesRequest>) -> Reply<v1::ListRoutesResponse> {
        let by = principal(&request)?;
        let routes = self.query(&by, ListRoutes).await?;
        let cluster = self.query(&Principal::Manager, GetSecrets).await?;
        let (issuers, now) = (&cluster.issuers, self.engine.clock().now());
        let local_ca = issuers.local_ca.as_ref().map(|(certificate, _)| certificate.clone());
        Ok(Response::new(v1::ListRoutesResponse {
            routes: routes.iter().map(|route| wire_route(route, now)).collect(),
            acme_directory: issuers.acme.directory.clone().unwrap_or_default(),
            acme_email: issuers.acme.email.clone().filter(|_| by.scope().is_none()).unwrap_or_default(),
            local_ca: local_ca.unwrap_or_default(),
        }))
    }

    async fn renew(&self, request: Request<v1::RenewRouteRequest>) -> Reply<v1::RenewRouteResponse> {
        let (by, v1::RenewRouteRequest { host }) = split_principal(request)?;
        self.command(by, RenewCertificate(host)).await?;
        Ok(Response::new(v1::RenewRouteResponse {}))
    }

    async fn set_acme(&self, request: Request<v1::SetAcmeRequest>) -> Reply<v1::SetAcmeResponse> {
        let (by, request) = split_principal(request)?;
        let v1::SetAcmeRequest {
            directory,
            email,
            roots,
            dns_provider,
            dns_credentials,
            eab_key_id,
            eab_key,
        } = request;
        let old = self.query(&Principal::Manager, GetSecrets).await?.issuers.acme.clone();
        let new = AcmeSettings {
            directory: updated_setting("directory", old.directory, directory, settings::validate_directory)?,
            email: updated_setting("email address", old.email, email, settings::validate_email)?,
            roots: updated_setting("CA certificates", old.roots, roots, settings::validate_roots)?,
            external_account: updated_pair(
                "external account binding",
                old.external_account,
                (eab_key_id, eab_key),
                settings::validate_external_account,
            )?,
            dns: updated_pair(
                "DNS settings",
                old.dns,
                (dns_provider, dns_credentials),
                settings::validate_dns,
            )?,
        };
        self.command(by, SetAcme(new)).await?;
        Ok(Response::new(v1::SetAcmeResponse {}))
    }
}

/// Applies a change to a setting. An absent value keeps the setting, and an empty value resets it.
fn updated_setting(
    name: &str,
    old: Option<String>,
    requested: Option<String>,
    parse: fn(&str) -> Result<String, String>,
) -> Result<Option<String>, Status> {
    let Some(text) = requested else { return Ok(old) };
    let new = (!text.is_empty()).then(|| parse(&text)).transpose();
    new.map_err(|reason| Status::invalid_argument(format!("invalid ACME {name}: {reason}")))
}

/// Like [`updated_setting`], for a name with a secret. The secret can be replaced alone. An empty name resets both.
fn updated_pair(
    setting: &str,
    old: Option<(String, Secret)>,
    requested: (Option<String>, Option<String>),
    parse: fn(&str, &str) -> Result<Secret, String>,
) -> Result<Option<(String, Secret)>, Status> {
    let old_name = old.as_ref().map(|(name, _)| name.clone());
    let (name, secret) = match requested {
        (name, None) if name.is_none() || name == old_name => return Ok(old),
        (Some(name), secret) if name.is_empty() && secret.as_deref().is_none_or(str::is_empty) => {
            return Ok(None);
        }
        (name, secret) => (name.or(old_name).unwrap_or_default(), secret.unwrap_or_default()),
    };
    let secret = parse(&name, &secret);
    let secret =
        secret.map_err(|reason| Status::invalid_argument(format!("invalid ACME {setting}: {reason}")))?;
    Ok(Some((name, secret)))
}

fn wire_route(view: &RouteView, now: Timestamp) -> v1::ListedRoute {
    let record = &view.certificate.record;
    // Certificates belong to hosts, so a route without TLS must not show the certificate of another route.
    let source = view.certificate.source.as_ref().filter(|_| view.route.tls != RouteTls::Off);
    let certificate = source.map(|source| {
        let failure = record.failure.as_ref().filter(|failure| failure.source == *source);
        v1::RouteCertificate {
            issuer: source.to_string(),
            valid_until: record.issued.as_ref().map_or(0, |issued| issued.valid_until.as_micros()),
            valid_from: record.issued.as_ref().map_or(0, |issued| issued.valid_from.as_micros()),
            is_pending: record.is_due(source, now),
            failure: failure.map(|failure| failure.reason.clone()).unwrap_or_default(),
        }
    });
    v1::ListedRoute {
        route: Some((&view.route).into()),
        service_id: view.service.to_string(),
        service_name: view.service_name.clone(),
        running: view.running_tasks,
        asleep: view.is_asleep,
        standby_for: view.standby_for.clone().unwrap_or_default(),
        auth_failure: view.auth_failure.clone().unwrap_or_default(),
        certificate,
    }
}
