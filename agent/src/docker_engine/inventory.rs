//! Reads everything that the plan of an adoption depends on. It changes nothing.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use serde_json::{Value, json};
use swarm_errors::if_found;
use swarm_proto::v1::{DockerInventory, InspectDockerRequest};

use super::volumes::has_entries;
use super::{DockerEngine, blocking, escape, items, project_of, text};
use crate::volumes::{MAX_COUNTED_FILES, create_volumes_directory, free_bytes};

/// Above Docker's own limit.
const MAX_SECRET_BYTES: u64 = 2 << 20;

impl DockerEngine {
    /// `store` is the directory of the cluster's volumes.
    pub async fn inventory(
        &self,
        request: InspectDockerRequest,
        store: PathBuf,
    ) -> io::Result<DockerInventory> {
        let mut all =
            json!({"info": self.get("/info").await?, "running": self.get("/containers/json").await?});
        let (mut containers, mut inventory) = (Vec::new(), DockerInventory::default());
        for listed in items(&self.get("/containers/json?all=1").await?) {
            if project_of(&listed["Labels"]) == request.project {
                containers.extend(if_found(self.container(text(&listed["Id"])).await)?);
            }
        }
        let used = containers.iter().map(|it| text(&it["Image"]).to_owned());
        for name in BTreeSet::from_iter(used.chain(request.images)) {
            if let Ok(image) = self.get(&format!("/images/{}/json", escape(&name))).await {
                all["images"][name] = image;
            }
        }
        let mounts = Vec::from_iter(containers.iter().flat_map(|it| items(&it["Mounts"])).cloned());
        let is_wanted = |name: &str| {
            request.volumes.iter().any(|it| it == name) || mounts.iter().any(|it| it["Name"] == name)
        };
        let mut volumes = items(&self.get("/volumes").await?["Volumes"]).to_vec();
        volumes.retain(|it| is_wanted(text(&it["Name"])));
        all["networks"] = self.get("/networks").await?;
        if all["info"]["Swarm"]["ControlAvailable"] == true {
            self.add_swarm(&request.project, &mut all).await?;
        }
        blocking(move || {
            for secret in request.secrets {
                if let Some(container) = containers.iter().find(|it| it["Id"] == secret.container_id) {
                    let content = read_secret(&container["State"]["Pid"], &secret.path);
                    // The plan reports a secret that it lacks.
                    inventory.secrets.extend(content.ok().map(|it| (secret.name, it.into())));
                }
            }
            for volume in
                volumes.iter().filter(|it| it["Driver"] == "local" && it["Options"]["device"].is_null())
            {
                let path = Path::new(text(&volume["Mountpoint"])).canonicalize()?;
                let bytes = if has_entries(&path) {
                    swarm_runtime::stored_bytes(&path, MAX_COUNTED_FILES)?.0.max(1)
                } else {
                    0
                };
                inventory.volume_bytes.insert(text(&volume["Name"]).to_owned(), bytes);
            }
            let binds =
                mounts.iter().filter(|it| it["Type"] == "bind").map(|it| text(&it["Source"]).to_owned());
            let files = binds.filter(|it| Path::new(it).metadata().is_ok_and(|it| !it.is_dir())).collect();
            create_volumes_directory(&store)?;
            (all["containers"], all["volumes"]) = (containers.into(), volumes.into());
            Ok(DockerInventory {
                files,
                json: all.to_string(),
                free_bytes: free_bytes(&store, 0).unwrap_or(0),
                ..inventory
            })
        })
        .await
    }

    async fn add_swarm(&self, stack: &str, all: &mut Value) -> io::Result<()> {
        let filter =
            escape(&json!({"label": [format!("{}={stack}", swarm_model::Stack::LABEL)]}).to_string());
        all["services"] = self.get(&format!("/services?filters={filter}")).await?;
        all["tasks"] = self.get(&format!("/tasks?filters={filter}")).await?;
        all["nodes"] = self.get("/nodes").await?;
        let used = items(&all["services"])
            .iter()
            .flat_map(|it| items(&it["Spec"]["TaskTemplate"]["ContainerSpec"]["Configs"]));
        for name in BTreeSet::from_iter(used.map(|it| text(&it["ConfigName"]).to_owned())) {
            all["configs"][&name] = self.get(&format!("/configs/{}", escape(&name))).await?;
        }
        Ok(())
    }
}

/// Docker's API never returns a secret, so it is read from a container. No link leads out of that container.
fn read_secret(pid: &Value, path: &str) -> io::Result<Vec<u8>> {
    let root = File::open(format!("/proc/{pid}/root"))?;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(openat2(
        root,
        path,
        flags,
        Mode::empty(),
        ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS,
    )?);
    let mut content = Vec::new();
    file.take(MAX_SECRET_BYTES).read_to_end(&mut content)?;
    Ok(content)
}
