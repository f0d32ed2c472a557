//! Runs seeded random sequences of Compose commands, and checks that a service never silently loses access to its data.
//!
//! After each step, the service must see every marker file that was written to the storage of its paths. It then writes
//! new markers. A rejected step must change nothing. See "Data model test" in `docs/internals/testing.md`.

mod api;
mod project;
mod restores;
mod site;
mod steps;
mod undo;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

use api::DeployedState;
use project::{Mapping, PLAIN_IMAGE, Project, STACK, Storage, VOLUME_IMAGE};
use steps::{Edit, Step};
use swarm_tests::e2e::{Arguments, Cluster, Output, busybox_image, eventually};

const DEFAULT_STEPS: usize = 18;
/// Rejecting every step would trivially lose no data, so at most one step in this many may be rejected.
const STEPS_PER_REJECTION: usize = 3;
const EXIT_REJECTED: i32 = 1;
const EXIT_ROLLED_BACK: i32 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientLocation {
    OnNode,
    OnLaptop,
}

#[test]
fn random_steps_from_a_node_keep_the_data_visible() {
    run_seeds(ClientLocation::OnNode, 5);
}

#[test]
fn random_steps_from_a_laptop_keep_the_data_visible() {
    run_seeds(ClientLocation::OnLaptop, 2);
}

/// Returns the seeds to run, and the number of steps for each.
fn selection(default_seeds: Range<u64>, default_steps: usize) -> (Range<u64>, usize) {
    let number = |text: &str| text.parse::<u64>().expect("SWARM_DATA_SEEDS is N or FIRST..END");
    let seeds = match std::env::var("SWARM_DATA_SEEDS") {
        Ok(text) => match text.split_once("..") {
            Some((first, end)) => number(first)..number(end),
            None => number(&text)..number(&text) + 1,
        },
        Err(_) => default_seeds,
    };
    assert!(!seeds.is_empty(), "SWARM_DATA_SEEDS selects no seed");
    let count = std::env::var("SWARM_DATA_STEPS");
    let count = count.map_or(default_steps, |text| text.parse().expect("SWARM_DATA_STEPS is a number"));
    (seeds, count)
}

fn run_seeds(client: ClientLocation, default_seed: u64) {
    let (seeds, count) = selection(default_seed..default_seed + 1, DEFAULT_STEPS);
    for seed in seeds {
        // The test runner shows this output if the test fails.
        println!("{client:?}: SWARM_DATA_SEEDS={seed} SWARM_DATA_STEPS={count}");
        let mut run = ModelRun::start(client);
        for step in steps::generate(seed, count) {
            if run.deployed.service().is_none() && step.needs_stack() {
                run.step(Step::Up(Edit::None));
            }
            run.step(step);
        }
        run.finish();
    }
}

struct ModelRun {
    cluster: Cluster,
    client: ClientLocation,
    root: PathBuf,
    /// The project files of the last accepted deployment.
    project: Project,
    deployed: DeployedState,
    /// The storage that the service must have at each path. Only the user's own edits remove a path.
    mapping: Mapping,
    markers: BTreeMap<Storage, BTreeSet<String>>,
    steps: usize,
    rejections: usize,
}

impl ModelRun {
    fn start(client: ClientLocation) -> Self {
        let cluster = Cluster::start(1);
        let (root, project) = (cluster.directory().join(STACK), Project::new());
        let directory = root.join(project.directory());
        fs::create_dir_all(directory.join("sub")).expect("the directory is created");
        fs::write(directory.join("initial"), "1").expect("the file is written");
        fs::write(root.join("Dockerfile"), format!("FROM {PLAIN_IMAGE}\nVOLUME /image\n"))
            .expect("the file is written");
        cluster.load(&busybox_image(PLAIN_IMAGE));
        cluster.ctl_ok(&format!("image build -t {VOLUME_IMAGE} '{}'", root.display()));
        let (deployed, mapping, markers) = (DeployedState::read(&cluster), Mapping::new(), BTreeMap::new());
        let mut run =
            Self { cluster, client, root, project, deployed, mapping, markers, steps: 0, rejections: 0 };
        run.step(Step::Up(Edit::None));
        let local = file_names(&directory);
        let is_on_node = client == ClientLocation::OnNode;
        assert_eq!(run.markers[&Storage::Directory].is_subset(&local), is_on_node, "{local:?}");
        run
    }

    fn step(&mut self, step: Step) {
        self.steps += 1;
        println!("{:3} {step:?}", self.steps);
        let output = self.perform(step);
        let before = std::mem::replace(&mut self.deployed, DeployedState::read(&self.cluster));
        if output.code == EXIT_REJECTED && step.may_be_rejected() {
            println!("    refused: {}", output.stderr.trim_end().replace('\n', "\n    "));
            assert_eq!(self.deployed, before, "a refused step changed the cluster");
            self.rejections += 1;
        } else {
            let expected = if matches!(step, Step::FailedUp(_)) { EXIT_ROLLED_BACK } else { 0 };
            assert_eq!(output.code, expected, "{output:?}");
            self.update_model(step, &before);
        }
        if self.deployed.should_run() {
            self.check_and_write_markers(&output);
        }
    }

    fn perform(&mut self, step: Step) -> Output {
        let service = self.deployed.service().map(|spec| spec.name.clone()).unwrap_or_default();
        match step {
            Step::Up(edit) => self.deploy(edit, false, |run| run.run("up")),
            Step::FailedUp(edit) => self.deploy(edit, true, |run| run.run("up")),
            Step::UpScaled(replicas) => {
                let scale = format!("{}={replicas}", self.project.short_service());
                self.deploy(Edit::None, false, |run| run.run(&["up", "--scale", &scale]))
            }
            Step::ConfirmedRename => self.deploy(Edit::RenameService, false, |run| run.run_confirmed("up")),
            Step::ConfirmedScale => {
                let scale = format!("{}=2", self.project.short_service());
                self.deploy(Edit::None, false, |run| run.run_confirmed(&["up", "--scale", &scale]))
            }
            Step::Scale(replicas) => self.run(&format!("service scale {service}={replicas}")),
            Step::Down => self.run("down"),
            Step::DownVolumes => self.run("down --volumes"),
            Step::Stop => self.run("stop"),
            Step::Start => self.run("start"),
            Step::Restart => self.run(&["restart", &service]),
            Step::StackRollback => self.run("stack rollback"),
            Step::ServiceRollback => self.run(&["service", "rollback", &service]),
            Step::Reboot | Step::PowerCut => {
                if step == Step::Reboot {
                    self.cluster.shut_down_host(1);
                } else {
                    self.cluster.crash_host(1);
                }
                self.cluster.restart(1);
                self.cluster.wait_node(1, "Ready");
                Output { code: 0, stdout: String::new(), stderr: String::new() }
            }
        }
    }

    fn ctl(&self, arguments: impl Arguments) -> Command {
        let mut command = self.cluster.ctl_command(1, arguments);
        let files = if self.client == ClientLocation::OnNode { "auto" } else { "upload" };
        command.current_dir(&self.root).env("SWARMCTL_PROJECT_FILES", files);
        command
    }

    fn run(&self, arguments: impl Arguments) -> Output {
        Output::of(&mut self.ctl(arguments))
    }

    /// Repeats a command with the confirmation options that its error messages suggest.
    fn run_confirmed(&self, arguments: impl Arguments) -> Output {
        let mut options: Vec<String> = Vec::new();
        loop {
            let output = Output::of(self.ctl(arguments).args(&options));
            let words: Vec<_> = output.stderr.split_whitespace().map(str::to_owned).collect();
            let printed =
                words.windows(2).filter(|pair| pair[0] == "--unmount-volume" && !options.contains(&pair[1]));
            let printed: Vec<_> = printed.flatten().cloned().collect();
            if output.code != EXIT_REJECTED || printed.is_empty() {
                return output;
            }
            options.extend(printed);
        }
    }

    /// Edits the project and runs `up`. A rejected edit is undone, as a user would do.
    fn deploy(&mut self, edit: Edit, fails: bool, up: impl FnOnce(&Self) -> Output) -> Output {
        let mut edited = edit.applied_to(&self.project);
        edited.version += u32::from(fails);
        let rename = |from: &Project, to: &Project| {
            fs::rename(self.root.join(from.directory()), self.root.join(to.directory())).expect("a rename");
        };
        rename(&self.project, &edited);
        edited.write(&self.root, fails);
        let output = up(self);
        if output.code == EXIT_REJECTED {
            rename(&edited, &self.project);
        } else {
            self.follow_edit(edited, fails);
        }
        self.project.write(&self.root, false);
        output
    }

    fn follow_edit(&mut self, edited: Project, is_rolled_back: bool) {
        // A directory that was renamed while it was not mounted cannot be linked to its earlier name.
        if edited.directory != self.project.directory && self.client == ClientLocation::OnLaptop {
            let mapping = &self.mapping;
            self.markers
                .retain(|storage, _| !storage.is_in_project() || mapping.values().any(|it| it == storage));
        }
        if !is_rolled_back {
            // Changing the image must not unmount the previous image's `VOLUME`.
            let kept = self.mapping.remove_entry("/image").filter(|(_, it)| *it == edited.image_storage());
            self.mapping = edited.mapping().into_iter().chain(kept).collect();
        }
        self.project = edited;
    }

    fn update_model(&mut self, step: Step, before: &DeployedState) {
        let name = |deployed: &DeployedState| deployed.service().map(|spec| spec.name.clone());
        if step == Step::DownVolumes {
            self.markers.retain(|storage, _| storage.is_in_project());
            self.mapping.retain(|_, storage| storage.is_in_project());
        }
        if step == Step::ConfirmedScale {
            self.mapping.retain(|_, storage| !matches!(storage, Storage::Anonymous { .. }));
        }
        // Several replicas have per-task anonymous volumes. That needs no confirmation while those paths hold no data.
        if matches!(step, Step::UpScaled(2..)) {
            let has_data = |storage: &Storage| self.markers.get(storage).is_some_and(|it| !it.is_empty());
            self.mapping.retain(|_, it| !matches!(it, Storage::Anonymous { .. }) || has_data(it));
        }
        // The rollback of a rename removes one service and creates another. The next `up` must bring the data back.
        if step == Step::StackRollback && name(before) != name(&self.deployed) {
            self.mapping.clear();
        }
    }

    fn check_and_write_markers(&mut self, step_output: &Output) {
        let service = self.deployed.service().map_or("", |spec| &spec.name);
        let marker = |target: &str| format!("marker-{}-{}", self.steps, &target[1..]);
        let commands = self.mapping.keys().map(|target| {
            format!("echo {target} $(ls {target} 2>/dev/null); echo written > {target}/{}", marker(target))
        });
        let script = commands.chain(["true".to_owned()]).collect::<Vec<_>>().join("; ");
        let listing = eventually("the first replica runs a command", || {
            let output = self.cluster.ctl(&["exec", &format!("{service}.1"), "sh", "-c", &script]);
            if output.code == 0 { Ok(output) } else { Err(format!("{output:?}")) }
        });
        assert_eq!(listing.stdout.lines().count(), self.mapping.len(), "{listing:?}");
        for ((target, storage), line) in self.mapping.iter().zip(listing.stdout.lines()) {
            let expected = self.markers.entry(storage.clone()).or_default();
            let lost: Vec<_> =
                expected.iter().filter(|name| !line.split(' ').any(|it| it == *name)).collect();
            assert!(
                lost.is_empty(),
                "{target} ({storage:?}) lost {lost:?}: {listing:?}\nafter {step_output:?}"
            );
            expected.insert(marker(target));
        }
        assert_eq!(listing.stderr, "", "a data path is not writable after {step_output:?}");
    }

    /// Ends the run, and checks that data that is no longer mounted is still on disk.
    fn finish(mut self) {
        self.step(Step::Up(Edit::None));
        let mut on_disk = file_names(&self.root);
        on_disk.extend(file_names(&self.cluster.data(1).join("volumes")));
        for (storage, markers) in &self.markers {
            assert!(markers.is_subset(&on_disk), "{storage:?} was deleted: {markers:?}");
        }
        let (rejections, steps) = (self.rejections, self.steps);
        assert!(rejections * STEPS_PER_REJECTION <= steps, "{rejections} of {steps} steps were refused");
        self.cluster.finish();
    }
}

/// The names of all entries below `directory`.
fn file_names(directory: &Path) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for entry in fs::read_dir(directory).expect("the directory is readable").flatten() {
        names.insert(entry.file_name().to_string_lossy().into_owned());
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            names.extend(file_names(&entry.path()));
        }
    }
    names
}
