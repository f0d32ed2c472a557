//! What befalls nodes: daemons that die, hang or start again, hosts without power or network, full disks.

use std::net::Ipv4Addr;
use std::process::Command;

use rustix::process::Signal;
use swarm_test_support::BoundedChild;

use super::Cluster;
use crate::e2e::disk::{SmallDisk, run};
use crate::e2e::process::{kill, signal};
use crate::e2e::{eventually, leaks};

impl Cluster {
    /// SIGKILL to a node's `swarmd`, and to nothing else.
    pub fn kill(&mut self, number: u16) {
        if let Some(mut child) = self.node(number).child.take() {
            child.kill().expect("killed");
            child.wait().expect("waited for");
        }
    }

    /// SIGTERM to a node's `swarmd`, and its end.
    pub fn terminate(&mut self, number: u16) {
        if let Some(mut child) = self.node(number).child.take() {
            signal(&child, Signal::TERM);
            child.wait_bounded().expect("waited for");
        }
    }

    /// The host goes down as announced: its service manager ends the daemon, then the network, then all that is left. Which
    /// containers were still there.
    pub fn shut_down_host(&mut self, number: u16) -> Vec<i32> {
        // One that ends all units of a busy host answers late.
        self.path_with_systemctl(number, "sleep 3; echo stopping");
        self.terminate(number);
        self.network().link_down(number).expect("a link to pull");
        let containers = self.processes(number);
        self.all_processes(number).into_iter().for_each(kill);
        containers
    }

    /// The host loses power: network, daemon, shims and containers go at once.
    pub fn crash_host(&mut self, number: u16) {
        self.network().link_down(number).expect("a link to pull");
        self.kill(number);
        for pid in self.all_processes(number) {
            kill(pid);
        }
        eventually("the host's processes are gone", || match self.all_processes(number) {
            left if left.is_empty() => Ok(()),
            left => Err(format!("{left:?}")),
        });
    }

    /// [`Self::crash_host`], after which its daemon knows that the host has booted: else it finds shims that somebody killed.
    /// For a cluster that has the machine to itself: that daemon keeps copies of all mounts.
    pub fn cut_power(&mut self, number: u16) {
        self.crash_host(number);
        let parent = self.cgroup_parent(number);
        eventually("the host's containers are gone, and their cgroups", || {
            leaks::remove_cgroups(&parent);
            match leaks::cgroups_of(&parent) {
                left if left.is_empty() => Ok(()),
                left => Err(format!("{left:?}")),
            }
        });
        let file = self.root.join(format!("{number}.boot_id"));
        let new = std::fs::read("/proc/sys/kernel/random/uuid").expect("a random number");
        std::fs::write(&file, new).expect("a file");
        self.node(number).boot_id = Some(file);
    }

    /// SIGTERM to a node's `swarmd`, and its start.
    pub fn restart_daemon(&mut self, number: u16) {
        self.terminate(number);
        self.restart(number);
    }

    /// What a service manager does with a daemon that has ended by itself.
    pub fn restart_if_stopped(&mut self, number: u16) {
        let child = self.node(number).child.as_mut();
        if child.is_none_or(|child| !matches!(child.try_wait(), Ok(None))) {
            self.restart(number);
        }
    }

    /// Pulls the node's cable; its processes go on.
    pub fn cut_off(&self, number: u16) {
        self.network().link_down(number).expect("a link to pull");
    }

    /// From now on the node's cable carries so many megabits a second, each way.
    ///
    /// # Panics
    /// `tc` is not installed, or the kernel has no token buckets.
    pub fn slow_down(&self, number: u16, mbit: u32) {
        let (network, rate) = (self.network(), format!("{mbit}mbit"));
        let bucket = ["root", "tbf", "rate", &rate, "burst", "128kb", "latency", "50ms"];
        let (port, inside) = (network.port_name(number), network.netns_name(number));
        for place in
            [vec!["qdisc", "replace", "dev", &port], vec!["-n", &inside, "qdisc", "replace", "dev", "eth0"]]
        {
            run(Command::new("tc").args(place).args(bucket)).expect("a slow cable");
        }
    }

    /// Gives the node the address that ends in `host`, as a new DHCP lease does.
    pub fn change_address(&mut self, number: u16, host: u8) {
        let [a, b, c, _] = self.address(number).octets();
        let (new, network) = (Ipv4Addr::new(a, b, c, host), self.network());
        let (inside, gateway) = (network.netns_name(number), network.host_address().to_string());
        let ip = |arguments: &[&str]| run(Command::new("ip").args(arguments)).expect("an address change");
        ip(&["-n", &inside, "-4", "address", "flush", "dev", "eth0"]);
        ip(&["-n", &inside, "address", "add", &format!("{new}/24"), "dev", "eth0"]);
        ip(&["-n", &inside, "route", "replace", "default", "via", &gateway]);
        // In place of the gratuitous ARP that a DHCP client sends.
        ip(&["neighbour", "flush", "to", &new.to_string()]);
        for other in 1..=network.nodes() {
            ip(&["-n", &network.netns_name(other), "neighbour", "flush", "to", &new.to_string()]);
        }
        self.node(number).address = Some(new);
    }

    pub fn reconnect(&self, number: u16) {
        self.network().link_up(number).expect("a link");
    }

    /// SIGSTOP to a node's `swarmd`: it hangs, and its connections stay open.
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

    /// Of a node that has one: leaves no byte free.
    pub fn fill_disk(&self, number: u16) {
        self.disk(number).fill().expect("a full disk");
    }

    pub fn free_disk(&self, number: u16) {
        self.disk(number).free().expect("a disk with space");
    }

    fn disk(&self, number: u16) -> &SmallDisk {
        self.nodes[usize::from(number) - 1].disk.as_ref().expect("the options ask for small disks")
    }
}
