//! The `Operators` gRPC service, which creates, lists, limits and removes the accounts of operators and tokens.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_manager_core::api::{
    EventQuery, GetOperator, GetSecrets, ListOperators, ListServices, ListVolumes, QueryStart,
    RemoveOperator, SetOperatorScope,
};
use swarm_model::{
    EventPayload, ObjectKind, OidcRule, OperatorAccount, OperatorRole, Principal, Stack, Timestamp,
};
use swarm_proto::convert::WireField;
use swarm_proto::v1;
use swarm_proto::v1::operators_server::Operators;
use swarm_proto::v1::remove_operator_response::BackupSchedule;
use tonic::{Request, Response, Status};

use super::Reply;
use super::callers::{principal, split_principal};
use crate::operations::Operations;

impl Operators for Operations {
    async fn invite(&self, request: Request<v1::InviteOperatorRequest>) -> Reply<v1::InviteOperatorResponse> {
        let (by, request) = split_principal(request)?;
        let (role, scope) = (parse_role(request.role)?, request.scope.map(Into::into));
        let life = match request.token_life_ms {
            0 => OperatorAccount::TOKEN_LIFE,
            life => Duration::from_millis(life),
        };
        let (token, account) = self.authority.invite_operator(by, request.name, role, scope, life).await?;
        Ok(Response::new(v1::InviteOperatorResponse {
            token: token.reveal(),
            managers: self.authority.manager_addresses(),
            operator: Some(wire_operator(&account)),
        }))
    }

    async fn create_token(&self, request: Request<v1::CreateTokenRequest>) -> Reply<v1::CreateTokenResponse> {
        let (by, request) = split_principal(request)?;
        let (role, scope) = (parse_role(request.role)?, request.scope.map(Into::into));
        let life = Duration::from_millis(request.life_ms);
        let (token, root, account) = if let Some(mut rule) = request.oidc {
            let root = self.authority.root_digest().await?;
            if rule.audience.is_empty() {
                rule.audience = format!("{}:{root}", request.name);
            }
            let rule =
                OidcRule::try_from(rule).map_err(|error| Status::invalid_argument(error.to_string()))?;
            let life = Some(life).filter(|life| !life.is_zero());
            (
                String::new(),
                root,
                self.authority.create_oidc_rule(by, request.name, role, scope, rule, life).await?,
            )
        } else {
            let (token, account) = self.authority.create_token(by, request.name, role, scope, life).await?;
            (token.reveal(), token.root, account)
        };
        Ok(Response::new(v1::CreateTokenResponse {
            token,
            managers: self.authority.manager_addresses(),
            operator: Some(wire_operator(&account)),
            root_digest: root.to_string(),
        }))
    }

    async fn set_scope(&self, request: Request<v1::SetOperatorScopeRequest>) -> Reply<v1::Operator> {
        let (by, v1::SetOperatorScopeRequest { operator, scope }) = split_principal(request)?;
        let scope = scope.unwrap_or_default().into();
        let account = self.command(by, SetOperatorScope { operator, scope }).await?;
        Ok(Response::new(wire_operator(&account)))
    }

    async fn list(&self, request: Request<v1::ListOperatorsRequest>) -> Reply<v1::ListOperatorsResponse> {
        let accounts = self.query(&principal(&request)?, ListOperators).await?;
        let operators = accounts.iter().map(|account| wire_operator(account)).collect();
        Ok(Response::new(v1::ListOperatorsResponse { operators }))
    }

    async fn remove(&self, request: Request<v1::RemoveOperatorRequest>) -> Reply<v1::RemoveOperatorResponse> {
        let (by, request) = split_principal(request)?;
        // The queries come first, because operators who remove themselves lose their connection.
        let operator = self.query(&by, GetOperator(request.operator)).await?;
        let mut response = v1::RemoveOperatorResponse {
            backup_schedules: self.backup_schedules_of(&operator.name).await?,
            scheduled_jobs: self.scheduled_jobs_of(&operator.name).await?,
            ..Default::default()
        };
        for account in self.query(&by, ListOperators).await?.iter().filter(|it| it.is_created_by(&operator)) {
            let names = match (account.token.is_some(), account.is_revoked_with(&operator)) {
                (false, true) => &mut response.revoked_tokens,
                (false, false) => &mut response.invited_operators,
                (true, true) => &mut response.revoked_reusable_tokens,
                (true, false) => &mut response.kept_rules,
            };
            names.push(account.name.clone());
        }
        self.command(by, RemoveOperator(operator.id.to_string())).await?;
        Ok(Response::new(response))
    }
}

impl Operations {
    async fn backup_schedules_of(&self, operator: &str) -> Result<Vec<BackupSchedule>, Status> {
        let volumes = self.query(&Principal::Manager, ListVolumes).await?;
        let cluster = self.query(&Principal::Manager, GetSecrets).await?;
        let schedules = volumes.iter().map(|view| (view.volume.name.as_str(), view.volume.backups.as_ref()));
        let schedules =
            schedules.chain([("", cluster.backups.as_deref())]).filter_map(|(volume, schedule)| {
                let schedule = schedule?;
                (schedule.by.as_ref()?.name == operator).then(|| BackupSchedule {
                    volume: volume.to_owned(),
                    location: schedule.location.to_string(),
                })
            });
        Ok(schedules.collect())
    }

    /// Returns the scheduled jobs that the operator changed, alone or with their stack. Only the audit log has that.
    async fn scheduled_jobs_of(&self, operator: &str) -> Result<Vec<String>, Status> {
        let kinds = vec![ObjectKind::Service, ObjectKind::Stack];
        let query = EventQuery { start: QueryStart::Everything, kinds, limit: EventQuery::MAX_EVENTS };
        let events = self.query(&Principal::Manager, query).await?;
        let changes = events.iter().filter_map(|view| match &view.event.payload {
            EventPayload::Change(change) => {
                (change.by.as_ref()?.name == operator).then_some((change.kind, &change.name))
            }
            EventPayload::Task(_) | EventPayload::Node(_) => None,
        });
        let changed: BTreeSet<_> = changes.collect();
        let services = self.query(&Principal::Manager, ListServices).await?;
        let jobs = services.iter().map(|view| &view.service.spec).filter(|spec| {
            let stack = spec.labels.get(Stack::LABEL);
            spec.schedule.is_some()
                && (changed.contains(&(ObjectKind::Service, &spec.name))
                    || stack.is_some_and(|stack| changed.contains(&(ObjectKind::Stack, stack))))
        });
        Ok(jobs.map(|spec| spec.name.clone()).collect())
    }
}

fn parse_role(role: i32) -> Result<OperatorRole, Status> {
    OperatorRole::from_wire(role, "role").map_err(|_| {
        Status::invalid_argument(
            "the request has no role for the operator: must be admin, deployer or read-only",
        )
    })
}

fn wire_operator(account: &OperatorAccount) -> v1::Operator {
    let registration = account.registration.as_ref();
    v1::Operator {
        id: account.id.to_string(),
        name: account.name.clone(),
        role: account.role.to_wire(),
        created_at: account.created_at.as_micros(),
        created_by: account.created_by.clone(),
        token_until: account.invitation.as_ref().map_or(0, |invitation| invitation.expires_at.as_micros()),
        enrolled_at: registration.map_or(0, |registration| registration.at.as_micros()),
        valid_until: registration.map_or(0, |registration| registration.valid_until.as_micros()),
        scope: account.scope.as_ref().map(Into::into),
        token: account.token.as_ref().map(|token| v1::operator::Token {
            expires_at: token.expires_at.map_or(0, Timestamp::as_micros),
            last_used_at: token.last_used_at.map_or(0, Timestamp::as_micros),
            oidc: token.oidc_rule().map(Into::into),
        }),
    }
}
