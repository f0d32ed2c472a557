//! Tests of what happens to containers when the daemon or the shim dies.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};
use swarm_runtime::{FoundState, Outcome, Runtime};
use swarm_test_support::{BoundedChild, Deadline, SetOnDrop, wait_until};

use crate::support::{Host, bind, fork_child, parent_pid, shims_under, wait};

fn kill(pid: i32) {
    kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
}

/// Waits for the exit of a process that is not a child of this process.
fn wait_for_exit(pid: i32) {
    let Ok(pidfd) = pidfd_open(Pid::from_raw(pid).unwrap(), PidfdFlags::empty()) else { return };
    let limit = rustix::event::Timespec { tv_sec: 60, tv_nsec: 0 };
    let mut fds = [rustix::event::PollFd::new(&pidfd, rustix::event::PollFlags::IN)];
    assert_eq!(rustix::event::poll(&mut fds, Some(&limit)).unwrap(), 1, "{pid} lives on");
}

#[test]
fn a_container_outlives_the_process_that_started_it() {
    let host = Host::new();
    // The forked daemon starts a container and is then killed.
    let script = "trap 'exit 5' TERM; echo ready; while :; do sleep 0.05; done";
    let spec = host.shell("orphan", script);
    let daemon = fork_child(|| {
        let runtime = Runtime::open(host.config()).unwrap();
        runtime.start(spec).unwrap();
        kill(std::process::id().try_into().unwrap());
    });
    nix::sys::wait::waitpid(nix::unistd::Pid::from_raw(daemon), None).unwrap();

    let mut found = host.runtime.adopt().unwrap();
    assert_eq!(found.len(), 1);
    let found = found.remove(0);
    let FoundState::Running(container) = found.state else { panic!("{found:?}") };
    assert_eq!(container.id(), "orphan");
    host.wait_for_line("orphan", "ready");
    assert!(container.stats().unwrap().pids >= 1);
    container.signal(swarm_runtime::Signal::TERM).unwrap();
    assert_eq!(host.finish(&container).exit.code, 5);
    let found = host.runtime.adopt().unwrap().remove(0);
    assert!(matches!(found.state, FoundState::Exited(exit) if exit.code == 5));
    host.runtime.remove("orphan").unwrap();
}

/// A program may treat a second stop signal, sent after a daemon restart, as a request to exit immediately.
#[test]
fn the_stop_signal_is_sent_once_across_daemon_restarts() {
    let host = Host::new();
    let script = "trap 'echo asked' TERM; trap 'exit 0' HUP; echo ready; while :; do sleep 0.05; done";
    let container = host.start_until(host.shell("slow", script), "ready");
    container.stop(swarm_runtime::Signal::TERM).unwrap();
    host.wait_for_line("slow", "asked");
    drop(container);
    let FoundState::Running(container) = host.runtime.adopt().unwrap().remove(0).state else {
        panic!("ended")
    };
    container.stop(swarm_runtime::Signal::TERM).unwrap();
    container.signal(swarm_runtime::Signal::HUP).unwrap();
    assert_eq!(host.finish(&container).stdout.matches("asked").count(), 1);
    host.runtime.remove("slow").unwrap();
}

#[test]
fn a_killed_shim_leaves_no_process() {
    let host = Host::new();
    let container = host.start(host.shell("lost", "sleep 600 & sleep 600"));
    let init = container.init_pid();
    kill(parent_pid(init));
    assert_eq!(wait(&container), Outcome::Lost);
    wait_for_exit(init);
    let found = host.runtime.adopt().unwrap().remove(0);
    assert!(matches!(found.state, FoundState::Lost), "{found:?}");
    host.runtime.remove("lost").unwrap();
}

#[test]
fn a_container_that_changed_its_user_does_not_outlive_its_shim_either() {
    // The kernel clears the parent-death signal when a process changes its user.
    let host = Host::new();
    let mut spec = host.shell("setuid", "echo ready; exec sleep 600");
    spec.args =
        ["su", "-s", "/bin/sh", "web", "-c", "echo ready; exec sleep 600"].map(str::to_owned).to_vec();
    let container = host.start_until(spec, "ready");
    let init = container.init_pid();
    kill(parent_pid(init));
    assert_eq!(wait(&container), Outcome::Lost);
    wait_for_exit(init);
    host.runtime.remove("setuid").unwrap();
}

#[test]
fn a_directory_without_records_is_lost_and_can_be_removed() {
    let host = Host::new();
    let directory = host.home.path().join("run/half");
    fs::create_dir(&directory).unwrap();
    let found = host.runtime.adopt().unwrap().remove(0);
    assert!(matches!(found.state, FoundState::Lost));
    for name in ["state.json", "container.json"] {
        fs::write(directory.join(name), "{ torn").unwrap();
    }
    let found = host.runtime.adopt().unwrap().remove(0);
    assert!(matches!(found.state, FoundState::Lost));
    host.runtime.remove("half").unwrap();
    assert!(!directory.exists());
}

#[test]
fn a_container_from_before_a_power_cut_does_not_hold_its_volume() {
    let host = Host::new();
    let mut spec = host.shell("cut", "sleep 600");
    let source = host.home.path().join("volume");
    fs::create_dir(&source).unwrap();
    spec.mounts = vec![bind(&source, "/data", false)];
    let container = host.start(spec);
    assert_eq!(host.runtime.bind_sources_in_use().unwrap(), [source].into());
    let init = container.init_pid();
    kill(parent_pid(init));
    assert_eq!(wait(&container), Outcome::Lost);
    wait_for_exit(init);
    // After a reboot the cgroups are gone, and some file systems leave recently written files empty.
    host.cgroups().iter().for_each(|path| fs::remove_dir(path).unwrap());
    for record in ["{", ""] {
        assert!(host.runtime.bind_sources_in_use().unwrap().is_empty());
        fs::write(host.home.path().join("run/cut/container.json"), record).unwrap();
    }
    host.runtime.remove("cut").unwrap();
}

#[test]
fn a_reused_pid_is_not_mistaken_for_the_container() {
    let host = Host::new();
    let container = host.start(host.shell("reused", "sleep 600"));
    let path = host.home.path().join("run/reused/state.json");
    let state = fs::read_to_string(&path).unwrap();
    kill(parent_pid(container.init_pid()));
    assert_eq!(wait(&container), Outcome::Lost);
    // Record this process's PID with the old start times.
    let own_pid = std::process::id();
    let mut state: serde_json::Value = serde_json::from_str(&state).unwrap();
    state["shim"]["pid"] = own_pid.into();
    state["init"]["pid"] = own_pid.into();
    fs::write(&path, state.to_string()).unwrap();
    assert!(matches!(host.runtime.adopt().unwrap().remove(0).state, FoundState::Lost));
    host.runtime.remove("reused").unwrap();
}

#[test]
fn killing_the_daemon_during_a_start_leaves_nothing_behind() {
    let host = Host::new();
    for step in 0..24_u32 {
        let spec = host.shell(&format!("cut-{step}"), "sleep 600");
        let config = host.config();
        let daemon = fork_child(move || {
            let runtime = Runtime::open(config).unwrap();
            let _ = runtime.start(spec);
            // Sleep until the test kills this process.
            std::thread::sleep(std::time::Duration::from_secs(60));
        });
        // Spread the kills over the duration of a start, which is some tens of milliseconds.
        std::thread::sleep(std::time::Duration::from_millis(u64::from(step) * 3));
        kill(daemon);
        nix::sys::wait::waitpid(nix::unistd::Pid::from_raw(daemon), None).unwrap();
        for container in host.runtime.adopt().unwrap() {
            host.runtime.remove(&container.id).unwrap();
        }
    }
    // A shim without a container exits by itself after a short time.
    for pid in shims_under(host.home.path().to_str().unwrap()) {
        wait_for_exit(pid);
    }
    wait_until("the spawners of the killed daemons to exit", || {
        host.runtime.remove_cgroup_parent();
        !host.hierarchies().any(|path| path.exists())
    });
}

#[test]
fn a_shim_killed_at_any_moment_of_the_start_leaves_nothing() {
    let host = Host::new();
    let home = host.home.path().to_str().unwrap().to_owned();
    for step in 0..12_u64 {
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let _done = SetOnDrop(&done);
                let id = format!("shim-{step}");
                if let Ok(container) = host.runtime.start(host.shell(&id, "sleep 600")) {
                    wait_until("the container to exit", || container.exit_status().unwrap().is_some());
                    host.runtime.remove(&id).unwrap();
                }
            });
            std::thread::sleep(std::time::Duration::from_millis(step * 4));
            let deadline = Deadline::start();
            while !done.load(Ordering::Acquire) {
                deadline.check("the start to end");
                for pid in shims_under(&home) {
                    // The process may have exited meanwhile.
                    let _ = kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL);
                }
            }
        });
    }
    for pid in shims_under(&home) {
        wait_for_exit(pid);
    }
}

#[test]
fn many_containers_start_concurrently() {
    let host = Host::new();
    std::thread::scope(|scope| {
        for worker in 0..4 {
            let host = &host;
            scope.spawn(move || {
                for round in 0..5 {
                    let id = format!("c-{worker}-{round}");
                    let run = host.run(host.shell(&id, "echo $HOSTNAME; hostname"));
                    assert!(run.stdout.contains(&id), "{run:?}");
                }
            });
        }
    });
}

#[test]
fn shims_run_in_a_separate_cgroup_from_the_daemon() {
    let host = Host::new();
    let container = host.start(host.shell("apart", "sleep 600"));
    let cgroups = |pid: i32| fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    let (shim, init) = (cgroups(parent_pid(container.init_pid())), cgroups(container.init_pid()));
    let expect = format!("/{}-shims", host.cgroup_parent);
    // systemd assigns processes to units by its named v1 hierarchy or by the v2 hierarchy.
    for line in shim.lines().filter(|line| line.contains(":name=systemd:") || line.starts_with("0:")) {
        assert!(line.ends_with(&expect), "{shim}");
    }
    for line in init.lines().filter(|line| line.contains(":name=systemd:") || line.starts_with("0:")) {
        assert!(line.contains(&format!("/{}", host.cgroup_parent)), "{init}");
    }
    host.runtime.remove("apart").unwrap();
}

#[test]
fn the_daemons_program_can_be_overwritten_while_a_container_runs() {
    let host = Host::new();
    let program = host.home.path().join("swarmd");
    fs::copy(env!("CARGO_BIN_EXE_swarm-shim"), &program).unwrap();
    let mut config = host.config();
    config.shim_executable = program.clone();
    let runtime = Runtime::open(config).unwrap();
    let container = runtime.start(host.shell("upgraded", "sleep 0.2; exit 6")).unwrap();
    fs::write(&program, "another version").unwrap();
    assert_eq!(host.finish(&container).exit.code, 6);
    assert_eq!(
        runtime.start(host.shell("next", "exit 7")).map(|next| host.finish(&next).exit.code).unwrap(),
        7
    );
    for name in ["upgraded", "next"] {
        runtime.remove(name).unwrap();
    }
}

#[test]
fn a_shim_without_a_daemon_exits() {
    let host = Host::new();
    let mut child = std::process::Command::new(env!("CARGO_BIN_EXE_swarm-shim"))
        .args(["shim", host.home.path().join("nowhere").to_str().unwrap(), "1000", "2"])
        .stdin(std::process::Stdio::null())
        .spawn()
        .unwrap();
    assert!(!child.wait_bounded().unwrap().success());
    let by_hand = std::process::Command::new(env!("CARGO_BIN_EXE_swarm-shim")).status().unwrap();
    assert_eq!(by_hand.code(), Some(2));
}
