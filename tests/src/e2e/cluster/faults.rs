//! Fault injection for nodes: daemons that die, hang or restart, hosts that lose power or network, and full disks.

use std::net::Ipv4Addr;
use std::process::Command;

use rustix::process::Signal;
use swarm_test_support::BoundedChild;

use super::Cluster;
use crate::e2e::disk::{SmallDisk, run};
use crate::e2e::process::{kill, signal};
use crate::e2e::{eventually, leaks};

impl Cluster {
    /// Sends SIGKILL to a node's `swarmd` only.
    pub fn kill(&mut self, number: u16) {
        if let Some(mut child) = self.node(number).child.take() {
            child.kill().expect("killed");
            child.wait().expect("waited for");
        }
    }

    pub fn kill_and_restart(&mut self, number: u16) {
        self.kill(number);
        self.restart(number);
    }

    /// Runs a shell script in a node's network namespace. Panics if the script fails.
    pub fn run_on(&self, number: u16, script: &str) {
        let shell = self.network().spawn(number, Command::new("sh").args(["-ec", script]));
        assert!(shell.expect("sh starts").wait_bounded().expect("sh exits").success(), "{script}");
    }

    /// Applies nftables commands, which must not contain single quotes, on a node.
    pub fn nft(&self, number: u16, rules: &str) {
        self.run_on(number, &format!("nft '{rules}'"));
    }

    /// Sends SIGTERM to a node's `swarmd`, and waits for its exit.
    pub fn terminate(&mut self, number: u16) {
        if let Some(mut child) = self.node(number).child.take() {
            signal(&child, Signal::TERM);
            child.wait_bounded().expect("waited for");
        }
    }

    /// Simulates a graceful host shutdown: stops the daemon, then the network, then all remaining processes. Returns
    /// the PIDs of the shims that outlived the daemon.
    pub fn shut_down_host(&mut self, number: u16) -> Vec<i32> {
        // systemd responds slowly while it stops all units of a busy host.
        self.path_with_systemctl(number, "sleep 3; echo stopping");
        self.terminate(number);
        self.network().link_down(number).expect("a link to pull");
        let containers = self.processes(number);
        self.all_processes(number).into_iter().for_each(kill);
        containers
    }

    /// Simulates a power loss: the network, the daemon, shims and containers stop at once.
    pub fn crash_host(&mut self, number: u16) {
        self.network().link_down(number).expect("a link to pull");
        self.kill(number);
        for pid in self.all_processes(number) {
            kill(pid);
        }
        eventually("the host's processes are gone", || match self.all_processes(number) {
            remaining if remaining.is_empty() => Ok(()),
            remaining => Err(format!("{remaining:?}")),
        });
    }

    /// Like [`Self::crash_host`], but also changes the boot ID, so that the daemon detects a reboot instead of killed
    /// shims. Use only with a single cluster on the machine, because the restarted daemon holds copies of all mounts.
    pub fn cut_power(&mut self, number: u16) {
        self.crash_host(number);
        let parent = self.cgroup_parent(number);
        eventually("the host's containers are gone, and their cgroups", || {
            leaks::remove_cgroups(&parent);
            match leaks::cgroups_named(&parent) {
                remaining if remaining.is_empty() => Ok(()),
                remaining => Err(format!("{remaining:?}")),
            }
        });
        let file = self.root.join(format!("{number}.boot_id"));
        let new = std::fs::read("/proc/sys/kernel/random/uuid").expect("a random number");
        std::fs::write(&file, new).expect("a file");
        self.node(number).boot_id = Some(file);
    }

    /// Stops a node's `swarmd` with SIGTERM, and restarts it.
    pub fn restart_daemon(&mut self, number: u16) {
        self.terminate(number);
        self.restart(number);
    }

    /// Restarts the daemon if it has exited, as a service manager would.
    pub fn restart_if_stopped(&mut self, number: u16) {
        let child = self.node(number).child.as_mut();
        if child.is_none_or(|child| !matches!(child.try_wait(), Ok(None))) {
            self.restart(number);
        }
    }

    /// Takes the node's link down. The node's processes keep running.
    pub fn cut_off(&self, number: u16) {
        self.network().link_down(number).expect("a link to pull");
    }

    /// Limits the node's link to `mbit` Mbit/s in each direction. Requires `tc` and the kernel's token bucket filter.
    pub fn limit_bandwidth(&self, number: u16, mbit: u32) {
        let (network, rate) = (self.network(), format!("{mbit}mbit"));
        let bucket = ["root", "tbf", "rate", &rate, "burst", "128kb", "latency", "50ms"];
        let (port, netns) = (network.port_name(number), network.netns_name(number));
        for qdisc_args in
            [vec!["qdisc", "replace", "dev", &port], vec!["-n", &netns, "qdisc", "replace", "dev", "eth0"]]
        {
            run(Command::new("tc").args(qdisc_args).args(bucket)).expect("a slow cable");
        }
    }

    /// Changes the last octet of the node's address to `host`, like a new DHCP lease.
    pub fn change_address(&mut self, number: u16, host: u8) {
        let [a, b, c, _] = self.address(number).octets();
        let (new, network) = (Ipv4Addr::new(a, b, c, host), self.network());
        let (netns, gateway) = (network.netns_name(number), network.host_address().to_string());
        let ip = |arguments: &[&str]| run(Command::new("ip").args(arguments)).expect("an address change");
        ip(&["-n", &netns, "-4", "address", "flush", "dev", "eth0", "label", "eth0"]);
        ip(&["-n", &netns, "address", "add", &format!("{new}/24"), "dev", "eth0"]);
        ip(&["-n", &netns, "route", "replace", "default", "via", &gateway]);
        // Flush the ARP entries, to simulate the gratuitous ARP of a DHCP client.
        ip(&["neighbour", "flush", "to", &new.to_string()]);
        for other in 1..=network.node_count() {
            ip(&["-n", &network.netns_name(other), "neighbour", "flush", "to", &new.to_string()]);
        }
        self.node(number).address = Some(new);
    }

    pub fn reconnect(&self, number: u16) {
        self.network().link_up(number).expect("a link");
    }

    /// Sends SIGSTOP to a node's `swarmd`, which hangs with its connections open.
    pub fn pause(&mut self, number: u16) {
        self.signal(number, Signal::STOP);
    }

    pub fn resume(&mut self, number: u16) {
        self.signal(number, Signal::CONT);
    }

    fn signal(&mut self, number: u16, kind: Signal) {
        if let Some(child) = &self.node(number).child {
            signal(child, kind);
        }
    }

    /// Fills the node's disk completely. The node must have a small disk.
    pub fn fill_disk(&self, number: u16) {
        self.disk(number).fill().expect("a full disk");
    }

    pub fn leave_free(&self, number: u16, mib: u32) {
        let size = format!("$(($(stat -fc '%a * %S' .) - ({mib} << 20)))");
        self.run_on(
            number,
            &format!("cd '{}'; sync -f .; fallocate -l {size} filler", self.data(number).display()),
        );
    }

    pub fn free_disk(&self, number: u16) {
        self.disk(number).free().expect("a disk with space");
    }

    pub fn disk(&self, number: u16) -> &SmallDisk {
        self.nodes[usize::from(number) - 1].disk.as_ref().expect("the options ask for small disks")
    }
}
