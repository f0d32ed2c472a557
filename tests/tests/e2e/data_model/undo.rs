//! Runs random commands that remove or replace the data of two stacks, with marker files in and around that data.
//!
//! No file outside the named target may change. Every file that a step removed must come back with the printed undo
//! command, unless the step reported that it was purged.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use swarm_tests::e2e::{Cluster, Output};

use super::site::{Arrangement, Files, Site, Stack, write};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    DownVolumes,
    Remove,
    Import,
    Restore,
    StackRestore,
}

#[test]
fn random_removals_spare_other_data_and_can_be_undone() {
    run_seeds(0..1);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn random_removals_can_be_undone_in_the_other_arrangements() {
    run_seeds(1..3);
}

fn run_seeds(default_seeds: Range<u64>) {
    let mut steps = [Step::DownVolumes, Step::Remove, Step::Import, Step::Restore, Step::StackRestore];
    let (seeds, count) = super::selection(default_seeds, steps.len());
    let mut cluster = Cluster::start(2).with_busybox();
    for seed in seeds {
        let (mut random, arrangement) = (StdRng::seed_from_u64(seed), Arrangement::from_seed(seed));
        let site = Site::new(&cluster, seed, &mut random);
        println!("SWARM_DATA_SEEDS={seed} SWARM_DATA_STEPS={count}: {arrangement:?} {:?}", site.stacks);
        steps.sort_by_key(|step| *step as u8);
        steps.shuffle(&mut random);
        let mut run = UndoRun { cluster: &mut cluster, site, arrangement, random, markers: 0 };
        run.for_each_stack("up");
        run.plant_markers();
        run.for_each_stack(&format!("volume backup STACK_db --to {}", run.site.backups.display()));
        steps.iter().cycle().take(count).for_each(|step| run.step(*step));
        run.for_each_stack("down --volumes --purge");
        let volumes: Vec<String> = run.site.volumes(run.cluster).into_keys().collect();
        run.cluster.ctl_ok(&format!("volume rm --purge {}", volumes.join(" ")));
        run.cluster.ctl_ok("volume trash --purge --force");
    }
    assert_eq!(cluster.ctl_ok("volume trash --format '{{.Volume}}'"), "");
    cluster.finish();
}

struct UndoRun<'a> {
    cluster: &'a mut Cluster,
    site: Site,
    arrangement: Arrangement,
    random: StdRng,
    markers: usize,
}

impl UndoRun<'_> {
    fn run(&self, stack: &Stack, line: &str) -> Output {
        let line = line.replace("STACK", &stack.name);
        let mut command = self.cluster.ctl_command(1, &line);
        let mode = if stack.is_on_laptop { "upload" } else { "auto" };
        let output = Output::of(command.current_dir(&stack.directory).env("SWARMCTL_PROJECT_FILES", mode));
        println!("  {}: {line}: exit {}", stack.name, output.code);
        output
    }

    fn for_each_stack(&self, line: &str) {
        for stack in &self.site.stacks {
            self.run(stack, line).assert_code(0);
        }
    }

    /// Returns the volumes.
    fn plant_markers(&mut self) -> BTreeMap<String, PathBuf> {
        self.markers += 1;
        let volumes = self.site.volumes(self.cluster);
        volumes.values().for_each(|it| write(&it.join(format!("marker-{}", self.markers)), "data"));
        self.site
            .stacks
            .iter()
            .for_each(|it| write(&it.directory.join(format!("foreign/{}", self.markers)), "work"));
        volumes
    }

    fn files(&self, owners: &BTreeMap<String, PathBuf>) -> Files {
        self.site.files(&self.site.volumes(self.cluster), owners)
    }

    fn step(&mut self, step: Step) {
        let is_first = self.random.random_ratio(2, 3);
        let (stack, owners) = (self.site.stacks[usize::from(!is_first)].clone(), self.plant_markers());
        let own: Vec<&String> =
            owners.keys().filter(|it| it.starts_with(&stack.name) && !it.ends_with("conf")).collect();
        let (named, from) = (format!("{}_db", stack.name), self.site.backups.display());
        let volume = *own.choose_weighted(&mut self.random, |it| if **it == named { 1 } else { 3 }).unwrap();
        let (first, line, targets) = match step {
            Step::DownVolumes => (None, "down --volumes".to_owned(), vec![&named]),
            Step::Remove => (Some("down"), format!("volume rm {volume}"), vec![volume]),
            Step::Import => {
                (Some("stop"), format!("volume import --force {volume} ../archive.tar"), vec![volume])
            }
            Step::Restore => {
                (Some("stop"), format!("volume restore --force {volume} --from {from}"), vec![volume])
            }
            Step::StackRestore => (None, format!("stack restore STACK --yes --from {from}"), own),
        };
        let (before, purge) = (self.site.files(&owners, &owners), self.random.random_ratio(1, 6));
        if let Some(first) = first {
            self.run(&stack, first).assert_code(0);
        }
        let output = self.run(&stack, &(line + if purge { " --purge" } else { "" }));
        let changed = differences(&before, &self.files(&owners));
        let is_removal = matches!(step, Step::DownVolumes | Step::Remove);
        let may_change = |(volume, path): &(String, PathBuf)| {
            output.code == 0 && targets.contains(&volume) && !(is_removal && path.is_absolute())
        };
        assert!(changed.iter().all(may_change), "{changed:?} changed: {output:?}");
        if output.code != 0 {
            let is_own_nesting = self.arrangement == Arrangement::NestedMounts && step == Step::StackRestore;
            let is_shared = step == Step::StackRestore && output.stderr.contains("uses the same data");
            let is_foreign =
                is_first && !self.arrangement.is_only_data() && output.stderr.contains("it holds");
            assert!(
                (is_shared || is_foreign) && !is_own_nesting && !output.stderr.contains("Stopping"),
                "{output:?}"
            );
        } else if !is_removal || !owners[targets[0]].starts_with(&self.site.root) {
            assert!(!changed.is_empty() && output.stderr.contains("was purged") == purge, "{output:?}");
            if !purge {
                self.undo(&stack, &output, &before, &owners);
            }
        }
        self.run(&stack, "up").assert_code(0);
    }

    fn undo(&mut self, stack: &Stack, output: &Output, before: &Files, owners: &BTreeMap<String, PathBuf>) {
        if self.random.random_ratio(1, 12) {
            self.cluster.crash_host(1);
            self.cluster.restart(1);
            (1..=2).for_each(|node| self.cluster.wait_node(node, "Ready"));
        }
        let is_redeployed = self.random.random();
        if is_redeployed {
            self.run(stack, "up").assert_code(0);
            if stack.is_on_laptop {
                let node =
                    1 + u16::from(owners[&format!("{}_db", stack.name)].starts_with(self.cluster.data(1)));
                self.run(stack, &format!("volume move STACK_db node-{node}")).assert_code(0);
            }
        }
        if is_redeployed && self.arrangement == Arrangement::OwnDisk {
            self.run(stack, "exec STACK_db sh -c 'rm -rf /data/.swarm-trash-*/*'").assert_code(0);
        }
        let replaced = self.files(owners);
        let line = if self.random.random() { printed_undo(output) } else { "volume undo --stack STACK" };
        let undone = self.run(stack, line);
        assert_eq!((undone.code, differences(before, &self.files(owners))), (0, Vec::new()), "{undone:?}");
        if is_redeployed && self.random.random() {
            let redone = self.run(stack, printed_undo(&undone));
            assert_eq!(
                (redone.code, differences(&replaced, &self.files(owners))),
                (0, Vec::new()),
                "{redone:?}"
            );
        }
    }
}

fn printed_undo(output: &Output) -> &str {
    let printed = output.stderr.lines().find_map(|line| line.split_once("to undo: swarmctl "));
    printed.unwrap_or_else(|| panic!("no undo command: {output:?}")).1
}

fn differences(one: &Files, other: &Files) -> Vec<(String, PathBuf)> {
    one.keys().chain(other.keys()).filter(|key| one.get(*key) != other.get(*key)).cloned().collect()
}
