//! Draws schedules, backups, damage and interruptions. A restore must bring back what `status --backups` and its dry run
//! announced, and `stack verify` must pass exactly if the restore is accepted.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::process::Stdio;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use swarm_tests::e2e::Cluster;

/// `db` does not stop while `/cache/busy` exists, so that a restore lasts until it is interrupted.
const COMPOSE: &str = "
x-swarm: {backup: {to: NAS, every: 1h, encrypt_to: KEY}}
services:
  db:
    image: busybox:1
    volumes: ['data:/v/data', './files:/v/files', /v/anonymous, 'cache:/cache']
    command: [sh, -c, 'trap \"while test -e /cache/busy; do sleep 0.1; done; exit\" TERM; sleep 1d & wait']
    stop_grace_period: 5m
    deploy: {update_config: {monitor: 300ms}}
  agent: {image: 'busybox:1', stop_signal: KILL, volumes: ['logs:/logs'], deploy: {mode: global, update_config: {monitor: 300ms}}}
volumes:
  data: {x-swarm: {backup: {every: EVERY}}}
  cache: {x-swarm: {backup: false}}
  logs:
";

#[test]
fn random_restores_bring_back_what_was_announced() {
    run_seeds(0..1);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn more_random_restores_bring_back_what_was_announced() {
    run_seeds(1..12);
}

fn run_seeds(default_seeds: Range<u64>) {
    let (seeds, generations) = super::selection(default_seeds, 3);
    let mut cluster = Cluster::start(1).with_busybox();
    let key = crate::stack_backups::shell(&cluster, "mkdir nas; age-keygen -o key; age-keygen -y key");
    for seed in seeds {
        println!("seed {seed}");
        let mut case = Case {
            cluster: &mut cluster,
            stack: format!("s{seed}"),
            random: StdRng::seed_from_u64(seed),
            contents: BTreeMap::new(),
        };
        case.deploy(&key);
        (0..generations).for_each(|it| case.back_up(it));
        case.check(seed);
    }
}

struct Case<'a> {
    cluster: &'a mut Cluster,
    stack: String,
    random: StdRng,
    /// What each backup contains, by its name.
    contents: BTreeMap<String, String>,
}

impl Case<'_> {
    fn deploy(&mut self, key: &str) {
        let (every, files) = (
            ["30m", "1h", "24h"].choose(&mut self.random).unwrap(),
            ["direct", "upload"].choose(&mut self.random).unwrap(),
        );
        fs::create_dir(self.cluster.path(&self.stack)).unwrap();
        let text =
            COMPOSE.replace("EVERY", every).replace("KEY", key).replace("NAS", &self.cluster.path("nas"));
        let file = self.cluster.write(&format!("{}/compose.yaml", self.stack), text);
        self.cluster.ctl_ok(&["up", "-d", "-f", &file, "--project-files", files]);
        self.cluster.wait_stdout("volume backups --format {{.Last}}", |it| it.matches("ago").count() == 3);
    }

    fn volumes(&self) -> Vec<String> {
        self.cluster.ctl_ok("volume backups -q").lines().map(str::to_owned).collect()
    }

    fn write(&self, content: &str) {
        self.cluster
            .ctl_ok(&format!("exec {}_db sh -c 'for v in /v/*; do echo {content} > $v/f; done'", self.stack));
    }

    fn back_up(&mut self, generation: usize) {
        self.write(&generation.to_string());
        self.cluster.ctl_ok(&format!("volume backup {}_data", self.stack));
        let volume = self.volumes().choose(&mut self.random).unwrap().clone();
        let name =
            self.cluster.ctl_ok(&["volume", "backups", "-q", &volume]).lines().last().unwrap().to_owned();
        let path = |extension| self.cluster.path(&format!("nas/{volume}/{name}.{extension}"));
        match self.random.random_range(0..7) {
            _ if generation == 0 => Ok(()),
            0 | 1 => fs::remove_file(path("tar.zst.age")),
            2 | 3 => fs::write(path("unverified"), ""),
            4 => fs::write(path("tar.zst.age"), "damaged"),
            _ => Ok(()),
        }
        .unwrap();
        self.contents.insert(name, generation.to_string());
    }

    fn check(&mut self, seed: u64) {
        self.write("present");
        let (stack, key) = (self.stack.clone(), format!("--identity '{}'", self.cluster.path("key")));
        let restore = format!("stack restore {stack} --allow-partial --yes {key}");
        let (dry_run, verify) = (
            self.cluster.ctl(&format!("{restore} --dry-run")),
            self.cluster.ctl(&format!("stack verify {stack} {key}")),
        );
        assert_eq!(verify.code, dry_run.code, "{verify:?} {dry_run:?}");
        let status = self
            .cluster
            .ctl_ok("status --backups --format '{{.Data}} {{.BackedUpAt}} {{.VerificationPassed}}'");
        let mut expected = String::new();
        for volume in self.volumes() {
            let name = dry_run
                .stdout
                .split_once(&format!("{volume}  from backup "))
                .unwrap()
                .1
                .split(' ')
                .next()
                .unwrap();
            let all =
                self.cluster.ctl_ok(&["volume", "backups", &volume, "--format", "{{.Name}} {{.CreatedAt}}"]);
            let at = all.lines().find_map(|it| it.strip_prefix(name)).unwrap();
            assert!(
                status.contains(&format!("volume {volume}{at} {}", verify.code == 0)),
                "{status} {dry_run:?}"
            );
            expected += &format!("{}\n", if dry_run.code == 0 { &self.contents[name] } else { "present" });
        }
        if dry_run.code == 0 && seed % 3 != 2 {
            self.interrupt(&restore, (seed % 3 == 1).then_some(&key));
        } else {
            assert_eq!(self.cluster.ctl(&restore).code, dry_run.code);
        }
        self.cluster
            .wait_output(1, &format!("exec {stack}_db sh -c 'cat /v/*/f'"), |it| it.stdout == expected);
        self.cluster.ctl_ok(&["stack", "rm", "--volumes", &stack]);
        self.volumes()
            .iter()
            .for_each(|it| drop(self.cluster.ctl_ok(&["volume", "backup", it, "--stop-schedule"])));
    }

    /// Kills the client. With `key`, it also restarts the manager, and follows the advice of `status`.
    fn interrupt(&mut self, restore: &str, key: Option<&String>) {
        self.cluster.ctl_ok(&format!("exec {}_db touch /cache/busy", self.stack));
        let mut client = self.cluster.ctl_command(1, restore).stdout(Stdio::null()).spawn().unwrap();
        self.cluster.wait_output(1, "status", |it| it.stdout.contains("is being restored"));
        client.kill().and_then(|()| client.wait()).unwrap();
        if key.is_some() {
            self.cluster.restart_daemon(1);
        }
        fs::remove_file(self.cluster.data(1).join(format!("volumes/{}_cache/busy", self.stack))).unwrap();
        if let Some(key) = key {
            self.cluster.wait_text(1, "status", 1, "--resume");
            let status = self.cluster.ctl("status").stdout;
            let id = status.split_once("--resume ").unwrap().1.split(' ').next().unwrap();
            let wrong = swarm_test_support::run_bounded(&mut std::process::Command::new("age-keygen"))
                .unwrap()
                .stdout;
            let wrong = self.cluster.write("wrong.key", wrong);
            self.cluster.ctl(&["volume", "restore", "--resume", id, "--identity", &wrong]).assert_code(1);
            assert!(self.cluster.ctl("status").stdout.contains("--resume"));
            self.cluster.ctl_ok(&format!("volume restore --resume {id} {key}"));
        }
    }
}
