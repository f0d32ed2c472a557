//! Checks that Docker can start a project with its data, and that it keeps it running. Nothing here changes the engine.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use swarm_errors::if_found;
use swarm_proto::v1::{AdoptedContainer, AdoptedEngine, AdoptedService};
use tokio::net::TcpSocket;
use tokio::time::sleep;

use super::control::tasks_path;
use super::volumes::is_anonymous;
use super::{DockerEngine, blocking, escape, items, project_of, text};

/// A container that exits within this time has failed to start.
const STABLE_PERIOD: Duration = Duration::from_secs(3);
/// A container may crash until its dependencies are ready, and Swarm restarts it only after 5 s.
const MAX_STABILITY_CHECKS: usize = 8;

fn missing(kind: &str, name: &str, fix: &str) -> io::Error {
    io::Error::other(format!("Docker's {kind} {name} was removed; {fix}"))
}

fn ensure(condition: bool, message: String) -> io::Result<()> {
    if condition { Ok(()) } else { Err(io::Error::other(message)) }
}

impl DockerEngine {
    /// Fails unless the engine can start the plan's objects, and no other container writes to its volumes.
    pub async fn check(&self, project: &str, plan: &AdoptedEngine) -> io::Result<()> {
        let (running, mut mounts) = (self.get("/containers/json").await?, Vec::new());
        check_writers(project, plan, items(&running))?;
        for AdoptedContainer { name, was_running, .. } in &plan.containers {
            let found = if_found(self.container(name).await)?;
            let found = found
                .ok_or_else(|| missing("container", name, "create it again with: docker compose create"))?;
            if *was_running {
                self.check_container(&found).await?;
                check_ports(&found)?;
            }
            mounts.extend(items(&found["Mounts"]).iter().map(|it| text(&it["Name"]).to_owned()));
        }
        self.check_host(project, plan).await?;
        for service in &plan.services {
            self.check_service(service).await?;
        }
        for (own, name) in &plan.volumes {
            if_found(self.volume_path(name).await)?.ok_or_else(|| {
                missing("volume", name, &format!("create it again with: docker volume create {name}"))
            })?;
            ensure(
                !is_anonymous(name) || plan.containers.is_empty() || mounts.contains(name),
                format!(
                    "no container in Docker mounts the anonymous volume for {own} any more. Mount it in the Compose file as a volume \
                     with `external: true` and `name: {name}`, then run: docker compose down; docker compose create"
                ),
            )?;
        }
        Ok(())
    }

    /// Fails if Swarm's tasks cannot start on this node any more. Without an engine, Swarm places them elsewhere.
    pub async fn check_host(&self, project: &str, plan: &AdoptedEngine) -> io::Result<()> {
        let Ok(running) = self.get("/containers/json").await else { return Ok(()) };
        if items(&running).iter().any(|it| project_of(&it["Labels"]) == project) {
            return Ok(());
        }
        for (port, protocol) in plan.task_ports.iter().filter_map(|it| it.split_once('/')) {
            check_port("", port, protocol)?;
        }
        check_paths(plan.task_paths.clone()).await
    }

    async fn check_container(&self, container: &Value) -> io::Result<()> {
        for (network, it) in container["NetworkSettings"]["Networks"].as_object().into_iter().flatten() {
            let id = it["NetworkID"].as_str().filter(|it| !it.is_empty()).unwrap_or(network);
            if_found(self.get(&format!("/networks/{}", escape(id))).await)?
                .ok_or_else(|| missing("network", network, "run: docker compose create --force-recreate"))?;
        }
        // Docker would start the container on a new, empty directory.
        let binds = items(&container["Mounts"]).iter().filter(|it| it["Type"] == "bind");
        check_paths(binds.map(|it| text(&it["Source"]).to_owned()).collect()).await
    }

    async fn check_service(
        &self,
        AdoptedService { name, was_running, data_node, .. }: &AdoptedService,
    ) -> io::Result<()> {
        if_found(self.get(&format!("/services/{}", escape(name))).await)?.ok_or_else(|| {
            missing(
                "service",
                name,
                "add --force to copy the data back, and only then deploy the stack in Docker",
            )
        })?;
        let takes_task = |node: &Value| {
            (data_node.is_empty() || node["ID"] == *data_node)
                && node["Spec"]["Availability"] == "active"
                && node["Status"]["State"] == "ready"
        };
        let has_node = items(&self.get("/nodes").await?).iter().any(takes_task);
        ensure(has_node || !was_running, format!("Swarm has no active node for {name}; see: docker node ls"))
    }

    /// Fails unless everything that ran before the adoption soon runs for a while without a restart.
    pub async fn check_running(&self, plan: &AdoptedEngine) -> io::Result<()> {
        for _ in 1..MAX_STABILITY_CHECKS {
            if self.check_stable(plan).await.is_ok() {
                return Ok(());
            }
        }
        self.check_stable(plan).await
    }

    async fn check_stable(&self, plan: &AdoptedEngine) -> io::Result<()> {
        let before = self.current_runs(plan).await?;
        if !before.is_empty() {
            sleep(STABLE_PERIOD).await;
        }
        for ((failure, before), (_, after)) in before.into_iter().zip(self.current_runs(plan).await?) {
            if before.is_empty() || before.iter().any(|it| !after.contains(it)) {
                return Err(io::Error::other(failure));
            }
        }
        Ok(())
    }

    /// Returns, for each container and service, the message for its failure and the values that identify its processes.
    async fn current_runs(&self, plan: &AdoptedEngine) -> io::Result<Vec<(String, Vec<Value>)>> {
        let mut runs = Vec::new();
        for AdoptedContainer { name, .. } in
            plan.containers.iter().filter(|it| it.was_running && !it.was_failing)
        {
            let state = self.container(name).await?["State"].take();
            let is_working = state["Status"] == "running" && state["Health"]["Status"] != "unhealthy";
            let failure =
                format!("Docker's container {name} has failed after its start; see: docker logs {name}");
            runs.push((failure, Vec::from_iter(is_working.then(|| state["StartedAt"].clone()))));
        }
        for AdoptedService { name, .. } in plan.services.iter().filter(|it| it.was_running) {
            let tasks = self.get(&tasks_path(name)).await?;
            let running = items(&tasks).iter().filter(|it| it["Status"]["State"] == "running");
            let failure = format!(
                "Docker's service {name} has failed after its start; see: docker service logs {name}"
            );
            runs.push((failure, running.map(|it| it["ID"].clone()).collect()));
        }
        Ok(runs)
    }
}

fn check_writers(project: &str, plan: &AdoptedEngine, running: &[Value]) -> io::Result<()> {
    let are_unchanged = plan.writers.iter().all(|id| running.iter().any(|it| it["Id"] == *id));
    ensure(are_unchanged, "a container has stopped or was replaced during the copy; try again".to_owned())?;
    let (own, others): (Vec<_>, Vec<_>) = running.iter().partition(|it| project_of(&it["Labels"]) == project);
    let has_one_off = own.iter().any(|it| it["Labels"]["com.docker.compose.oneoff"] == "True");
    ensure(
        !has_one_off,
        "Docker runs a one-off container of the project; wait for it, or stop it".to_owned(),
    )?;
    for (name, other) in plan.volumes.values().flat_map(|name| others.iter().map(move |it| (name, it))) {
        let writes = items(&other["Mounts"]).iter().any(|it| it["Name"] == *name && it["RW"] == true);
        ensure(
            !writes,
            format!("Docker's container {} also writes to {name}; stop it first", other["Names"][0]),
        )?;
    }
    Ok(())
}

async fn check_paths(paths: Vec<String>) -> io::Result<()> {
    let gone = blocking(move || Ok(paths.into_iter().find(|it| !Path::new(it).exists()))).await?;
    gone.map_or(Ok(()), |path| Err(missing("bind mount", &path, "put it back, or link it to its new place")))
}

fn check_ports(container: &Value) -> io::Result<()> {
    let ports =
        container["HostConfig"]["PortBindings"].as_object().filter(|_| container["State"]["Running"] != true);
    for (target, bindings) in ports.into_iter().flatten() {
        let protocol = target.split_once('/').map_or("tcp", |it| it.1);
        items(bindings)
            .iter()
            .try_for_each(|it| check_port(text(&it["HostIp"]), text(&it["HostPort"]), protocol))?;
    }
    Ok(())
}

/// Binds the port, as Docker will. The cluster's published ports have no sockets.
fn check_port(address: &str, port: &str, protocol: &str) -> io::Result<()> {
    let Ok(port) = port.parse() else { return Ok(()) };
    let address = SocketAddr::new(address.parse().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)), port);
    let bound = match protocol {
        "tcp" => bind_without_listening(address),
        "udp" => UdpSocket::bind(address).map(drop),
        _ => Ok(()),
    };
    bound.map_err(|error| {
        io::Error::other(format!(
            "Docker could not publish {address}/{protocol}: {error}; see: ss -lnp 'sport = {port}'"
        ))
    })
}

/// A listener would take loopback connections from the service that still runs.
fn bind_without_listening(address: SocketAddr) -> io::Result<()> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_container_that_was_replaced_during_the_copy_stops_the_switch() {
        let plan = AdoptedEngine { writers: vec!["old".to_owned()], ..Default::default() };
        assert_eq!(
            ["old", "new"].map(|id| check_writers("shop", &plan, &[json!({"Id": id})]).is_ok()),
            [true, false]
        );
    }

    #[test]
    fn only_a_port_with_the_same_number_protocol_and_address_is_taken() {
        let program = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = program.local_addr().unwrap().port().to_string();
        for (target, address, is_taken) in [
            ("80/tcp", "", true),
            ("80/tcp", "127.0.0.1", true),
            ("80/tcp", "127.0.0.2", false),
            ("80/udp", "127.0.0.1", false),
        ] {
            let stopped =
                json!({"HostConfig": {"PortBindings": {target: [{"HostIp": address, "HostPort": port}]}}});
            assert_eq!(check_ports(&stopped).is_err(), is_taken, "{address} {target}");
        }
    }
}
