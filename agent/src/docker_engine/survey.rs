//! Finds out whether host paths exist, and which containers of other engines write to them. It changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use serde_json::Value;
use swarm_errors::if_found;
use swarm_model::{DockerBind, DockerObjects};
use swarm_proto::v1::HostSurvey;
use swarm_proto::v1::host_survey::Writer;

use super::{DockerEngine, blocking, items, project_of, text};

/// Podman serves Docker's API here, if its socket is enabled.
const PODMAN_SOCKET: &str = "/run/podman/podman.sock";
/// Shorter than the leader's wait, so that a hung engine does not hide the paths.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(4);
const BINDS_TIMEOUT: Duration = Duration::from_secs(1);

/// Lets a hung file system block only one thread.
static BINDS_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

impl DockerEngine {
    pub async fn objects(&self) -> DockerObjects {
        let volumes = self.volumes_with_data().await.unwrap_or_default();
        let all = self.get("/containers/json?all=1").await.unwrap_or_default();
        let projects = BTreeSet::from_iter(
            items(&all).iter().filter(|it| is_up(it)).map(|it| project_of(&it["Labels"])),
        );
        let projects = projects.into_iter().filter(|it| !it.is_empty()).map(str::to_owned).collect();
        let binds = writable_binds(&all);
        DockerObjects { volumes, projects, binds: only_with_data(binds.clone()).await.unwrap_or(binds) }
    }

    pub async fn survey(&self, project: &str, paths: Vec<String>) -> io::Result<HostSurvey> {
        let has_data = |path: &String| fs::read_dir(path).map_or(true, |mut it| it.next().is_some());
        let existing = paths.into_iter().filter(|it| Path::new(it).exists());
        let paths = blocking(move || Ok(existing.map(|it| (it.clone(), has_data(&it))).collect())).await?;
        let mut survey = HostSurvey { paths, ..HostSurvey::default() };
        let podman = self.socket.is_none().then(|| Self::new(Some(PODMAN_SOCKET.into())));
        let read = async {
            survey.volumes = self.volumes_with_data().await?;
            for engine in [self].into_iter().chain(&podman) {
                match engine.find_writers(project, &mut survey).await {
                    Err(error) if error.kind() != io::ErrorKind::NotConnected => return Err(error),
                    Ok(()) | Err(_) => {}
                }
            }
            Ok(())
        };
        if let Err(error) =
            tokio::time::timeout(ENGINE_TIMEOUT, read).await.unwrap_or(Err(io::ErrorKind::TimedOut.into()))
        {
            survey.error = error.to_string();
        }
        Ok(survey)
    }

    async fn find_writers(&self, project: &str, survey: &mut HostSurvey) -> io::Result<()> {
        let (containers, volumes) = match self.get("/containers/json?all=1").await {
            Err(error) if error.kind() == io::ErrorKind::NotConnected && self.socket.is_none() => {
                let root = super::volumes::configured_root().ok_or(error)?;
                (blocking(move || Ok(super::stored_containers::read(&root))).await?, Value::Null)
            }
            listed => (listed?, self.get("/volumes").await?),
        };
        survey.has_project |= items(&containers).iter().any(|it| project_of(&it["Labels"]) == project);
        let (stored, paths) =
            (volumes.is_null().then(|| containers.clone()), Vec::from_iter(survey.paths.keys().cloned()));
        for mut writer in blocking(move || Ok(overlapping_mounts(&containers, &volumes, &paths))).await? {
            let details = match &stored {
                Some(all) => items(all).iter().find(|it| it["Id"] == writer.container).cloned(),
                None => if_found(self.container(&writer.container).await)?,
            };
            let Some(details) = details else { continue };
            // The list shows an ID if the image's tag has moved.
            text(&details["Config"]["Image"]).clone_into(&mut writer.image);
            text(&details["Name"]).trim_start_matches('/').clone_into(&mut writer.container);
            writer.is_running = details["State"]["Running"] == true;
            if writer.is_running || details["HostConfig"]["RestartPolicy"]["Name"] == "always" {
                survey.writers.push(writer);
            }
        }
        Ok(())
    }
}

fn is_up(container: &Value) -> bool {
    matches!(text(&container["State"]), "running" | "paused" | "restarting")
}

fn service_of(labels: &Value) -> String {
    let of_compose = || format!("{}_{}", project_of(labels), text(&labels["com.docker.compose.service"]));
    labels["com.docker.swarm.service.name"].as_str().map_or_else(of_compose, str::to_owned)
}

fn writable_binds(containers: &Value) -> Vec<DockerBind> {
    let of_projects = items(containers).iter().filter(|it| !project_of(&it["Labels"]).is_empty());
    let mounts =
        of_projects.flat_map(|container| items(&container["Mounts"]).iter().map(move |it| (container, it)));
    let binds =
        mounts.filter(|(_, it)| it["Type"] == "bind" && it["RW"] == true).map(|(container, mount)| {
            DockerBind {
                service: service_of(&container["Labels"]),
                source: text(&mount["Source"]).to_owned(),
                real_source: String::new(),
                target: text(&mount["Destination"]).to_owned(),
                is_running: is_up(container),
            }
        });
    BTreeSet::from_iter(binds).into_iter().take(DockerObjects::MAX_BINDS).collect()
}

/// Keeps the directories with entries, and resolves their paths. Returns `None` if a file system hangs.
async fn only_with_data(binds: Vec<DockerBind>) -> Option<Vec<DockerBind>> {
    let resolve = |bind: DockerBind| {
        fs::read_dir(&bind.source).ok()?.next()?.ok()?;
        Some(DockerBind { real_source: fs::canonicalize(&bind.source).ok()?.to_str()?.to_owned(), ..bind })
    };
    let read = async {
        let turn = BINDS_LOCK.lock().await;
        blocking(move || Ok((binds.into_iter().filter_map(resolve).collect(), turn))).await
    };
    Some(tokio::time::timeout(BINDS_TIMEOUT, read).await.ok()?.ok()?.0)
}

fn overlapping_mounts(containers: &Value, volumes: &Value, paths: &[String]) -> Vec<Writer> {
    let real = |path: &str| fs::canonicalize(path).ok();
    let paths: Vec<(&String, PathBuf)> = paths.iter().filter_map(|it| Some((it, real(it)?))).collect();
    let source_of =
        |it: &'_ Value| it["Options"]["device"].as_str().unwrap_or(text(&it["Mountpoint"])).to_owned();
    let sources: BTreeMap<_, _> =
        items(&volumes["Volumes"]).iter().map(|it| (text(&it["Name"]), source_of(it))).collect();
    let mut writers = Vec::new();
    for container in items(containers).iter().filter(|_| !paths.is_empty()) {
        let (labels, project) = (&container["Labels"], project_of(&container["Labels"]));
        for mount in items(&container["Mounts"]).iter().filter(|it| it["RW"] == true) {
            let source =
                real(sources.get(text(&mount["Name"])).map_or(text(&mount["Source"]), String::as_str));
            let Some(source) = source.filter(|it| it.parent().is_some()) else { continue };
            let overlapping =
                paths.iter().filter(|(_, it)| it.starts_with(&source) || source.starts_with(it));
            writers.extend(overlapping.map(|(path, real)| Writer {
                path: (*path).clone(),
                is_same_path: *real == source,
                container: text(&container["Id"]).to_owned(),
                project: project.to_owned(),
                service: service_of(labels),
                target: text(&mount["Destination"]).to_owned(),
                ..Writer::default()
            }));
        }
    }
    writers
}
