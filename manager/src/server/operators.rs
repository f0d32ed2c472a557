//! The `Operators` gRPC service, which invites, lists and removes operators.

use std::time::Duration;

use swarm_manager_core::api::{GetOperator, GetSecrets, ListOperators, ListVolumes, RemoveOperator};
use swarm_model::{OperatorAccount, OperatorRole, Principal};
use swarm_proto::convert::WireField;
use swarm_proto::v1;
use swarm_proto::v1::operators_server::Operators;
use tonic::{Request, Response, Status};

use super::Reply;
use super::callers::split_principal;
use crate::operations::Operations;

impl Operators for Operations {
    async fn invite(&self, request: Request<v1::InviteOperatorRequest>) -> Reply<v1::InviteOperatorResponse> {
        let (by, request) = split_principal(request)?;
        let role = OperatorRole::from_wire(request.role, "role").map_err(|_| {
            Status::invalid_argument(
                "the request has no role for the operator: must be admin, deployer or read-only",
            )
        })?;
        let life = match request.token_life_ms {
            0 => OperatorAccount::TOKEN_LIFE,
            life => Duration::from_millis(life),
        };
        let (token, account) = self.authority.invite_operator(by, request.name, role, life).await?;
        Ok(Response::new(v1::InviteOperatorResponse {
            token: token.reveal(),
            managers: self.authority.manager_addresses(),
            operator: Some(wire_operator(&account)),
        }))
    }

    async fn list(&self, _: Request<v1::ListOperatorsRequest>) -> Reply<v1::ListOperatorsResponse> {
        let operators = self
            .query(&Principal::Manager, ListOperators)
            .await?
            .iter()
            .map(|account| wire_operator(account))
            .collect();
        Ok(Response::new(v1::ListOperatorsResponse { operators }))
    }

    async fn remove(&self, request: Request<v1::RemoveOperatorRequest>) -> Reply<v1::RemoveOperatorResponse> {
        let (by, request) = split_principal(request)?;
        // The queries come first, because operators who remove themselves lose their connection.
        let operator = self.query(&Principal::Manager, GetOperator(request.operator)).await?;
        let (accounts, volumes) = (
            self.query(&Principal::Manager, ListOperators).await?,
            self.query(&Principal::Manager, ListVolumes).await?,
        );
        let cluster = self.query(&Principal::Manager, GetSecrets).await?;
        self.command(by, RemoveOperator(operator.id.to_string())).await?;
        let invited = accounts.iter().filter(|it| it.created_by == operator.name && it.id != operator.id);
        let (tokens, registered): (Vec<_>, Vec<_>) = invited.partition(|it| it.is_unused_token_of(&operator));
        let schedules = volumes.iter().map(|view| (view.volume.name.as_str(), view.volume.backups.as_ref()));
        let schedules =
            schedules.chain([("", cluster.backups.as_deref())]).filter_map(|(volume, schedule)| {
                let schedule = schedule?;
                (schedule.by.as_ref()?.name == operator.name).then(|| {
                    v1::remove_operator_response::BackupSchedule {
                        volume: volume.to_owned(),
                        location: schedule.location.to_string(),
                    }
                })
            });
        Ok(Response::new(v1::RemoveOperatorResponse {
            revoked_tokens: tokens.iter().map(|it| it.name.clone()).collect(),
            invited_operators: registered.iter().map(|it| it.name.clone()).collect(),
            backup_schedules: schedules.collect(),
        }))
    }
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
    }
}
