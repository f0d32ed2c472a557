//! Stops a project so that neither a reboot nor Swarm starts it again, and starts it as it was. Each call can be repeated.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use backon::{ConstantBuilder, Retryable};
use futures_util::future::join_all;
use hyper::Method;
use serde_json::{Value, json};
use swarm_errors::if_found;
use swarm_proto::v1::{AdoptedContainer, AdoptedEngine, AdoptedService};
use tokio::time::{Instant, sleep, timeout};

use super::volumes::is_anonymous;
use super::{CHANGE_TIMEOUT, DockerEngine, escape, items, project_of, text};

/// The label in which a stopped Swarm service keeps the parts of its spec that were replaced.
const SAVED_SPEC_LABEL: &str = "swarmctl-adopt.saved";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_UPDATE_RETRIES: usize = 10;
const START_TIMEOUT: Duration = Duration::from_mins(1);
/// Swarm may place a task a moment after it has first found no node.
const TASK_ERROR_DELAY: Duration = Duration::from_secs(3);
/// Swarm's default restart delay. Waiting longer for other services costs more than a crash does.
const MAX_HEAD_START: Duration = Duration::from_secs(5);

pub(super) fn tasks_path(service: &str) -> String {
    format!(
        "/tasks?filters={}",
        escape(&json!({"service": [service], "desired-state": ["running"]}).to_string())
    )
}

fn holder_name(volume: &str) -> String {
    escape(&format!("swarmctl-adopt-{volume}"))
}

fn by_depth(plan: &AdoptedEngine) -> Vec<Vec<&AdoptedContainer>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    plan.containers.iter().for_each(|it| groups.entry(it.depth).or_default().push(it));
    groups.into_values().collect()
}

impl DockerEngine {
    /// Returns false if the response has not met the condition within `limit`.
    async fn poll(&self, path: &str, limit: Duration, is_done: impl Fn(&Value) -> bool) -> io::Result<bool> {
        let deadline = Instant::now() + limit;
        while !is_done(&self.get(path).await?) {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(true)
    }

    pub async fn without_removed(&self, mut plan: AdoptedEngine) -> io::Result<AdoptedEngine> {
        for it in std::mem::take(&mut plan.containers) {
            plan.containers.extend(if_found(self.container(&it.name).await)?.map(|_| it));
        }
        if !plan.services.is_empty() && self.get("/info").await?["Swarm"]["LocalNodeState"] == "inactive" {
            plan.services.clear();
        }
        for it in std::mem::take(&mut plan.services) {
            plan.services
                .extend(if_found(self.get(&format!("/services/{}", escape(&it.name))).await)?.map(|_| it));
        }
        Ok(plan)
    }

    /// Swarm deletes the anonymous volumes of a task that it removes, unless another container has them.
    pub async fn hold_volumes(&self, plan: &AdoptedEngine) -> io::Result<()> {
        for name in plan.volumes.values().filter(|it| is_anonymous(it) && plan.containers.is_empty()) {
            let filter = escape(&json!({"volume": [name]}).to_string());
            let users = self.get(&format!("/containers/json?all=1&filters={filter}")).await?;
            let mounts = [format!("{name}:/held:ro,nocopy")];
            let holder = json!({"Image": users[0]["ImageID"], "Entrypoint": ["never-started"], "HostConfig": {"Binds": mounts}});
            match self.post(&format!("/containers/create?name={}", holder_name(name)), &holder).await {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    }

    async fn set_restart_policy(&self, container: &str, name: &str, retries: u32) -> io::Result<()> {
        let policy = json!({"RestartPolicy": {"Name": name, "MaximumRetryCount": retries}});
        self.post(&format!("/containers/{}/update", escape(container)), &policy).await
    }

    /// Swarm rejects an update if it has changed the service since the read.
    async fn edit_service(&self, name: &str, edit: impl Fn(&mut Value) + Copy) -> io::Result<()> {
        let delays = ConstantBuilder::new().with_delay(POLL_INTERVAL).with_max_times(MAX_UPDATE_RETRIES);
        let attempts = (|| self.edit_service_once(name, edit)).retry(delays).sleep(sleep);
        attempts.when(|error| error.to_string().contains("out of sequence")).await
    }

    async fn edit_service_once(&self, name: &str, edit: impl FnOnce(&mut Value)) -> io::Result<()> {
        let service = self.get(&format!("/services/{}", escape(name))).await?;
        let mut spec = service["Spec"].clone();
        edit(&mut spec);
        if spec == service["Spec"] {
            return Ok(());
        }
        self.post(
            &format!("/services/{}/update?version={}", text(&service["ID"]), service["Version"]["Index"]),
            &spec,
        )
        .await
    }

    /// Returns when no container of the project runs on this node.
    pub async fn stop(&self, project: &str, plan: &AdoptedEngine) -> io::Result<()> {
        for container in &plan.containers {
            self.set_restart_policy(&container.name, "no", 0).await?;
        }
        for group in by_depth(plan).into_iter().rev() {
            let paths =
                Vec::from_iter(group.iter().map(|it| format!("/containers/{}/stop", escape(&it.name))));
            join_all(paths.iter().map(|it| self.post(it, &Value::Null)))
                .await
                .into_iter()
                .collect::<io::Result<()>>()?;
        }
        for service in &plan.services {
            self.edit_service(&service.name, suspend).await?;
        }
        let limit = if plan.containers.is_empty() { CHANGE_TIMEOUT } else { Duration::from_secs(2) };
        match self
            .poll("/containers/json", limit, |all| {
                items(all).iter().all(|it| project_of(&it["Labels"]) != project)
            })
            .await?
        {
            true => Ok(()),
            false => Err(io::Error::other(format!("Docker still runs a container of {project}"))),
        }
    }

    /// One container's failure does not keep the others down.
    pub async fn start(&self, plan: &AdoptedEngine) -> io::Result<()> {
        let mut results = Vec::new();
        for group in by_depth(plan) {
            results.extend(join_all(group.into_iter().map(|it| self.start_container(it))).await);
        }
        results.extend(self.start_services(&plan.services).await);
        results.into_iter().collect::<io::Result<()>>()?;
        for name in plan.volumes.values().filter(|it| is_anonymous(it)) {
            if_found(
                self.call(
                    Method::DELETE,
                    &format!("/containers/{}", holder_name(name)),
                    &Value::Null,
                    START_TIMEOUT,
                )
                .await,
            )?;
        }
        Ok(())
    }

    async fn start_container(&self, container: &AdoptedContainer) -> io::Result<()> {
        let path = format!("/containers/{}", escape(&container.name));
        self.set_restart_policy(&container.name, &container.restart_policy, container.max_retries).await?;
        if container.was_running {
            self.post(&format!("{path}/start"), &Value::Null).await?;
        }
        if container.was_running && container.is_awaited {
            self.poll(&format!("{path}/json"), START_TIMEOUT, |it| {
                it["State"]["Health"]["Status"] != "starting"
            })
            .await?;
        }
        Ok(())
    }

    /// A service with ports starts after those before it, because a proxy such as nginx exits if a name does not resolve.
    async fn start_services(&self, services: &[AdoptedService]) -> Vec<io::Result<()>> {
        let started = &tokio::sync::watch::Sender::new(vec![false; services.len()]);
        join_all(services.iter().enumerate().map(|(index, service)| async move {
            let spec = &mut self.get(&format!("/services/{}", escape(&service.name))).await?["Spec"].take();
            resume(spec, service);
            if !items(&spec["EndpointSpec"]["Ports"]).is_empty() {
                let mut others = started.subscribe();
                drop(timeout(MAX_HEAD_START, others.wait_for(|it| !it[..index].contains(&false))).await);
            }
            let result = self.start_service(service).await;
            started.send_modify(|it| it[index] = true);
            result
        }))
        .await
    }

    async fn start_service(&self, service: &AdoptedService) -> io::Result<()> {
        self.edit_service(&service.name, |spec| resume(spec, service)).await?;
        let is_up = |tasks: &Value| {
            !service.was_running || items(tasks).iter().any(|it| it["Status"]["State"] == "running")
        };
        let error_of = |tasks: &Value| {
            items(tasks).iter().find_map(|it| it["Status"]["Err"].as_str().map(str::to_owned))
        };
        let (path, began) = (tasks_path(&service.name), Instant::now());
        self.poll(&path, START_TIMEOUT, |it| {
            is_up(it) || began.elapsed() > TASK_ERROR_DELAY && error_of(it).is_some()
        })
        .await?;
        match self.get(&path).await? {
            tasks if is_up(&tasks) => Ok(()),
            tasks => Err(io::Error::other(format!(
                "{}; see: docker service ps --no-trunc {}",
                error_of(&tasks).as_deref().unwrap_or("no task runs"),
                service.name
            ))),
        }
    }
}

fn push(list: &mut Value, item: Value) {
    *list = items(list).iter().filter(|it| **it != item).chain([&item]).cloned().collect();
}

/// Removes a service's tasks and ports. Its secrets, configs and networks stay in use, so that no prune deletes them.
fn suspend(spec: &mut Value) {
    if spec["Labels"][SAVED_SPEC_LABEL].is_null() {
        let saved = json!([
            spec["Mode"],
            spec["EndpointSpec"]["Ports"],
            spec["TaskTemplate"]["Placement"]["Constraints"]
        ]);
        spec["Labels"][SAVED_SPEC_LABEL] = saved.to_string().into();
    }
    spec["EndpointSpec"].as_object_mut().map(|it| it.remove("Ports"));
    match spec["Mode"].get_mut("Replicated") {
        Some(mode) => mode["Replicas"] = 0.into(),
        None => push(&mut spec["TaskTemplate"]["Placement"]["Constraints"], "node.id==adopted".into()),
    }
}

fn resume(spec: &mut Value, service: &AdoptedService) {
    let saved = spec["Labels"].as_object_mut().and_then(|it| it.remove(SAVED_SPEC_LABEL));
    let Some([mode, ports, constraints]) =
        saved.and_then(|it| serde_json::from_str::<[Value; 3]>(text(&it)).ok())
    else {
        return;
    };
    (spec["Mode"], spec["EndpointSpec"]["Ports"], spec["TaskTemplate"]["Placement"]["Constraints"]) =
        (mode, ports, constraints);
    // On another node, Swarm would start the task with an empty or outdated volume.
    if !service.data_node.is_empty() {
        push(
            &mut spec["TaskTemplate"]["Placement"]["Constraints"],
            format!("node.id=={}", service.data_node).into(),
        );
    }
    for (target, volume) in &service.anonymous_volumes {
        let mounts = &mut spec["TaskTemplate"]["ContainerSpec"]["Mounts"];
        *mounts = items(mounts)
            .iter()
            .filter(|it| text(&it["Target"]).trim_end_matches('/') != target)
            .cloned()
            .collect();
        push(mounts, json!({"Type": "volume", "Source": volume, "Target": target}));
    }
}
