//! Creates the accounts of OIDC rules, and admits the CI jobs that a rule accepts.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_manager_core::api::{CreateToken, ListOperators, UseToken};
use swarm_model::{CiJob, OidcRule, OperatorAccount, OperatorId, OperatorRole, Principal, Scope, TokenProof};
use swarm_pki::RootDigest;
use swarm_proto::v1;

use super::{AdmissionError, ClusterAuthority, load_authority};
use crate::oidc::{self, IssuerKeys};

const MAX_REMEMBERED_JOBS: usize = 256;

#[derive(Clone, Default)]
pub(super) struct OidcLogins {
    keys: IssuerKeys,
    /// The latest jobs in the audit log. Each command of a job logs in again, but needs no further event.
    audited_jobs: Arc<Mutex<VecDeque<(OperatorId, CiJob)>>>,
}

impl ClusterAuthority {
    pub async fn root_digest(&self) -> Result<RootDigest, AdmissionError> {
        Ok(load_authority(&*self.cluster().await?)?.root_digest())
    }

    /// Creates an account without a secret. The issuer need not be reachable yet.
    pub async fn create_oidc_rule(
        &self,
        by: Principal,
        name: String,
        role: OperatorRole,
        scope: Option<Scope>,
        rule: OidcRule,
        lifetime: Option<Duration>,
    ) -> Result<Arc<OperatorAccount>, AdmissionError> {
        oidc::check_issuer_ca(&rule.issuer_ca).map_err(AdmissionError::InvalidIssuerCa)?;
        let create = CreateToken { name, role, scope, proof: TokenProof::Oidc(rule), lifetime };
        Ok(self.engine.command(by, create).await?)
    }

    /// Returns the account of the rule that the proof names, if that rule accepts the ID token.
    pub(super) async fn use_oidc_rule(
        &self,
        proof: v1::OidcProof,
    ) -> Result<Arc<OperatorAccount>, AdmissionError> {
        let accounts = self.engine.query(ListOperators).await?;
        let named = accounts.iter().find(|account| account.name == proof.rule);
        let found = named.and_then(|account| Some((account.id, account.token.as_ref()?.oidc_rule()?)));
        let Some((id, rule)) = found else {
            return Err(AdmissionError::OidcRuleNotFound(proof.rule.chars().take(64).collect()));
        };
        let now = self.engine.clock().system_time();
        let job = oidc::verify(&self.oidc.keys, rule, &proof.id_token, now).await;
        let login = (id, job.map_err(|source| AdmissionError::Oidc { rule: proof.rule, source })?);
        let is_new = !self.oidc.audited_jobs.lock().contains(&login);
        let command = UseToken::Verified(id, is_new.then(|| Box::new(login.1.clone())));
        let account = self.engine.command(Principal::Manager, command).await?;
        if is_new {
            let mut jobs = self.oidc.audited_jobs.lock();
            jobs.push_front(login);
            jobs.truncate(MAX_REMEMBERED_JOBS);
        }
        Ok(account)
    }
}
