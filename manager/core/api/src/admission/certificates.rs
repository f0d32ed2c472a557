//! The ACME settings, and the leader's records of certificates.

use swarm_model::{
    AcmeSettings, CertificateSource, HostCertificate, Route, RouteTls, Secret, Service, ServiceSpec,
};

use super::{Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject};
use crate::store::{Action, Store};
use crate::views::{ApiError, ClusterView};

/// Sets the ACME settings, which the API layer has already validated.
#[derive(Debug, Clone)]
pub struct SetAcme(pub AcmeSettings);

impl Command for SetAcme {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        admission.propose_cluster_change(Action::SetAcme { settings: self.0 })
    }
}

/// Rejects a new wildcard route whose automatic certificate cannot be obtained. `current` is the service that `spec`
/// updates. Its routes are exempt, so that the service can still be changed after the DNS provider was removed.
pub(super) fn check_wildcards(
    store: &Store,
    spec: &ServiceSpec,
    current: Option<&Service>,
) -> Result<(), ApiError> {
    let Some(cluster) = store.cluster() else { return Ok(()) };
    let is_blocked =
        |it: &&Route| it.tls == RouteTls::Auto && cluster.issuers.acme.lacks_dns_provider(&it.host);
    let existing = || current.into_iter().flat_map(|it| &it.spec.routes).filter(is_blocked);
    match spec.routes.iter().filter(is_blocked).find(|new| existing().all(|it| it.host != new.host)) {
        None => Ok(()),
        Some(Route { host, .. }) => Err(ApiError::FailedPrecondition(format!(
            "cannot obtain a certificate for {host}: a wildcard needs the DNS-01 challenge, and the cluster has no DNS \
             provider; ask an admin to run `swarmctl cluster update --acme-dns PROVIDER --acme-dns-credentials FILE`, \
             or give the route a certificate from a secret"
        ))),
    }
}

/// Makes the leader obtain a new certificate for a host now.
#[derive(Debug, Clone)]
pub struct RenewCertificate(pub String);

impl Command for RenewCertificate {
    type Response = ();

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let host = self.0.to_ascii_lowercase();
        let wildcard = admission.store.covering_wildcard(&host);
        match admission.store.certificate_source(&host) {
            Some(CertificateSource::Acme { .. } | CertificateSource::Local) => {
                // The request makes a covered host's own certificate give way to the wildcard's.
                let own =
                    (wildcard.is_none() || admission.store.certificate(&host).is_some()).then_some(host);
                let actions =
                    wildcard.into_iter().chain(own).map(|host| Action::RequestCertificate { host }).collect();
                let (claims, subject) = (Claims::default(), CommandSubject::Nothing);
                Ok(AdmissionDecision::Propose(AdmittedCommand { actions, claims, subject }))
            }
            Some(CertificateSource::Secret { name, .. }) => Err(ApiError::FailedPrecondition(format!(
                "the certificate of {host} comes from secret {name}; to replace it: swarmctl secret update {name} FILE"
            ))),
            None => Err(ApiError::FailedPrecondition(format!(
                "no HTTPS route has the host {:?}; to list the routes: swarmctl route ls",
                host.chars().take(128).collect::<String>()
            ))),
        }
    }
}

/// Stores a result of the leader's certificate management: an ACME account, a local CA or a certificate.
#[derive(Debug, Clone)]
pub enum RecordCertificate {
    /// Stores the ACME account for these settings. `None` discards an account that the CA no longer recognizes.
    Account(AcmeSettings, Option<Secret>),
    /// Stores a new local CA. Has no effect if the cluster already has one.
    LocalCa {
        certificate: String,
        key: Secret,
    },
    Put(Box<HostCertificate>),
    Remove(String),
}

impl Command for RecordCertificate {
    type Response = ();
    /// Certificates must be renewed even when the disk is nearly full.
    const NEEDS_DISK_SPACE: bool = false;

    fn admit(self, _: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let action = match self {
            Self::Account(settings, account) => Action::RecordAcmeAccount { settings, account },
            Self::LocalCa { certificate, key } => Action::CreateLocalCa { certificate, key },
            Self::Put(record) => Action::PutCertificate(record),
            Self::Remove(host) => Action::RemoveCertificate { host },
        };
        Ok(AdmissionDecision::propose_one(action, CommandSubject::Nothing))
    }
}
