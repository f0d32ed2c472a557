//! Generates the commands for one site: its stack, services and volumes.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::*;
use swarm_model::*;

use super::{Feature, Workload};
use crate::checks::CommittedState;
use crate::rng::SimRng;
use crate::runtime::Behaviour;
use crate::script::specs::{deploy_request, stack, volume_mount};
use crate::specs;

pub const PREVIEW: &str = "app-pr1";
/// The second name starts with the first, so that their objects can have the same names.
pub const SITES: [&str; 3] = ["app", "app_eu", PREVIEW];
/// The database's volumes.
pub const VOLUMES: [&str; 2] = ["data", "logs"];
/// The label of a declared volume whose deployment also declared a backup schedule.
pub const SCHEDULED_LABEL: &str = "scheduled";

pub fn host_of(site: &str) -> String {
    format!("{}.test", site.replace('_', "-"))
}

pub fn scope_of(site: &str) -> Scope {
    Scope { stacks: vec![site.to_owned()], hosts: vec![host_of(site)], images: Vec::new() }
}

/// The inputs of a generator.
pub struct Draw<'a> {
    pub rng: SimRng,
    pub state: &'a CommittedState,
    pub workload: &'a mut Workload,
    pub site: &'static str,
    /// Whether a deployment uses a name of another site.
    pub reaches_out: bool,
}

impl<'a> Draw<'a> {
    pub fn pick<T: Clone, const N: usize>(&mut self, values: [T; N]) -> T {
        values[self.rng.below(N)].clone()
    }

    pub fn maybe<T>(&mut self, value: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.rng.coin_flip().then(|| value(self))
    }

    pub fn rarely(&mut self) -> Option<&mut Self> {
        self.rng.per_mille(250).then_some(self)
    }

    /// Returns a value if the command uses the feature. All draws come from the feature's own stream.
    pub fn with<T>(&mut self, feature: Feature, value: impl FnOnce(&mut Self) -> T) -> Option<T> {
        let own = self.rng.substream(&format!("{feature:?}"));
        let outer = std::mem::replace(&mut self.rng, own);
        let value = (self.workload.has(feature) && self.rng.per_mille(750)).then(|| value(self));
        self.rng = outer;
        value
    }

    pub fn uses(&mut self, feature: Feature) -> bool {
        self.with(feature, |_| ()).is_some()
    }

    pub fn discarding(&mut self) -> &mut Self {
        self.workload.discarded_sites.insert(self.site);
        self
    }

    pub fn text(&mut self, length: usize) -> String {
        (0..length).map(|_| self.pick(['b', 'c', 'd', 'e'])).collect()
    }

    pub fn path(&mut self) -> String {
        format!("/srv/{}", self.text(6))
    }

    pub fn hours(&mut self) -> Duration {
        Duration::from_hours(self.pick([24, 72, 500]))
    }

    pub fn name(&self, object: &str) -> String {
        format!("{}_{object}", self.site)
    }

    pub fn node(&mut self) -> Option<NodeId> {
        self.rng.pick(&self.state.nodes.keys().copied().collect::<Vec<_>>()).copied()
    }

    pub fn service(&mut self) -> Option<&'a Arc<Service>> {
        let name = self.pick(["web", "db"]);
        self.state.service_named(&self.name(name))
    }

    pub fn task(&mut self) -> Option<TaskId> {
        let service = self.service()?.id;
        self.state.unfinished_tasks().find(|task| task.service == service).map(|task| task.id)
    }

    fn volume(&mut self) -> Option<&'a Arc<Volume>> {
        let name = self.pick(VOLUMES);
        self.state.volumes.get(&self.name(name))
    }

    pub fn schedule(&mut self) -> BackupSchedule {
        let location = BackupLocation::Directory { path: "/backups".to_owned() };
        let recipients = vec!["age1888888888888888888888888888888888888888888888888888q6lec4j".to_owned()];
        BackupSchedule {
            recipients,
            ..BackupSchedule::new(location, Duration::from_secs(self.pick([5, 3_600])))
        }
    }

    pub fn image(&mut self) -> Image {
        Image {
            name: format!("docker.io/library/{}-web:1", self.site),
            version: 0,
            created_at: Timestamp::ZERO,
            digest: format!("sha256:{}", self.text(64)),
            manifest_bytes: 1,
            total_bytes: 1,
            platform: specs::engine(0).platform,
            stack: Some(self.site.to_owned()),
            other_platforms: Vec::new(),
            is_private: false,
        }
    }

    pub fn deploy(&mut self) -> Option<DeployStack> {
        let is_preview = self.site == PREVIEW;
        if is_preview && !self.workload.has(Feature::Previews) {
            return None;
        }
        let mut volumes = VOLUMES.map(|name| self.name(name)).to_vec();
        volumes.extend(
            self.reaches_out
                .then(|| if self.site == SITES[0] { "app_eu_data" } else { "app_data" }.to_owned()),
        );
        let (mut web, mut db) = (self.site_spec("web"), self.site_spec("db"));
        db.task.container.mounts =
            volumes.iter().map(|name| volume_mount(name, &format!("/{name}"))).collect();
        if let Some((port, millis)) =
            self.with(Feature::Listeners, |it| (it.pick([5_432, 5_433]), it.pick([0, 1_500])))
        {
            db.task.container.args =
                Behaviour::Listens { port, after: Duration::from_millis(millis) }.arguments();
        }
        self.vary_web_service(&mut web);
        let mut spec = stack(self.site, &[&web, &db]);
        let schedule =
            self.with(Feature::Backups, Self::schedule).filter(|_| !is_preview && !self.reaches_out);
        let has_backups = schedule.is_some();
        let backups = schedule.map(|it| (self.name("data"), it)).into_iter().collect();
        let labels =
            || has_backups.then(|| (SCHEDULED_LABEL.to_owned(), String::new())).into_iter().collect();
        let volume = |name| VolumeSpec {
            name,
            labels: labels(),
            scope: VolumeScope::Single,
            warm_copies: 0,
            max_lag: None,
            host_path: None,
        };
        spec.volumes = volumes.into_iter().chain([self.name("spare")]).map(volume).collect();
        spec.networks = vec![NetworkSpec { name: self.name("net"), ..NetworkSpec::default() }];
        let secret = |name| CreateFile {
            kind: FileKind::Secret,
            name: self.name(name),
            labels: [].into(),
            content: FileContent("1".into()),
            is_template: false,
        };
        spec.files = ["key", "spare"].map(secret).into();
        let ttl = Duration::from_secs(self.pick([4, 20, 100_000]));
        let preview =
            is_preview.then(|| PreviewRequest { of: SITES[0].to_owned(), name: "pr1".to_owned(), ttl });
        let mut request =
            DeployStack { backups, preview, keep_failed: self.rarely().is_some(), ..deploy_request(&spec) };
        *request.client.tasks =
            self.with(Feature::TaskIntents, |it| it.task_intent(&mut request.spec)).unwrap_or_default();
        Some(request)
    }

    /// Also gives the database an anonymous volume.
    fn task_intent(&mut self, spec: &mut StackSpec) -> TaskIntent {
        let mut volume =
            VolumeSpec { name: self.name("cache"), labels: [].into(), ..spec.volumes[0].clone() };
        volume.labels.set_anonymous_owner(Some(&spec.services[1].name));
        spec.services[1].task.container.mounts.push(volume_mount(&volume.name, "/cache"));
        spec.volumes.push(volume);
        let mut some =
            || spec.services.iter().filter(|_| self.rarely().is_some()).map(|it| it.name.clone()).collect();
        let (recreate, renew_anonymous_volumes) = (some(), some());
        let defaults = CountDefaults { restart: RestartPolicy::default(), keep_unhealthy: false };
        TaskIntent {
            recreate,
            renew_anonymous_volumes,
            no_recreate: self.rarely().is_some(),
            allows_second_writer: false,
            replaces_docker: false,
            no_start: self.rarely().is_some(),
            exited: self.pick([ExitedPolicy::Keep, ExitedPolicy::Rerun, ExitedPolicy::Start]),
            other_count_defaults: spec
                .services
                .iter()
                .map(|it| (it.name.clone(), defaults.clone()))
                .collect(),
        }
    }

    fn site_spec(&mut self, name: &str) -> ServiceSpec {
        let mut spec = specs::plain_spec(&self.name(name), 1);
        let container = &mut spec.task.container;
        container.image.source = PullSource::Registry;
        container.networks = [(self.name("net"), [name.to_owned()].into())].into();
        let file = FileKey { kind: FileKind::Secret, name: self.name("key"), version: 0 };
        let target =
            FileTarget::Path { path: "/key".to_owned(), uid: 0, gid: 0, mode: 0o444, writable: false };
        container.files = vec![FileUse { file, target }];
        self.vary_task(&mut spec.task);
        spec
    }

    pub fn accept_mixed_data(&mut self) -> Option<AcceptMixedData> {
        let is_sent = self.rarely().is_some() || self.workload.mixed_sites.contains(self.site);
        is_sent.then(|| AcceptMixedData(self.discarding().name("db")))
    }

    /// Usually takes the next step, because independent draws would rarely come in order.
    pub fn verify_stack(&mut self) -> VerifyStack {
        let (ttl, has_passed) = (Duration::from_secs(30), self.pick([true, false]));
        let steps =
            [VerifyStep::CreateVolumes, VerifyStep::StartServices { ttl }, VerifyStep::Record { has_passed }];
        let copy = self.state.stacks.get(&Verification::copy_of_stack(self.site));
        let next = steps[copy.map_or(0, |it| it.revisions.len().min(2))];
        let step = self.rarely().map_or(next, |it| it.pick(steps));
        VerifyStack { name: self.site.to_owned(), step }
    }

    pub fn roll_back_stack(&mut self) -> RollbackStack {
        RollbackStack {
            name: self.site.to_owned(),
            to_revision: self.maybe(|_| 1),
            version: None,
            dry_run: false,
            keep_failed: false,
        }
    }

    pub fn remove_stack(&mut self) -> RemoveStack {
        let remove_volumes = self.maybe(|it| UndoOptions { id: None, purge: it.pick([true, false]) });
        if remove_volumes.is_some() || self.site == PREVIEW {
            self.discarding();
        }
        RemoveStack { name: self.site.to_owned(), remove_volumes }
    }

    pub fn run_container(&mut self) -> CreateService {
        let name = self.text(1);
        let mut spec = self.site_spec(&name);
        spec.labels
            .set_docker_container(Some(self.pick([DockerContainer::Keep, DockerContainer::AutoRemove])));
        spec.labels.set_held(self.rarely().is_some());
        spec.task.container.args =
            Behaviour::Exits { code: self.pick([0, 1]), after: Duration::from_secs(1) }.arguments();
        (spec.task.restart.condition, spec.task.restart.in_place) = (RestartCondition::None, true);
        (spec.task.container.networks, spec.task.container.files) = Default::default();
        CreateService { spec: Arc::new(spec), request_id: None }
    }

    pub fn update_service(&mut self) -> Option<UpdateService> {
        let service = self.service()?;
        let mut spec = ServiceSpec::clone(&service.spec);
        match self.rng.below(5) {
            0 | 1 => spec.stopped ^= true,
            2 => spec.mode = ServiceMode::Replicated { replicas: self.pick([0, 1]) },
            _ => self.vary_task(&mut spec.task),
        }
        Some(UpdateService {
            service: service.id.to_string(),
            version: service.version,
            spec: Arc::new(spec),
            all_at_once: false,
        })
    }

    pub fn roll_back_service(&mut self) -> Option<RollbackService> {
        let service = self.service()?;
        Some(RollbackService { service: service.id.to_string(), version: service.version, to_revision: None })
    }

    pub fn update_secret(&mut self) -> Option<UpdateFile> {
        let file = self.state.secrets.get(&self.name("key"))?;
        let (content, signal) = (Some(FileContent(self.text(8).into())), self.maybe(|_| "HUP".to_owned()));
        Some(UpdateFile {
            kind: file.kind,
            file: file.name.clone(),
            version: file.version,
            labels: file.labels.clone(),
            content,
            signal,
        })
    }

    pub fn create_volume(&self) -> CreateVolume {
        CreateVolume {
            name: self.name("spare"),
            labels: [].into(),
            scope: VolumeScope::Single,
            warm_copies: 0,
            driver_options: [].into(),
        }
    }

    pub fn move_volume(&mut self) -> Option<MoveVolume> {
        let (volume, node) = (self.volume()?.name.clone(), self.node()?.to_string());
        Some(MoveVolume {
            volume,
            node,
            max_pause: None,
            max_rate_bytes: None,
            force: false,
            adopt_copy: false,
        })
    }

    pub fn remove_copy(&mut self) -> Option<RemoveCopy> {
        let volume = self.volume()?;
        let node = volume.nodes.iter().find(|node| volume.owner.node != Some(**node))?.to_string();
        Some(RemoveCopy { volume: volume.name.clone(), node, undo: UndoOptions::default() })
    }

    pub fn set_host_path(&mut self) -> Option<SetVolumeHostPath> {
        let host_path = VolumeHostPath { node: self.node()?, path: self.path(), is_file: false };
        Some(SetVolumeHostPath { volume: self.name("spare"), host_path, dry_run: false })
    }

    pub fn set_fallback_files(&mut self) -> SetFallbackFiles {
        let file = FallbackFile { content: FileContent(self.text(8).into()), uid: 0, gid: 0, mode: 0o644 };
        SetFallbackFiles {
            volume: self.name("spare"),
            files: [("index.html".to_owned(), file)].into(),
            pin: self.rng.per_mille(300),
        }
    }

    pub fn restore_volume(&mut self) -> Option<AccessVolume> {
        let (volume, access) =
            (self.volume()?, self.pick([VolumeAccessKind::Import, VolumeAccessKind::Restore]));
        let hold = Some(AccessHold::New(self.text(20)));
        Some(AccessVolume {
            volume: volume.name.clone(),
            node: volume.owner.node?,
            access,
            target: Default::default(),
            hold,
        })
    }

    pub fn hold_volumes(&mut self) -> HoldVolumes {
        let operation = self.pick([VolumeOperation::Restore, VolumeOperation::Undo]);
        HoldVolumes {
            id: self.text(20),
            operation,
            volumes: VOLUMES.map(|it| self.name(it)).into(),
            arguments: Vec::new(),
            undone_ids: [].into(),
        }
    }
}
