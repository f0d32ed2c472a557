//! A laptop in its own network namespace, whose link to node 1 has a delay and can be cut.

mod wire;

use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::servers::write_executable;
use super::{Cluster, KillOnDrop, Laptop, Output, binary, ensure, eventually};
use wire::Wire;

const SETUP: &str = "the laptop and its link can be set up";
const ADDRESS: &str = "192.0.2.2";

pub struct FarLaptop {
    netns: OwnedFd,
    wire: Arc<Mutex<Wire>>,
    home: PathBuf,
    sshd: Option<KillOnDrop>,
}

impl FarLaptop {
    /// The laptop's current context uses TLS.
    pub fn connect(cluster: &Cluster) -> Self {
        Laptop::connect(cluster, "far", "admin");
        let netns = swarm_network::loopback_only_netns().expect(SETUP);
        let create = |name| tun::create(tun::configure().tun_name(name).mtu(wire::MTU)).expect(SETUP);
        let wire =
            cluster.network().run_in_node(1, || Wire::join(create("laptop"), create("far"))).expect(SETUP);
        let laptop = Self { netns, wire, home: cluster.directory().join("far"), sshd: None };
        let (netns, node) = (laptop.netns_path(), cluster.address(1));
        cluster.run_on(1, &format!("ip link set laptop netns {netns} && ip link set far txqueuelen 20000 up && ip route add {ADDRESS} dev far"));
        laptop.ok(&format!(
            "ip link set laptop txqueuelen 20000 up; ip address add {ADDRESS} peer {node} dev laptop"
        ));
        write_executable(
            &laptop.home.join("bin/swarmctl"),
            &format!("#!/bin/sh\nexec '{}' \"$@\"\n", binary("swarmctl").display()),
        );
        laptop
    }

    /// Makes node 1 reachable as the SSH host `server` and as the context `ssh`. There, `docker` uses `docker_socket`.
    pub fn add_ssh(&mut self, cluster: &Cluster, docker_socket: &Path) {
        let (home, node) = (self.home.display(), cluster.address(1));
        let programs = [
            ("server/local/bin/swarmctl", format!("'{}'", binary("swarmctl").display())),
            ("server/local/bin/docker", format!("/usr/bin/docker -H 'unix://{}'", docker_socket.display())),
            (
                "bin/ssh",
                format!(
                    "/usr/bin/ssh -F /dev/null -o HostName={node} -o IdentityAgent=none -i '{home}/key' -o 'UserKnownHostsFile={home}/known'"
                ),
            ),
        ];
        for (path, command) in programs {
            write_executable(&self.home.join(path), &format!("#!/bin/sh\nexec {command} \"$@\"\n"));
        }
        self.ok("ssh-keygen -q -t ed25519 -N '' -f key; echo \"* $(cat key.pub)\" >known");
        let mut command = Command::new("unshare");
        command.args(["--mount", "--uts", "sh", "-c", include_str!("servers/boot.sh"), "sh"]);
        command.arg(&self.home).arg("server").stdin(Stdio::null());
        self.sshd = Some(KillOnDrop(cluster.network().spawn(1, &mut command).expect(SETUP)));
        eventually("sshd listens", || {
            let output = Output::of(&mut self.shell("ssh server true"));
            ensure(output.code == 0, output.stderr)
        });
        self.ok(&format!(
            "ssh server \"mkdir /run/swarm; ln -s '{}' /run/swarm/swarmd.sock\"",
            cluster.socket(1).display()
        ));
        self.ok("swarmctl context create ssh --ssh root@server; swarmctl context use prod");
    }

    fn netns_path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.netns.as_raw_fd())
    }

    /// The working directory of the laptop's commands.
    pub fn home(&self) -> &Path {
        &self.home
    }

    pub fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={}", self.netns_path()))
            .args(["sh", "-ec", script])
            .current_dir(&self.home);
        command
            .env_clear()
            .env("HOME", &self.home)
            .env("XDG_CONFIG_HOME", &self.home)
            .env("SWARMCTL_PROJECT_FILES", "upload");
        command.env(
            "PATH",
            format!("{}/bin:{}", self.home.display(), std::env::var("PATH").expect("PATH is set")),
        );
        command
    }

    /// Returns the stdout of a script that must succeed.
    #[track_caller]
    pub fn ok(&self, script: &str) -> String {
        let output = Output::of(&mut self.shell(script));
        assert_eq!(output.code, 0, "{script}: {output:?}");
        output.stdout
    }

    pub fn set_round_trip(&self, time: Duration) {
        self.wire.lock().round_trip = time;
    }

    /// Runs a command whose laptop vanishes after `turns` exchanges with the node. Returns false if it ended before that.
    pub fn vanish_during(&self, command: &str, turns: u32) -> bool {
        self.wire.lock().turns_left = Some(turns);
        let mut child = KillOnDrop(
            self.shell(&format!("exec env {command} </dev/null >/dev/null 2>&1")).spawn().expect(SETUP),
        );
        eventually("the link is cut or the command ends", || {
            ensure(
                self.wire.lock().turns_left.is_none() || child.0.try_wait().expect(SETUP).is_some(),
                command,
            )
        });
        self.wire.lock().turns_left.take().is_none()
    }
}
