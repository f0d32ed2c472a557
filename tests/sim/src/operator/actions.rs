//! The random operator's actions on standalone services, nodes, volumes, networks and images.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::*;
use swarm_model::{
    Availability, FileContent, FileKind, Id, Image, NetworkSpec, NodeId, NodeRole, NodeSpec, Platform,
    Service, ServiceMode, ServiceSpec, Stack, Timestamp, VolumeScope,
};

use crate::generator::Action;
use crate::rng::SimRng;
use crate::specs;
use crate::world::World;

/// An action with this weight happens once per `Scenario::operator_interval`, on average.
const FULL_WEIGHT: u32 = 1_100;

/// The name and weight of each action.
const ACTIONS: &[(&str, u32, Action)] = &[
    ("create shared objects", FULL_WEIGHT, World::create_shared_objects),
    ("create services", 170, World::create_service),
    ("update services", 210, World::update_service),
    ("roll back services", 20, World::roll_back),
    ("relocate services", 20, World::relocate),
    ("remove services", 40, World::remove_service),
    ("read services", 85, World::read_service),
    ("move volumes", 150, World::move_volume),
    ("change volumes", 85, World::change_volumes),
    ("change nodes", 40, World::change_node),
    ("change the secret", 40, World::change_secret),
    ("change networks", 80, World::change_networks),
    ("put images", 40, World::put_image),
    ("list images", 85, |world, _| _ = world.send_request(Request::query(ListImages), false)),
    ("change the stack", 60, World::change_stack),
];

impl World {
    pub fn start_operator(&mut self) {
        for &(name, weight, action) in ACTIONS {
            self.start_generator(name, weight, self.scenario.operator_interval * FULL_WEIGHT, action);
        }
    }

    /// Creates the secret and the permanent network that random specs use, unless they exist.
    fn create_shared_objects(&mut self, rng: &mut SimRng) {
        if !self.committed.secrets.contains_key(specs::SECRET) {
            self.change_secret(rng);
        }
        let name = specs::NETWORKS[0].to_owned();
        if !self.committed.networks.contains_key(&name) {
            self.send_command(CreateNetwork(NetworkSpec { name, ipv6: true, ..NetworkSpec::default() }));
        }
    }

    fn create_service(&mut self, rng: &mut SimRng) {
        if self.committed.services.len() >= 16 {
            return;
        }
        self.operator.services_created += 1;
        let number = self.operator.services_created;
        let mut spec = specs::random_spec(&mut rng.substream("spec"), number);
        if self.scenario.shared_storage && rng.per_mille(600) {
            let unused = |name: &String| {
                let mounts =
                    |it: &Arc<Service>| it.spec.task.container.volumes().any(|mounted| mounted == name);
                !self.committed.services.values().any(mounts)
            };
            let copied = self.committed.volumes.values().filter(|it| it.warm_copies > 0 && !it.removed);
            let unused = copied.map(|volume| volume.name.clone()).find(unused);
            match unused {
                Some(volume) => specs::use_warm_volume(&mut spec, volume),
                None => {
                    specs::use_shared_storage(&mut spec);
                    let (name, labels) = (format!("copied-{number}"), BTreeMap::new());
                    let warm_copies = 1 + rng.in_range(0..2) as u32;
                    self.send_command(CreateVolume {
                        name,
                        labels,
                        scope: VolumeScope::Single,
                        warm_copies,
                        driver_options: [].into(),
                    });
                }
            }
        }
        if spec.on_node_loss.is_none() {
            let earlier = self.committed.services.values().find(|service| specs::is_steady(&service.spec));
            specs::vary_mode(
                &mut rng.substream("mode"),
                &mut spec,
                earlier.map(|service| service.spec.name.as_str()),
            );
            let primary = self.committed.services.values().find(|it| specs::can_be_primary(&it.spec));
            let is_replicated = matches!(spec.mode, ServiceMode::Replicated { .. });
            if let Some(primary) = primary.filter(|_| is_replicated && rng.substream("sidecar").coin_flip()) {
                specs::make_sidecar(&mut spec, &primary.spec.name);
            }
        }
        let spec = Arc::new(spec);
        let request_id = Some(Id::from_u128((77 << 64) + u128::from(number)));
        let create = CreateService { spec, request_id };
        // A request may be sent twice. Its request ID ensures that only one service is created.
        let copies = if rng.per_mille(100) { 2 } else { 1 };
        for _ in 0..copies {
            self.send_command(create.clone());
        }
    }

    fn random_service(&mut self, rng: &mut SimRng) -> Option<(String, u64, Arc<ServiceSpec>)> {
        let is_standalone = |service: &&Arc<Service>| {
            !service.spec.labels.contains_key(Stack::LABEL) && !service.spec.name.starts_with("app")
        };
        let services: Vec<_> = self.committed.services.values().filter(is_standalone).collect();
        let service = rng.pick(&services)?;
        Some((service.id.to_string(), service.version, service.spec.clone()))
    }

    fn update_service(&mut self, rng: &mut SimRng) {
        let Some((service, version, spec)) = self.random_service(rng) else { return };
        let mut spec = (*spec).clone();
        specs::change_randomly(rng, &mut spec);
        // Sometimes uses an outdated version, like a client that read the service long ago.
        let version = if rng.per_mille(80) { version.saturating_sub(1) } else { version };
        self.send_command(UpdateService { service, version, spec: Arc::new(spec), all_at_once: false });
    }

    fn roll_back(&mut self, rng: &mut SimRng) {
        let Some((service, version, _)) = self.random_service(rng) else { return };
        self.send_command(RollbackService { service, version, to_revision: None });
    }

    /// Requests the relocation of a slot with data. The leader rejects it if the task can still run with its data.
    fn relocate(&mut self, rng: &mut SimRng) {
        let with_data: Vec<_> = self.committed.services.values().filter(|it| !it.data.is_empty()).collect();
        let Some(service) = rng.pick(&with_data) else { return };
        let slots: Vec<u32> = service.data.keys().copied().collect();
        let service = service.id.to_string();
        let slots = rng.pick(&slots).copied().into_iter().collect();
        self.send_command(RelocateService { service, slots });
    }

    fn move_volume(&mut self, rng: &mut SimRng) {
        let volumes =
            self.committed.volumes.values().filter(|volume| volume.owner.node.is_some() && !volume.removed);
        let volumes: Vec<String> = volumes.map(|volume| volume.name.clone()).collect();
        let nodes: Vec<String> = self.committed.nodes.keys().map(ToString::to_string).collect();
        let (Some(volume), Some(node)) = (rng.pick(&volumes).cloned(), rng.pick(&nodes).cloned()) else {
            return;
        };
        // With a pause limit this short, a move almost never completes.
        let max_pause = rng.per_mille(200).then(|| Duration::from_millis(1));
        let force = rng.coin_flip();
        let request = MoveVolume { volume, node, max_pause, max_rate_bytes: None, force, adopt_copy: false };
        self.send_command(request);
    }

    /// Imports into, creates or removes a volume. The leader must reject an impossible import or the removal of a
    /// volume in use.
    fn change_volumes(&mut self, rng: &mut SimRng) {
        let volumes: Vec<String> = self.committed.volumes.keys().cloned().collect();
        let nodes: Vec<NodeId> = self.committed.nodes.keys().copied().collect();
        let (Some(volume), Some(node)) = (rng.pick(&volumes).cloned(), rng.pick(&nodes).copied()) else {
            return;
        };
        match rng.below(3) {
            0 => self.send_command(AccessVolume {
                volume,
                node,
                access: VolumeAccessKind::Import,
                target: Default::default(),
                hold: None,
            }),
            1 => {
                let scope = if rng.coin_flip() { VolumeScope::Single } else { VolumeScope::PerNode };
                self.send_command(CreateVolume {
                    name: "shared".to_owned(),
                    labels: BTreeMap::new(),
                    scope,
                    warm_copies: 0,
                    driver_options: [].into(),
                });
            }
            _ => self.send_command(RemoveVolume::new(volume)),
        }
    }

    fn remove_service(&mut self, rng: &mut SimRng) {
        let Some((service, ..)) = self.random_service(rng) else { return };
        self.send_command(RemoveService(service));
    }

    fn read_service(&mut self, rng: &mut SimRng) {
        let Some((service, ..)) = self.random_service(rng) else { return };
        self.send_request(Request::query(GetService(service)), false);
    }

    fn change_node(&mut self, rng: &mut SimRng) {
        let nodes: Vec<_> = self.committed.nodes.values().cloned().collect();
        let Some(node) = rng.pick(&nodes).cloned() else { return };
        let mut spec = NodeSpec::clone(&node.spec);
        match rng.below(12) {
            0..=2 => spec.availability = Availability::Active,
            3 => spec.availability = Availability::Drain,
            4 => spec.availability = Availability::Pause,
            5 => drop(spec.labels.insert("tier".to_owned(), "gold".to_owned())),
            6 => drop(spec.labels.remove("tier")),
            7..=8 if spec.role == NodeRole::Worker => spec.role = NodeRole::Manager,
            7..=9 => spec.role = NodeRole::Worker,
            _ if spec.role == NodeRole::Worker => {
                return self.send_command(RemoveNode { node: node.id.to_string(), force: rng.coin_flip() });
            }
            _ => return,
        }
        if spec.role != node.spec.role && !self.may_change_roles() {
            return;
        }
        let (node, version) = (node.id.to_string(), node.version);
        self.send_command(UpdateNode { node, version, spec });
    }

    /// Whether roles may change, which they may not until damaged managers are replaced. Records the time if so.
    fn may_change_roles(&mut self) -> bool {
        let may = !self.has_damaged_manager();
        if may {
            self.operator.roles_changed_at = self.now;
        }
        may
    }

    /// Creates or updates the secret. An update either rolls out to the services or replaces the file in running tasks.
    fn change_secret(&mut self, rng: &mut SimRng) {
        let (kind, name) = (FileKind::Secret, specs::SECRET.to_owned());
        let content = FileContent(rng.in_range(0..1 << 40).to_string().into());
        let Some(existing) = self.committed.secrets.get(&name) else {
            let request = CreateFile { kind, name, labels: BTreeMap::new(), content, is_template: false };
            return self.send_command(request);
        };
        let (version, labels) = (existing.version, BTreeMap::new());
        let signal = rng.coin_flip().then(|| "HUP".to_owned());
        self.send_command(UpdateFile { kind, file: name, version, labels, content: Some(content), signal });
    }

    /// Creates or removes the temporary network. Removal fails while it is in use.
    fn change_networks(&mut self, rng: &mut SimRng) {
        let name = specs::NETWORKS[1].to_owned();
        if self.committed.networks.contains_key(&name) {
            return self.send_command(RemoveNetwork(name));
        }
        // This subnet is too small for some services.
        let subnet = "10.9.0.0/28".parse().ok();
        self.send_command(CreateNetwork(NetworkSpec {
            name,
            subnet,
            ipv6: rng.coin_flip(),
            ..NetworkSpec::default()
        }));
    }

    pub fn put_image(&mut self, rng: &mut SimRng) {
        let number = rng.in_range(0..1 << 40);
        let image = Image {
            name: format!("docker.io/library/web:{}", number % 3),
            version: 0,
            created_at: Timestamp::ZERO,
            digest: format!("sha256:{number:064x}"),
            manifest_bytes: 1,
            total_bytes: 1,
            platform: Platform { os: "linux".to_owned(), arch: "amd64".to_owned() },
            stack: None,
            other_platforms: Vec::new(),
            is_private: false,
        };
        self.send_command(PutImage(image));
    }
}
