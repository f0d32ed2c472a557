//! `status --backups`: what each stack would lose if all servers died now. It reads the schedules, not the locations.

use std::collections::BTreeSet;

use swarm_model::SystemFields;
use swarm_model::{Mount, MountKind, Stack};
use swarm_proto::v1;

use crate::client::Client;
use crate::commands::volume::backup::all_volumes;
use crate::failure::Result;
use crate::output::{Format, Row, print, rfc3339, time_ago};

const HEADERS: [&str; 5] = ["STACK", "DATA", "WOULD LOSE", "PLACE", "VERIFIED"];

/// Returns the host directories in which a service can keep data.
pub fn writable_binds(spec: &v1::ServiceSpec) -> impl Iterator<Item = String> {
    let mounts = spec.mounts().filter_map(|it| Mount::try_from(it.clone()).ok()).filter(Mount::holds_data);
    mounts.filter_map(|it| if let MountKind::Bind { source, .. } = it.kind { Some(source) } else { None })
}

pub async fn show(client: &Client, format: &Format) -> Result<()> {
    let stacks = client.stacks().list(v1::ListStacksRequest {}).await?.into_inner().stacks;
    let (services, volumes) = (client.list_services().await?, all_volumes(client).await?);
    let specs: Vec<v1::ServiceSpec> = services.iter().filter_map(|it| it.spec.clone()).collect();
    let of_cluster = match client.clusters().get_backups(v1::GetClusterBackupsRequest::default()).await {
        Err(status) if status.code() == tonic::Code::PermissionDenied => None,
        response => Some(response?.into_inner().schedule),
    };
    let stack_of = |volume: &v1::Volume| {
        let users = specs.iter().filter(|it| volume.services.contains(&it.name)).map(|it| &it.labels);
        [&volume.labels].into_iter().chain(users).find_map(|it| it.get(Stack::LABEL).cloned())
    };
    let names: BTreeSet<Option<String>> = specs
        .iter()
        .map(|it| it.labels.get(Stack::LABEL).cloned())
        .chain(volumes.iter().map(stack_of))
        .collect();
    let mut rows = Vec::new();
    for name in names {
        let stack = stacks.iter().find(|it| Some(&it.name) == name.as_ref());
        if stack.is_some_and(|it| it.preview.is_some()) {
            continue;
        }
        let own: Vec<_> = specs.iter().filter(|it| it.labels.get(Stack::LABEL) == name.as_ref()).collect();
        let mut add = |data: String, schedule, verification| {
            rows.push(row(name.as_deref(), data, schedule, verification))
        };
        if let Some(schedule) = of_cluster.as_ref().filter(|_| !own.is_empty()) {
            let of_stack = services.iter().filter(|it| own.iter().any(|spec| spec.name == it.name()));
            let created_at = of_stack.filter_map(|it| Some(it.meta?.created_at)).min();
            let schedule = schedule.as_ref().filter(|it| created_at < Some(it.made_at));
            add("definition and secrets".to_owned(), schedule, None);
            if own.iter().filter_map(|it| it.image()).any(|it| it.in_cluster_store) {
                add("stored images".to_owned(), schedule.filter(|it| it.images()), None);
            }
        }
        for volume in volumes.iter().filter(|it| !it.removed && !it.copies.is_empty() && stack_of(it) == name)
        {
            let covers = |it: &v1::Verification| {
                volume.backups.is_some()
                    && own
                        .iter()
                        .any(|it| volume.services.contains(&it.name) && !it.stopped && it.schedule.is_none())
                    && volume.meta.is_some_and(|meta| meta.created_at < it.at)
            };
            add(
                format!("volume {}", volume.name),
                volume.backups.as_ref(),
                stack.and_then(|it| it.verification).filter(covers),
            );
        }
        for path in own.iter().flat_map(|it| writable_binds(it)).collect::<BTreeSet<_>>() {
            add(format!("bind mount {path}"), None, None);
        }
    }
    if of_cluster.is_none() {
        eprintln!("note: only an admin sees the backups of definitions, secrets and images");
    }
    print(&rows, format, &HEADERS)
}

fn row(
    stack: Option<&str>,
    data: String,
    schedule: Option<&v1::BackupSchedule>,
    verification: Option<v1::Verification>,
) -> Row {
    let (at, place) =
        schedule.map(|it| (it.made_at, it.place.clone().unwrap_or_default().to)).unwrap_or_default();
    let loss = match at {
        0 => "EVERYTHING: no scheduled backup".to_owned(),
        _ if place.starts_with('/') => {
            format!("changes since {}; EVERYTHING if the place is a local disk", time_ago(at))
        }
        _ => format!("changes since {}", time_ago(at)),
    };
    let verified = verification
        .map(|it| format!("{} {}", if it.has_passed { "passed" } else { "FAILED" }, time_ago(it.at)));
    Row::default()
        .column("STACK", "Stack", stack.unwrap_or_default())
        .column("DATA", "Data", data)
        .column("WOULD LOSE", "WouldLose", loss)
        .column("PLACE", "Place", place)
        .column("VERIFIED", "Verified", verified.unwrap_or_default())
        .field("BackedUpAt", rfc3339(at))
        .field("VerifiedAt", rfc3339(verification.map_or(0, |it| it.at)))
        .field("VerificationPassed", verification.map(|it| it.has_passed))
}

/// Whether the volume holds project files that services only read. After a loss, `up` uploads them again.
pub fn is_project_input(volume: &v1::Volume, specs: &[v1::ServiceSpec]) -> bool {
    let mut mounts = specs.iter().flat_map(v1::ServiceSpec::volume_mounts).filter(|it| it.1 == volume.name);
    volume.backups.is_none() && volume.labels.project_path().is_some() && mounts.all(|it| it.0.read_only)
}
