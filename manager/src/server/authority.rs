//! The gRPC service of the certificate authority. Some of its calls are open to nodes that have not joined yet.

use std::time::SystemTime;

use swarm_pki::Caller;
use swarm_proto::v1;
use swarm_proto::v1::certificate_authority_server::CertificateAuthority;
use tonic::{Request, Response, Status};
use tracing::info;

use super::Reply;
use super::sessions::calling_node;
use crate::authority::{JoinCandidate, NodeAdmission, OperatorGrant};
use crate::operations::Operations;

impl CertificateAuthority for Operations {
    async fn get_root(&self, request: Request<v1::GetRootRequest>) -> Reply<v1::GetRootResponse> {
        let is_operator = matches!(request.extensions().get(), Some(Caller::Operator(_)));
        let managers = if is_operator { self.authority.manager_addresses() } else { Vec::new() };
        let cluster = self.authority.cluster().await?;
        Ok(Response::new(v1::GetRootResponse {
            root_certificate: cluster.root_certificate.clone(),
            now: now_micros(),
            root_certificates: cluster.trusted_roots(),
            managers,
            former_roots: cluster.former_roots.clone(),
        }))
    }

    async fn get_clock(&self, request: Request<v1::GetClockRequest>) -> Reply<v1::GetClockResponse> {
        let caller_address = match request.extensions().get() {
            Some(Caller::Anonymous(Some(address))) => address.to_string(),
            _ => String::new(),
        };
        Ok(Response::new(v1::GetClockResponse { now: now_micros(), caller_address }))
    }

    async fn issue_node_certificate(
        &self,
        request: Request<v1::IssueNodeCertificateRequest>,
    ) -> Reply<v1::IssueNodeCertificateResponse> {
        let request = request.into_inner();
        let hostname = request.hostname.clone();
        let admission = self
            .authority
            .admit(JoinCandidate {
                csr: request.csr,
                token: request.token,
                hostname: request.hostname,
                data_address: request.data_address,
                manager_address: request.manager_address,
                expired_certificate: request.expired_certificate,
                host_networks: request.host_networks,
            })
            .await?;
        let identity = admission.identity;
        info!(node.id = %identity.node, node.hostname = hostname, "a node joined");
        Ok(Response::new(node_response(admission)))
    }

    async fn renew_node_certificate(
        &self,
        request: Request<v1::RenewNodeCertificateRequest>,
    ) -> Reply<v1::IssueNodeCertificateResponse> {
        let node = calling_node(&request)?;
        let v1::RenewNodeCertificateRequest { csr, manager_address } = request.into_inner();
        let admission = self.authority.renew(node, &csr, manager_address).await?;
        info!(node.id = %node, role = ?admission.identity.role, "renewed a node's certificate");
        Ok(Response::new(node_response(admission)))
    }

    async fn issue_operator_certificate(
        &self,
        request: Request<v1::IssueOperatorCertificateRequest>,
    ) -> Reply<v1::IssueOperatorCertificateResponse> {
        let v1::IssueOperatorCertificateRequest { csr, token } = request.into_inner();
        let grant = self.authority.register_operator(&csr, &token).await?;
        info!(operator = grant.account.name, role = %grant.account.role, "issued an operator certificate");
        Ok(Response::new(operator_response(grant)))
    }

    async fn exchange_token(
        &self,
        request: Request<v1::ExchangeTokenRequest>,
    ) -> Reply<v1::IssueOperatorCertificateResponse> {
        let v1::ExchangeTokenRequest { csr, proof } = request.into_inner();
        let proof = proof.ok_or_else(|| Status::invalid_argument("the request has no token"))?;
        Ok(Response::new(operator_response(self.authority.exchange_token(&csr, proof).await?)))
    }

    async fn renew_operator_certificate(
        &self,
        request: Request<v1::RenewOperatorCertificateRequest>,
    ) -> Reply<v1::IssueOperatorCertificateResponse> {
        let Some(Caller::Operator(identity)) = request.extensions().get::<Caller>().copied() else {
            return Err(Status::permission_denied("renewal requires an existing operator certificate"));
        };
        let grant = self.authority.renew_operator(identity.operator, &request.into_inner().csr).await?;
        Ok(Response::new(operator_response(grant)))
    }
}

fn operator_response(grant: OperatorGrant) -> v1::IssueOperatorCertificateResponse {
    v1::IssueOperatorCertificateResponse {
        expiry_warning: grant.expiry_warning.unwrap_or_default(),
        certificate_chain: grant.certificate_chain,
        managers: grant.managers,
        root_certificates: grant.root_certificates,
    }
}

fn node_response(admission: NodeAdmission) -> v1::IssueNodeCertificateResponse {
    let identity = admission.identity;
    v1::IssueNodeCertificateResponse {
        node_id: identity.node.to_string(),
        role: v1::NodeRole::from(identity.role) as i32,
        certificate_chain: admission.certificate_chain,
        root_certificates: admission.root_certificates,
        cluster_id: identity.cluster.to_string(),
        managers: admission.managers,
        raft_id: admission.raft_id.unwrap_or(0),
    }
}

fn now_micros() -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
    u64::try_from(now).unwrap_or(u64::MAX)
}
