//! Blank servers with a real sshd and a script in place of systemd, and a client machine that can log in to them.
//!
//! If `SWARM_SERVER_TOOLS` names a directory with `sudo` and other programs, they replace those of the servers, and the
//! client logs in as a user who needs `sudo`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use swarm_test_support::run_bounded;

use super::{Cluster, KillOnDrop, Laptop, Options, SmallDisk, binary, eventually};

const SETUP: &str = "the files and programs of the test servers are usable";
const BOOT_SCRIPT: &str = concat!(include_str!("servers/overlays.sh"), include_str!("servers/boot.sh"));

pub struct Servers {
    /// Declared first, so that the servers are killed before the cluster is removed.
    sshd: Vec<KillOnDrop>,
    /// Holds the packages and installations. On a disk, their gigabytes of synced writes would stall other tests.
    _memory: SmallDisk,
    /// The program that [`Self::package`] installs as swarmd.
    packaged_daemon: PathBuf,
    pub cluster: Cluster,
    pub laptop: Laptop,
}

impl Servers {
    /// Starts servers named `s1`, `s2` and so on. The client does not have their host keys yet.
    pub fn start(count: u16) -> Self {
        let cluster =
            Cluster::with(Options { nodes: count, unformed: true, in_memory: true, ..Options::default() });
        let directory = cluster.directory().join("ssh");
        fs::create_dir(&directory).expect(SETUP);
        let _memory = SmallDisk::in_memory(&directory).expect(SETUP);
        let mut servers = Self {
            laptop: Laptop::new(&cluster, "laptop"),
            _memory,
            packaged_daemon: binary("swarmd"),
            cluster,
            sshd: Vec::new(),
        };
        servers.shell("ssh-keygen -q -t ed25519 -N '' -f key");
        let root = servers.path("").display().to_string();
        // swarmctl must verify host keys in spite of this configuration.
        let mut config = format!(
            "User root\nIdentityFile {root}key\nUserKnownHostsFile {root}known_hosts\nStrictHostKeyChecking no\n\
             Ciphers aes128-gcm@openssh.com\n"
        );
        for number in 1..=count {
            config += &format!("Host s{number}\nHostName {}\n", servers.cluster.address(number));
            servers.boot(number);
        }
        let user = if Self::has_other_tools() { "ubuntu" } else { "root" };
        fs::write(servers.path("laptop_config"), format!("User {user}\n{config}")).expect(SETUP);
        fs::write(servers.path("config"), config).expect(SETUP);
        let ssh = format!(
            "#!/bin/sh\necho \"$@\" >>{root}commands\nexec /usr/bin/ssh -F {root}laptop_config \"$@\"\n"
        );
        write_executable(&servers.cluster.directory().join("laptop/bin/ssh"), &ssh);
        servers
    }

    /// Whether `SWARM_SERVER_TOOLS` replaces programs of the servers.
    pub fn has_other_tools() -> bool {
        std::env::var_os("SWARM_SERVER_TOOLS").is_some_and(|it| !it.is_empty())
    }

    /// `sha256sum` dominates the installation time of a debug build. OpenSSL uses the processor's SHA instructions.
    #[must_use]
    pub fn with_fast_checksums(self) -> Self {
        if Self::has_other_tools() {
            return self;
        }
        for number in 1..=self.cluster.network().node_count() {
            write_executable(
                &self.local_path(number, "sbin/sha256sum"),
                "#!/bin/sh\nexec openssl dgst -sha256 -r\n",
            );
        }
        self
    }

    /// Packages a small program that runs this build's swarmd and forwards signals to it, for a test with many uploads.
    /// A script would not do, because an installation checks the executable of the service's process.
    #[must_use]
    pub fn with_launcher(mut self) -> Self {
        self.packaged_daemon = self.shell("command -v timeout").trim().into();
        let launch = format!("exec swarmd --foreground 0 '{}'", binary("swarmd").display());
        for number in 1..=self.cluster.network().node_count() {
            let start = self.local_path(number, "start");
            fs::write(&start, fs::read_to_string(&start).expect(SETUP).replace("exec swarmd", &launch))
                .expect(SETUP);
        }
        self
    }

    /// Makes `cat` print the number of a server's reboots as its boot ID, because the servers share one kernel.
    #[must_use]
    pub fn with_boot_ids(self) -> Self {
        let cat = "#!/bin/sh\n[ \"$*\" != /proc/sys/kernel/random/boot_id ] || exec wc -l /usr/local/boots\n\
                   exec /bin/cat \"$@\"\n";
        for number in 1..=self.cluster.network().node_count() {
            write_executable(&self.local_path(number, "sbin/cat"), cat);
            fs::write(self.local_path(number, "boots"), "").expect(SETUP);
        }
        self
    }

    fn boot(&mut self, number: u16) {
        self.cluster.terminate(number);
        let cluster = &self.cluster;
        write_executable(&self.local_path(number, "sbin/systemctl"), include_str!("servers/systemctl.sh"));
        let start = format!(
            "[ ! -e /usr/local/broken ] && exec swarmd --data-dir {} --cgroup-parent {} >>{} 2>&1",
            cluster.data(number).display(),
            cluster.cgroup_parent(number),
            cluster.log(number).display()
        );
        fs::write(self.local_path(number, "start"), start).expect(SETUP);
        let mut command = Command::new("unshare");
        command.args(["--mount", "--uts", "sh", "-c", BOOT_SCRIPT, "sh"]);
        command.arg(self.path("")).arg(format!("s{number}")).stdin(Stdio::null());
        self.sshd.push(KillOnDrop(cluster.network().spawn(number, &mut command).expect(SETUP)));
        eventually("sshd listens", || {
            std::net::TcpStream::connect(cluster.endpoint(number, 22)).map_err(|error| error.to_string())
        });
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.cluster.directory().join("ssh").join(name)
    }

    /// A path in a server's /usr/local.
    pub fn local_path(&self, number: u16, name: &str) -> PathBuf {
        self.path(&format!("s{number}/local/{name}"))
    }

    pub fn daemon_pid(&self, number: u16) -> String {
        fs::read_to_string(self.local_path(number, "pid")).expect(SETUP).trim().to_owned()
    }

    /// The number of SSH logins to a server so far.
    pub fn logins(&self, server: &str) -> usize {
        fs::read_to_string(self.path(&format!("{server}/sshd.log")))
            .expect(SETUP)
            .matches("Accepted ")
            .count()
    }

    pub fn shell(&self, script: &str) -> String {
        let output =
            run_bounded(Command::new("sh").args(["-ec", script]).current_dir(self.path(""))).expect(SETUP);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).expect(SETUP)
    }

    /// Packs swarmd, and a script that runs this build's swarmctl. The version is appended to swarmd, so each version
    /// has another checksum.
    pub fn package(&self, version: u32) -> String {
        let client = format!("#!/bin/sh\nexec '{}' \"$@\"\n", binary("swarmctl").display());
        write_executable(&self.path("swarm/bin/swarmctl"), &client);
        self.shell(&format!(
            "strip -o swarm/bin/swarmd '{}'; echo {version} >>swarm/bin/swarmd; tar -cf {version}.tar swarm",
            self.packaged_daemon.display()
        ));
        format!("--package={}", self.path(&format!("{version}.tar")).display())
    }
}

pub(super) fn write_executable(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().expect(SETUP)).expect(SETUP);
    fs::write(path, text).expect(SETUP);
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect(SETUP);
}
