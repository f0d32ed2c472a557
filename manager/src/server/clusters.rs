//! The `Clusters` gRPC service: cluster settings, join tokens, unlock keys and backups.

pub(super) mod stored_backups;

use std::time::Duration;

use swarm_manager_core::api::{
    ContinueRebuild, GetCluster, GetProxy, GetSecrets, ProxyNodeView, RenewTunnelKeys, SetAlertWebhook,
    SetBindPaths, SetCertificateLife, SetClusterBackups, SetDockerSettings, SetEncryption, SetHealthPort,
    SetImageRetention, SetNodeLoss, SetPrivileges, SetProxy, SetTrashRetention,
};
use swarm_model::{AlertFormat, Constraint, Principal, ProxySettings};
use swarm_pki::JoinToken;
use swarm_proto::convert::WireField;
use swarm_proto::v1;
use swarm_proto::v1::clusters_server::Clusters;
use swarm_proto::v1::continue_rebuild_request::Step;
use tonic::{Request, Response, Status};

use super::callers::{principal, split_principal};
use super::grpc_status::from_convert_error;
use super::{Reply, ResponseStream, stream_response, views};
use crate::alerts::{
    self,
    webhook::{self, Webhook},
};
use crate::keys::{ParseUnlockKeyError, UnlockKey};
use crate::operations::Operations;

fn proxy_command(request: v1::SetProxyRequest) -> Result<SetProxy, String> {
    let v1::SetProxyRequest { trusted_proxies, proxy_protocol, ports, constraints, dns_names } = request;
    let port =
        |port: u32| u16::try_from(port).map_err(|_| format!("invalid port {port}: must be at most 65535"));
    let constraint = |text: &String| Constraint::parse(text).map_err(|error| error.to_string());
    Ok(SetProxy {
        trusted_proxies: trusted_proxies
            .map(|it| ProxySettings::parse_trusted_proxies(&it.items))
            .transpose()?,
        proxy_protocol,
        dns_names: dns_names.map(|it| it.items),
        ports: ports.map(|it| Ok::<_, String>([port(it.http)?, port(it.https)?])).transpose()?,
        constraints: constraints.map(|it| it.items.iter().map(constraint).collect()).transpose()?,
    })
}

impl Clusters for Operations {
    async fn get(&self, request: Request<v1::GetClusterRequest>) -> Reply<v1::Cluster> {
        let by = principal(&request)?;
        Ok(Response::new(views::wire_cluster(&self.query(&by, GetCluster).await?)))
    }

    async fn get_join_token(
        &self,
        request: Request<v1::GetJoinTokenRequest>,
    ) -> Reply<v1::GetJoinTokenResponse> {
        let role = request.into_inner().role();
        Ok(join_token_response(self, &self.authority.join_token(role.into()).await?))
    }

    async fn rotate_join_token(
        &self,
        request: Request<v1::GetJoinTokenRequest>,
    ) -> Reply<v1::GetJoinTokenResponse> {
        let (by, request) = split_principal(request)?;
        Ok(join_token_response(self, &self.replace_join_token(by, request.role().into()).await?))
    }

    async fn rotate_root(&self, request: Request<v1::RotateRootRequest>) -> Reply<v1::Cluster> {
        let (by, _) = split_principal(request)?;
        Ok(Response::new(views::wire_cluster(&self.authority.rotate_root(by).await?)))
    }

    async fn set_certificate_life(
        &self,
        request: Request<v1::SetCertificateLifeRequest>,
    ) -> Reply<v1::Cluster> {
        let (by, request) = split_principal(request)?;
        let life = Duration::from_micros(request.certificate_life);
        let command = SetCertificateLife { life, for_testing: request.for_testing };
        Ok(Response::new(views::wire_cluster(&self.command(by, command).await?)))
    }

    async fn set_docker_settings(&self, request: Request<v1::DockerSettings>) -> Reply<v1::Cluster> {
        let (by, settings) = split_principal(request)?;
        let command = SetDockerSettings(settings.try_into().map_err(from_convert_error)?);
        Ok(Response::new(views::wire_cluster(&self.command(by, command).await?)))
    }

    async fn set_node_loss(&self, request: Request<v1::NodeLoss>) -> Reply<v1::Cluster> {
        let (by, v1::NodeLoss { host, agent, many }) = split_principal(request)?;
        let [host, agent, many] =
            [host, agent, many].map(|micros| (micros > 0).then(|| Duration::from_micros(micros)));
        Ok(Response::new(views::wire_cluster(
            &self
                .command(
                    by,
                    SetNodeLoss { host_timeout: host, agent_timeout: agent, mass_outage_timeout: many },
                )
                .await?,
        )))
    }

    async fn set_bind_paths(&self, request: Request<v1::SetBindPathsRequest>) -> Reply<v1::Cluster> {
        let (by, v1::SetBindPathsRequest { add, remove }) = split_principal(request)?;
        Ok(Response::new(views::wire_cluster(&self.command(by, SetBindPaths { add, remove }).await?)))
    }

    async fn set_image_retention(
        &self,
        request: Request<v1::SetImageRetentionRequest>,
    ) -> Reply<v1::Cluster> {
        let (by, request) = split_principal(request)?;
        Ok(Response::new(views::wire_cluster(&self.command(by, SetImageRetention(request.tags)).await?)))
    }

    async fn set_trash_retention(
        &self,
        request: Request<v1::SetTrashRetentionRequest>,
    ) -> Reply<v1::Cluster> {
        let (by, request) = split_principal(request)?;
        let retention = SetTrashRetention(Duration::from_millis(request.retention_ms));
        Ok(Response::new(views::wire_cluster(&self.command(by, retention).await?)))
    }

    async fn set_health_port(&self, request: Request<v1::SetHealthPortRequest>) -> Reply<v1::Cluster> {
        let (by, v1::SetHealthPortRequest { port }) = split_principal(request)?;
        let port = u16::try_from(port)
            .map_err(|_| Status::invalid_argument(format!("invalid port {port}: must be at most 65535")))?;
        Ok(Response::new(views::wire_cluster(&self.command(by, SetHealthPort(port)).await?)))
    }

    async fn get_proxy(&self, request: Request<v1::GetProxyRequest>) -> Reply<v1::ProxyStatus> {
        let by = principal(&request)?;
        let view = self.query(&by, GetProxy).await?;
        let wire_node = |it: ProxyNodeView| v1::proxy_status::Node {
            hostname: it.node.engine.hostname.clone(),
            data_address: it.node.engine.data_address.to_string(),
            is_down: it.is_down,
            exclusion: it.exclusion.unwrap_or_default(),
            has_port_conflict: it.has_port_conflict,
        };
        let nodes = view.nodes.into_iter().map(wire_node).collect();
        Ok(Response::new(v1::ProxyStatus { options: Some((&view.settings.options).into()), nodes }))
    }

    async fn set_proxy(&self, request: Request<v1::SetProxyRequest>) -> Reply<v1::Cluster> {
        let (by, request) = split_principal(request)?;
        let command = proxy_command(request).map_err(Status::invalid_argument)?;
        Ok(Response::new(views::wire_cluster(&self.command(by, command).await?)))
    }

    async fn set_privileges(&self, request: Request<v1::SetPrivilegesRequest>) -> Reply<v1::Cluster> {
        let (by, v1::SetPrivilegesRequest { profile }) = split_principal(request)?;
        let profile = v1::PrivilegeProfile::try_from(profile).map_err(|_| {
            Status::invalid_argument(format!(
                "invalid privilege profile {profile}: this manager does not know that --privileges \
                 value"
            ))
        })?;
        Ok(Response::new(views::wire_cluster(&self.command(by, SetPrivileges(profile.into())).await?)))
    }

    async fn set_alert_webhook(&self, request: Request<v1::SetAlertWebhookRequest>) -> Reply<v1::Cluster> {
        let (by, v1::SetAlertWebhookRequest { url, format, keep_url }) = split_principal(request)?;
        let format = AlertFormat::from_wire(format, "format")
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let url = if keep_url { require_webhook(self).await?.url.reveal().to_owned() } else { url };
        let url = (!url.is_empty()).then(|| webhook::parse(&url, format)).transpose();
        let url = url.map_err(|reason| Status::invalid_argument(format!("invalid webhook URL: {reason}")))?;
        let format = if url.is_some() { format } else { AlertFormat::default() };
        Ok(Response::new(views::wire_cluster(&self.command(by, SetAlertWebhook { url, format }).await?)))
    }

    async fn get_alert_webhook(
        &self,
        request: Request<v1::GetAlertWebhookRequest>,
    ) -> Reply<v1::AlertWebhook> {
        let webhook = Webhook::of(&*self.query(&principal(&request)?, GetSecrets).await?);
        Ok(Response::new(webhook.as_ref().map(wire_webhook).unwrap_or_default()))
    }

    async fn test_alert_webhook(
        &self,
        _: Request<v1::TestAlertWebhookRequest>,
    ) -> Reply<v1::TestAlertWebhookResponse> {
        let webhook = require_webhook(self).await?;
        let delivery = alerts::send_test(&self.engine, &webhook).await;
        Ok(Response::new(v1::TestAlertWebhookResponse {
            webhook: Some(wire_webhook(&webhook)),
            is_accepted: delivery.verdict == webhook::Verdict::Accepted,
            outcome: delivery.outcome,
            response_excerpt: delivery.response_excerpt,
        }))
    }

    async fn set_encryption(&self, request: Request<v1::SetEncryptionRequest>) -> Reply<v1::Cluster> {
        let (by, v1::SetEncryptionRequest { encrypt }) = split_principal(request)?;
        Ok(Response::new(views::wire_cluster(&self.command(by, SetEncryption(encrypt)).await?)))
    }

    async fn renew_tunnel_keys(&self, request: Request<v1::RenewTunnelKeysRequest>) -> Reply<v1::Cluster> {
        let (by, _) = split_principal(request)?;
        Ok(Response::new(views::wire_cluster(&self.command(by, RenewTunnelKeys).await?)))
    }

    type BackupStream = ResponseStream<v1::BackupPiece>;

    async fn backup(&self, request: Request<v1::BackupRequest>) -> Reply<Self::BackupStream> {
        let v1::BackupRequest { key, images } = request.into_inner();
        let key = Some(key).filter(|key| !key.is_empty());
        let key = key.map(|key| key.parse()).transpose();
        let key = key.map_err(|error: ParseUnlockKeyError| Status::invalid_argument(error.to_string()))?;
        Ok(stream_response(self.back_up(key, images).await?, |data: std::io::Result<Vec<u8>>| {
            let data = data.map_err(|error| Status::internal(format!("cannot write the backup: {error}")))?;
            Ok(v1::BackupPiece { data: data.into() })
        }))
    }

    async fn store_backup(
        &self,
        request: Request<v1::StoreClusterBackupRequest>,
    ) -> Reply<v1::ClusterBackups> {
        let settings =
            self.cluster_backup_settings(request.into_inner().settings.unwrap_or_default()).await?;
        self.store_cluster_backup(&settings).await.map(Response::new)
    }

    async fn continue_rebuild(
        &self,
        request: Request<v1::ContinueRebuildRequest>,
    ) -> Reply<v1::ClusterBackups> {
        let (by, request) = split_principal(request)?;
        let step = match request.step() {
            Step::Unspecified => {
                return Err(Status::invalid_argument("invalid request: the step is missing"));
            }
            Step::ReplaceNodes => ContinueRebuild::ReplaceNodes,
            Step::Confirm => ContinueRebuild::Confirm,
            Step::HoldJobs => ContinueRebuild::HoldJobs,
        };
        self.command(by, step).await?;
        self.list_cluster_backups(None).await.map(Response::new)
    }

    async fn set_backups(&self, request: Request<v1::SetClusterBackupsRequest>) -> Reply<v1::Cluster> {
        let (by, v1::SetClusterBackupsRequest { schedule }) = split_principal(request)?;
        let schedule = match schedule {
            Some(schedule) => {
                Some(self.with_missing_images(self.cluster_backup_settings(schedule).await?).await?)
            }
            None => None,
        };
        Ok(Response::new(views::wire_cluster(
            &self.command(by, SetClusterBackups(schedule.map(Box::new))).await?,
        )))
    }

    async fn get_backups(&self, request: Request<v1::GetClusterBackupsRequest>) -> Reply<v1::ClusterBackups> {
        let place = request.into_inner().place;
        let location = place.as_ref().map(TryInto::try_into).transpose().map_err(from_convert_error)?;
        self.list_cluster_backups(location).await.map(Response::new)
    }

    async fn set_autolock(&self, request: Request<v1::SetAutolockRequest>) -> Reply<v1::UnlockKey> {
        let (by, request) = split_principal(request)?;
        Ok(unlock_key_response(self.change_autolock(by, request.autolock).await?))
    }

    async fn get_unlock_key(&self, _: Request<v1::GetUnlockKeyRequest>) -> Reply<v1::UnlockKey> {
        Ok(unlock_key_response(self.unlock_key().await?))
    }

    async fn rotate_unlock_key(&self, request: Request<v1::RotateUnlockKeyRequest>) -> Reply<v1::UnlockKey> {
        let (by, _) = split_principal(request)?;
        Ok(unlock_key_response(self.replace_unlock_key(by).await?))
    }
}

async fn require_webhook(operations: &Operations) -> Result<Webhook, Status> {
    Webhook::of(&*operations.query(&Principal::Manager, GetSecrets).await?).ok_or_else(|| {
        Status::failed_precondition(
            "the cluster has no alert webhook; set one with `swarmctl cluster update --alert-webhook URL`",
        )
    })
}

fn wire_webhook(webhook: &Webhook) -> v1::AlertWebhook {
    v1::AlertWebhook {
        origin: webhook::origin(&webhook.url),
        format: webhook.format.to_wire(),
        suggested_format: webhook.suggested_format().to_wire(),
    }
}

fn unlock_key_response(key: Option<UnlockKey>) -> Response<v1::UnlockKey> {
    let key = key.map(|key| v1::UnlockKey { unlock_key: key.reveal(), id: key.id() });
    Response::new(key.unwrap_or_default())
}

fn join_token_response(operations: &Operations, token: &JoinToken) -> Response<v1::GetJoinTokenResponse> {
    let managers = operations.authority.manager_addresses();
    Response::new(v1::GetJoinTokenResponse { token: token.reveal(), managers })
}
