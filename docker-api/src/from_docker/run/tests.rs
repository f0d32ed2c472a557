//! Round trips of generated requests through the spec and `docker inspect`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bollard_stubs::models as docker;
use rand::prelude::*;
use serde_json::{Value, json};
use swarm_proto::v1;

use super::{RunContext, RunRequest, is_covered_by, recreated_spec, standalone_service};
use crate::container::Container;
use crate::error::Result;
use crate::from_docker::Warnings;
use crate::to_docker::container::run::{canonical, read_back, record};
use crate::to_docker::{self, Catalog};

/// Each line has a field's effect and its alternative values. `spec`: the first value changes the spec. `warn`: it causes
/// a warning. `none`: only clients read it. Fields that constrain each other share a line.
const OPTIONS: &str = r#"
spec {"Hostname": "h", "Domainname": "a.test"} | {"HostConfig": {"UTSMode": "host"}}
spec {"User": "1:2", "WorkingDir": "/w", "Tty": true, "OpenStdin": true}
none {"AttachStdin": true, "AttachStdout": true, "AttachStderr": true, "StdinOnce": true, "ArgsEscaped": true}
spec {"Env": ["B=1", "A", "C=", "D={{ x }}"]} | {"Env": []}
spec {"Cmd": ["a", "b"]} | {"Entrypoint": ["e"]} | {"Entrypoint": [], "Cmd": ["a"]} | {"Entrypoint": [""], "Cmd": ["a"]}
spec {"Healthcheck": {"Test": ["CMD-SHELL", "true"], "Interval": 1000000001, "Retries": 2}} | {"Healthcheck": {"Test": ["NONE"]}}
none {"Image": "docker.io/library/a"} | {"Image": "a:1"}
spec {"Labels": {"k": "v"}, "StopSignal": "15"}
spec {"StopTimeout": 3} | {"StopTimeout": 10} | {"StopTimeout": 0} | {"StopTimeout": -1}
warn {"OnBuild": ["RUN x"]} | {"Shell": ["bash"]}
spec {"ExposedPorts": {"81/tcp": {}, "82/udp": {}}}
spec {"Volumes": {"/anonymous": {}, "/other": {}}}
spec {"HostConfig": {"Binds": ["/srv:/b:ro,z", "data:/v:nocopy"]}} | {"HostConfig": {"Binds": ["/srv:/b:rshared"]}}
spec {"HostConfig": {"Tmpfs": {"/t": "size=3M,exec,uid=5,gid=6,mode=700", "/u": ""}}}
spec {"HostConfig": {"Mounts": [{"Type": "volume", "Source": "m", "Target": "/m", "VolumeOptions": {"Labels": {"a": "b"}, "Subpath": "s"}}]}} | {"HostConfig": {"Mounts": [{"Type": "tmpfs", "Target": "/m", "TmpfsOptions": {"Options": [["exec"]]}}]}}
spec {"HostConfig": {"VolumesFrom": ["other:ro"], "VolumeDriver": "local"}}
spec {"HostConfig": {"PortBindings": {"80/tcp": [{"HostIp": "", "HostPort": ""}], "53/udp": [{"HostIp": "0.0.0.0", "HostPort": "53"}, {"HostIp": "::", "HostPort": "53"}]}}} | {"HostConfig": {"PublishAllPorts": true, "PortBindings": {"80/tcp": [{"HostIp": "127.0.0.1", "HostPort": "8000-8010"}]}}}
spec {"MacAddress": "02:42:00:00:00:09", "HostConfig": {"NetworkMode": "default"}} | {"HostConfig": {"NetworkMode": "host"}} | {"NetworkDisabled": true} | {"HostConfig": {"Links": ["/other:/web/db"]}} | {"HostConfig": {"NetworkMode": "n1"}, "NetworkingConfig": {"EndpointsConfig": {"back": {"Aliases": ["z", "a"], "Links": ["later:db"], "DriverOpts": {"a": "b"}, "GwPriority": 1, "IPAMConfig": {"IPv4Address": "10.0.0.5", "LinkLocalIPs": ["169.254.8.8"]}}, "bridge": {}}}}
spec {"HostConfig": {"CpuQuota": 10000, "CpuPeriod": 30000}} | {"HostConfig": {"CpuQuota": 50000, "CpuPeriod": 0}} | {"HostConfig": {"NanoCpus": 1500000000}}
spec {"HostConfig": {"CpuShares": 512, "CpusetCpus": "0,1", "CpusetMems": "0", "BlkioWeight": 10, "OomScoreAdj": -5}}
spec {"HostConfig": {"Memory": 67108864, "MemorySwap": 134217728, "MemoryReservation": 8388608}} | {"HostConfig": {"MemorySwap": -1}}
spec {"HostConfig": {"MemorySwappiness": 0}}
spec {"HostConfig": {"PidsLimit": 50, "ShmSize": 1048576, "Init": true}} | {"HostConfig": {"PidsLimit": -1, "Init": false}}
spec {"HostConfig": {"StorageOpt": {"size": "10G"}}}
spec {"HostConfig": {"Ulimits": [{"Name": "core", "Soft": 1, "Hard": -1}], "GroupAdd": ["9", "1"], "ReadonlyRootfs": true}}
spec {"HostConfig": {"Devices": [{"PathOnHost": "/dev/null", "PathInContainer": "", "CgroupPermissions": ""}]}}
spec {"HostConfig": {"DeviceCgroupRules": ["c 7:128 rwm"]}}
spec {"HostConfig": {"DeviceRequests": [{"Count": -1, "Capabilities": [["gpu"]]}]}} | {"HostConfig": {"DeviceRequests": [{"DeviceIDs": ["0"]}]}}
spec {"HostConfig": {"RestartPolicy": {"Name": "unless-stopped"}}} | {"HostConfig": {"RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 2}}} | {"HostConfig": {"AutoRemove": true}}
spec {"HostConfig": {"LogConfig": {"Type": "journald", "Config": {"tag": "t"}}}} | {"HostConfig": {"LogConfig": {"Type": "gelf", "Config": {"a": "b"}}}} | {"HostConfig": {"LogConfig": {"Type": "json-file", "Config": {"max-file": "3"}}}}
spec {"HostConfig": {"CapAdd": ["net_admin"], "CapDrop": ["ALL"], "SecurityOpt": ["no-new-privileges:true", "label=disable"]}} | {"HostConfig": {"Privileged": true}} | {"HostConfig": {"UsernsMode": "private"}} | {"HostConfig": {"MaskedPaths": [], "ReadonlyPaths": []}}
spec {"HostConfig": {"Dns": ["10.0.0.9", "10.0.0.1", "10.0.0.2", "10.0.0.3"], "DnsSearch": ["s"], "DnsOptions": ["ndots:2"], "ExtraHosts": ["a=[::1]", "b:host-gateway"]}}
spec {"HostConfig": {"IpcMode": "host", "PidMode": "host"}} | {"HostConfig": {"IpcMode": "shareable", "Sysctls": {"kernel.shmmax": "1"}}}
none {"HostConfig": {"ContainerIDFile": "/id", "ConsoleSize": [1, 2], "Runtime": "runc", "Isolation": "default"}}
warn {"HostConfig": {"CgroupParent": "p"}} | {"HostConfig": {"Cgroup": "container:a"}} | {"HostConfig": {"CgroupnsMode": "host"}}
warn {"HostConfig": {"OomKillDisable": true}} | {"HostConfig": {"KernelMemory": 1}} | {"HostConfig": {"KernelMemoryTCP": 1}}
warn {"HostConfig": {"CpuRealtimePeriod": 1}} | {"HostConfig": {"CpuRealtimeRuntime": 1}} | {"HostConfig": {"Annotations": {"a": "b"}}} | {"HostConfig": {"Umask": 63}}
warn {"HostConfig": {"CpuCount": 1}} | {"HostConfig": {"CpuPercent": 1}} | {"HostConfig": {"IOMaximumIOps": 1}} | {"HostConfig": {"IOMaximumBandwidth": 1}}
warn {"HostConfig": {"BlkioWeightDevice": [{"Path": "/dev/a", "Weight": 10}]}} | {"HostConfig": {"BlkioDeviceReadBps": [{"Rate": 1}]}} | {"HostConfig": {"BlkioDeviceWriteBps": [{"Rate": 1}]}} | {"HostConfig": {"BlkioDeviceReadIOps": [{"Rate": 1}]}} | {"HostConfig": {"BlkioDeviceWriteIOps": [{"Rate": 1}]}}
"#;

fn options() -> Vec<(&'static str, Vec<Value>)> {
    let values = |text: &str| text.split(" | ").map(|value| serde_json::from_str(value).unwrap()).collect();
    OPTIONS
        .lines()
        .filter_map(|line| line.split_once(' '))
        .map(|(effect, text)| (effect, values(text)))
        .collect()
}

fn request_with<'a>(parts: impl IntoIterator<Item = &'a Value>) -> Value {
    let mut request = json!({});
    parts.into_iter().for_each(|part| to_docker::container::run::fill_defaults(&mut request, part));
    to_docker::container::run::fill_defaults(&mut request, &json!({"Image": "a"}));
    request
}

struct World {
    catalog: Catalog,
    containers: BTreeMap<String, Container>,
    image: docker::ImageConfig,
}

impl World {
    fn new() -> Self {
        let network = v1::Network { id: "n1".into(), name: "back".into(), ..Default::default() };
        let (catalog, containers, image) =
            (Catalog::new(vec![network], []), BTreeMap::new(), docker::ImageConfig::default());
        let mut world = Self { catalog, containers, image };
        let other = json!({"Image": "a", "Env": ["K=v"], "HostConfig": {"Binds": ["shared:/shared"]}});
        let other = container(world.create(&other).unwrap().0);
        world.containers.insert("other".into(), other);
        world
    }

    fn context(&self) -> RunContext<'_> {
        RunContext { catalog: &self.catalog, containers: &self.containers, image: &self.image }
    }

    /// Returns the spec as the managers validate and store it, and the warnings.
    fn create(&self, sent: &Value) -> Result<(v1::ServiceSpec, Vec<String>)> {
        let (request, mut warnings) = (RunRequest::parse(sent, &self.catalog)?, Warnings::default());
        let mut spec = standalone_service("web", &request, self.context(), &mut warnings)?;
        spec.docker_as_sent = record(request.to_json(), &spec);
        let mut stored =
            swarm_model::ServiceSpec::try_from(spec).unwrap_or_else(|error| panic!("{sent}: {error:?}"));
        let name = &mut stored.task.container.image.name;
        *name = format!("docker.io/library/{}", to_docker::container::run::canonical_image_name(name));
        Ok(((&stored).into(), warnings.into_vec()))
    }

    fn effect(&self, sent: &Value) -> v1::ServiceSpec {
        v1::ServiceSpec { docker_as_sent: String::new(), ..self.create(sent).unwrap().0 }
    }

    fn trusts_record(&self, spec: &v1::ServiceSpec) -> bool {
        RunRequest::parse(&read_back(spec), &self.catalog)
            .ok()
            .and_then(|request| recreated_spec(&spec.name, &request, self.context()))
            .is_some_and(|shown| is_covered_by(&shown, spec))
    }

    /// Returns the request that a tool such as Watchtower builds from `docker inspect`.
    fn inspected_request(&self, spec: &v1::ServiceSpec, request: Value) -> Value {
        let details = to_docker::container::inspect(
            &container(spec.clone()),
            request,
            &self.image,
            &self.catalog,
            None,
        );
        let mut request = details["Config"].clone();
        request["HostConfig"] = details["HostConfig"].clone();
        request["NetworkingConfig"] = json!({"EndpointsConfig": details["NetworkSettings"]["Networks"]});
        request
    }
}

fn container(spec: v1::ServiceSpec) -> Container {
    Container::from_service(Arc::new(v1::Service { spec: Some(spec), ..Default::default() }), None)
}

fn assert_contains(shown: &Value, sent: &Value, path: &str) {
    match sent.as_object() {
        Some(keys) if shown.is_object() => {
            keys.iter()
                .for_each(|(key, value)| assert_contains(&shown[key], value, &format!("{path}/{key}")));
        }
        _ => assert_eq!(shown, sent, "{path}"),
    }
}

#[test]
fn a_generated_request_reads_back_and_recreates_the_same_container() {
    let (world, options) = (World::new(), options());
    for seed in 0..100 {
        let random = &mut StdRng::seed_from_u64(seed);
        let sent = request_with(
            options.iter().filter_map(|(_, values)| values.get(random.random_range(0..values.len() * 2))),
        );
        let spec = world.create(&sent).unwrap().0;
        assert!(world.trusts_record(&spec), "{sent}");
        let shown = world.inspected_request(&spec, read_back(&spec));
        assert_contains(&shown, &sent, &format!("seed {seed}: "));
        assert_eq!(world.effect(&shown), world.effect(&sent), "{sent}");
        // A request that is too large for a record loses only its spelling.
        let unspelled = world.inspected_request(&spec, canonical(&spec));
        assert_eq!(world.effect(&unspelled), world.effect(&sent), "{sent}");
    }
}

#[test]
fn an_option_changes_the_spec_or_causes_a_warning() {
    let world = World::new();
    let plain = world.effect(&request_with([]));
    for (effect, values) in options() {
        for sent in
            values.iter().take(if effect == "warn" { usize::MAX } else { 1 }).map(|it| request_with([it]))
        {
            assert_eq!(world.effect(&sent) != plain, effect == "spec", "{sent}");
            assert!(effect != "warn" || !world.create(&sent).unwrap().1.is_empty(), "{sent}");
        }
    }
}

#[test]
fn dockers_defaults_cause_no_warning() {
    let world = World::new();
    let spec = world.effect(&request_with([]));
    assert_eq!(world.create(&world.inspected_request(&spec, canonical(&spec))).unwrap().1, [""; 0]);
}

#[test]
fn an_option_that_protects_data_or_isolation_is_never_ignored() {
    let world = World::new();
    for host in [
        json!({"Runtime": "runsc"}),
        json!({"VolumeDriver": "ebs", "Binds": ["data:/data"]}),
        json!({"Isolation": "hyperv"}),
        json!({"MaskedPaths": ["/proc/cpuinfo"]}),
        json!({"ReadonlyPaths": ["/data"]}),
        json!({"SecurityOpt": ["seccomp={}"]}),
        json!({"SecurityOpt": ["apparmor=strict"]}),
        json!({"VolumesFrom": ["missing"]}),
        json!({"Mounts": [{"Type": "bind", "Source": "/a", "Target": "/a", "BindOptions": {"NonRecursive": true}}]}),
    ] {
        assert!(world.create(&json!({"Image": "a", "HostConfig": host})).is_err(), "{host}");
    }
}

#[test]
fn a_record_that_adds_to_the_spec_is_not_trusted() {
    let world = World::new();
    let tmpfs = json!({"HostConfig": {"Tmpfs": {"/t": ""}}});
    let spec = world.effect(&request_with([&tmpfs]));
    for added in [
        json!({"HostConfig": {"Binds": ["host-backed:/t"]}}),
        json!({"Image": "b"}),
        json!({"Cmd": ["sh"]}),
        json!({"Env": ["A=b"]}),
        json!({"HostConfig": {"Privileged": true}}),
        json!({"HostConfig": {"Binds": ["/:/host"]}}),
        json!({"HostConfig": {"VolumesFrom": ["other"]}}),
        json!({"HostConfig": {"NetworkMode": "host"}}),
        json!({"HostConfig": {"PortBindings": {"80/tcp": [{}]}}}),
    ] {
        let docker_as_sent = record(request_with([&added]), &spec);
        assert!(!world.trusts_record(&v1::ServiceSpec { docker_as_sent, ..spec.clone() }), "{added}");
    }
}

#[test]
fn a_later_change_of_the_mounts_replaces_all_their_spellings() {
    let mut spec = World::new().create(&json!({"Image": "a", "HostConfig": {"Binds": ["v:/a"]}})).unwrap().0;
    spec.task.as_mut().unwrap().container.as_mut().unwrap().mounts[0].target = "/b".into();
    let host = &read_back(&spec)["HostConfig"];
    assert_eq!((&host["Binds"], &host["Mounts"][0]["Target"]), (&Value::Null, &json!("/b")));
}
