//! Tests with images, containers and specs that try to reach the host. `docs/internals/attacks.md` lists the original
//! attacks.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{CWD, FileType, Mode, RenameFlags, mknodat, renameat_with};
use swarm_test_support::SetOnDrop;

use swarm_runtime::ContainerSpec;

use crate::copy::{copy_in, copy_out};
use crate::session_client::{output, shell};
use crate::support::{Host, bind, make_layer, parent_pid};

const CORE_PATTERN: &str = "/proc/sys/kernel/core_pattern";

fn image_with_link(host: &Host, path: &str, target: &str) -> PathBuf {
    let layer = host.home.path().join("hostile");
    let _ = fs::remove_dir_all(&layer);
    make_layer(&layer);
    let link = layer.join(path);
    let _ = fs::remove_dir_all(&link);
    let _ = fs::remove_file(&link);
    fs::create_dir_all(link.parent().unwrap()).unwrap();
    symlink(target, link).unwrap();
    layer
}

fn canary(host: &Host) -> PathBuf {
    let canary = host.home.path().join("canary");
    let _ = fs::remove_dir_all(&canary);
    fs::create_dir(&canary).unwrap();
    canary
}

fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).unwrap().next().is_none()
}

#[test]
fn an_image_that_redirects_a_kernel_directory_is_rejected() {
    let host = Host::new();
    let canary = canary(&host);
    let before = fs::read_to_string(CORE_PATTERN).unwrap();
    for name in ["dev", "proc", "sys"] {
        let mut spec = host.shell("redirect", "true");
        spec.layers = vec![image_with_link(&host, name, canary.to_str().unwrap())];
        let text = host.start_error(spec);
        assert!(text.contains(&format!("/{name} is a symbolic link")), "{text}");
        assert!(is_empty(&canary));
    }
    let mut spec = host.shell("file", "true");
    let layer = host.home.path().join("hostile");
    fs::remove_dir_all(&layer).unwrap();
    make_layer(&layer);
    fs::write(layer.join("dev"), "").unwrap();
    spec.layers = vec![layer];
    assert!(host.start_error(spec).contains("/dev is not a directory"));
    assert_eq!(fs::read_to_string(CORE_PATTERN).unwrap(), before);
}

#[test]
fn links_in_dev_are_hidden() {
    let host = Host::new();
    let before = fs::read_to_string(CORE_PATTERN).unwrap();
    for name in ["dev/null", "dev/console", "dev/pts/0", "dev/ptmx", "dev/shm", "dev/mqueue"] {
        let mut spec = host.shell("dev", "echo x > /dev/null; stat -c %t,%T /dev/null");
        spec.layers = vec![image_with_link(&host, name, CORE_PATTERN)];
        let run = host.run(spec);
        assert_eq!((run.exit.code, run.stdout.as_str()), (0, "1,3\n"), "{name}: {run:?}");
    }
    assert_eq!(fs::read_to_string(CORE_PATTERN).unwrap(), before);
}

#[test]
fn a_symlinked_etc_resolves_inside_the_container() {
    let host = Host::new();
    let canary = canary(&host);
    let spec = |target: &str| {
        let mut spec = host.shell("etc", "cat /etc/hosts");
        spec.layers = vec![image_with_link(&host, "etc", target)];
        spec.etc_files.hosts = Some("inside\n".to_owned());
        spec
    };
    let text = host.start_error(spec(canary.to_str().unwrap()));
    assert!(text.contains("/etc/hosts"), "{text}");
    assert!(is_empty(&canary));
    let run = host.run(spec("/../../tmp"));
    assert_eq!(run.stdout, "inside\n", "{run:?}");
}

#[test]
fn users_are_not_read_from_the_host() {
    let host = Host::new();
    fs::write(host.home.path().join("secret"), "daemon:x:5:5::/:\n").unwrap();
    let secret = host.home.path().join("secret");
    let mut spec = host.shell("passwd", "id -u");
    spec.layers = vec![image_with_link(&host, "etc/passwd", secret.to_str().unwrap())];
    spec.user = "daemon".to_owned();
    assert!(host.start_error(spec).contains("has no user \"daemon\""));
    let layer = host.home.path().join("hostile");
    fs::remove_file(layer.join("etc/passwd")).unwrap();
    mknodat(CWD, layer.join("etc/passwd"), FileType::Fifo, Mode::RWXU, 0).unwrap();
    let mut spec = host.shell("fifo", "id -u");
    spec.layers = vec![layer];
    assert!(host.start_error(spec).contains("/etc/passwd in the image is not a regular file"));
}

#[test]
fn a_working_directory_never_leads_outside() {
    let host = Host::new();
    for number in 3..20 {
        let mut spec = host.shell("cwd", "pwd; ls ../../..");
        spec.cwd = format!("/proc/self/fd/{number}");
        let text = host.start_error(spec);
        assert!(text.contains("working directory \"/proc/self/fd/"), "{text}");
        let mut spec = host.shell("cwd-link", "pwd");
        spec.layers = vec![image_with_link(&host, "work", &format!("/proc/self/fd/{number}"))];
        spec.cwd = "/work".to_owned();
        let text = host.start_error(spec);
        assert!(text.contains("working directory \"/work\""), "{text}");
    }
    let mut spec = host.shell("dots", "pwd");
    spec.cwd = "/../../..//tmp/./x/".to_owned();
    assert_eq!(host.run(spec).stdout, "/tmp/x\n");
    let mut spec = host.shell("link", "pwd");
    spec.layers = vec![image_with_link(&host, "work", "/../../../tmp")];
    spec.cwd = "/work".to_owned();
    assert_eq!(host.run(spec).stdout, "/tmp\n");
}

#[test]
fn a_mount_target_never_leads_outside() {
    let host = Host::new();
    let canary = canary(&host);
    let volume = host.home.path().join("volume");
    fs::create_dir(&volume).unwrap();
    fs::write(volume.join("file"), "volume\n").unwrap();
    let target = format!("/data{}", canary.display());
    let layer = image_with_link(&host, "data", "../../../../../../../../..");
    let mut spec = host.shell("target", &format!("cat {}/sub/file", canary.display()));
    spec.layers = vec![layer];
    spec.mounts = vec![bind(volume, &format!("{target}/sub"), false)];
    let run = host.run(spec);
    assert_eq!(run.stdout, "volume\n", "{run:?}");
    assert!(is_empty(&canary));
}

#[test]
fn swapping_a_mount_target_during_starts_never_reaches_the_host() {
    let host = Host::new();
    let canary = canary(&host);
    let volume = host.home.path().join("volume");
    fs::create_dir_all(volume.join("place/sub")).unwrap();
    symlink(&canary, volume.join("link")).unwrap();
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _over = SetOnDrop(&over);
        scope.spawn(|| {
            while !over.load(Ordering::Relaxed) {
                let (place, link) = (volume.join("place"), volume.join("link"));
                renameat_with(CWD, place, CWD, link, RenameFlags::EXCHANGE).unwrap();
            }
        });
        for _ in 0..20 {
            let mut spec = host.shell("race", "true");
            spec.mounts = vec![bind(&volume, "/data", false), bind(host.layer(), "/data/place/sub", false)];
            // The start may succeed or fail; both are acceptable.
            if let Ok(container) = host.runtime.start(spec) {
                host.finish(&container);
                host.runtime.remove("race").unwrap();
            }
        }
    });
    assert!(is_empty(&canary));
}

#[test]
fn the_runtime_runs_and_loads_nothing_from_the_image() {
    let host = Host::new();
    let layer = host.home.path().join("hostile");
    make_layer(&layer);
    for name in ["gzip", "xz", "zstd", "unpigz", "tar", "newuidmap"] {
        let program = layer.join("bin").join(name);
        fs::write(&program, "#!/bin/sh\necho > /tmp/${0##*/}\n").unwrap();
        fs::set_permissions(program, fs::Permissions::from_mode(0o755)).unwrap();
    }
    fs::set_permissions(layer.join("tmp"), fs::Permissions::from_mode(0o1777)).unwrap();
    // These files are FIFOs, so a process that opens one blocks forever.
    for name in [
        "etc/ld.so.cache",
        "etc/ld.so.preload",
        "etc/nsswitch.conf",
        "lib/libnss_files.so.2",
        "lib64/libc.so.6",
    ] {
        fs::create_dir_all(layer.join(name).parent().unwrap()).unwrap();
        mknodat(CWD, layer.join(name), FileType::Fifo, Mode::RWXU, 0).unwrap();
    }
    let mut spec = host.shell("served", "sleep 600");
    spec.layers = vec![layer];
    spec.user = "web".to_owned();
    let container = host.start(spec);
    let (code, archive, says) = copy_out(&container, "/etc/passwd", "copied");
    assert_eq!((code, says.as_str()), (0, ""));
    assert_eq!(copy_in(&container, "/tmp", |_| archive), (0, String::new()));
    assert_eq!(output(&container, &shell("id -un; ls /tmp")), "web\ncopied\n");
    host.runtime.remove("served").unwrap();
}

#[test]
fn cgroups_are_read_only() {
    let host = Host::new();
    let script = "for all in /sys/fs/cgroup /sys/fs/cgroup/*; do \
                    mkdir $all/own && echo made in $all; \
                    for file in release_agent notify_on_release cgroup.procs; do \
                      [ -e $all/$file ] && echo 1 > $all/$file && echo wrote $all/$file; done; done; \
                  for kind in cgroup cgroup2; do mount -t $kind none /tmp && echo mounted $kind; done; echo over";
    assert_eq!(host.output(script), "over\n");
}

#[test]
fn a_host_network_container_can_reach_no_runtime_socket() {
    let host = Host::new();
    let container = host.start(host.shell("sockets", "cat /proc/net/unix; exec sleep 600"));
    host.wait_for_line("sockets", "Path");
    // Collect the abstract sockets by inode number.
    let table = host.read_log("sockets", swarm_runtime::logs::Stream::Stdout);
    let abstract_sockets = table.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        fields.get(7).is_some_and(|name| name.starts_with('@')).then(|| format!("socket:[{}]", fields[6]))
    });
    let abstract_sockets: BTreeSet<String> = abstract_sockets.collect();
    let shim = parent_pid(container.init_pid());
    for process in [shim, parent_pid(shim), std::process::id().cast_signed()] {
        for file in fs::read_dir(format!("/proc/{process}/fd")).unwrap() {
            let Ok(target) = fs::read_link(file.unwrap().path()) else { continue };
            assert!(!abstract_sockets.contains(target.to_str().unwrap()), "{process} has one");
        }
    }
    // The sockets that have a path are in a directory that only root can access.
    let mode = fs::metadata(host.home.path().join("run")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
    host.runtime.remove("sockets").unwrap();
}

#[test]
fn the_runtimes_own_program_cannot_be_reached() {
    let host = Host::new();
    let program = PathBuf::from(env!("CARGO_BIN_EXE_swarm-shim"));
    let before = fs::read(&program).unwrap();
    let mut spec = ContainerSpec::new("self", ["/proc/self/exe", "sh", "-c", "echo reached"]);
    spec.layers = vec![host.layer()];
    match host.runtime.start(spec) {
        Err(error) => assert!(error.to_string().contains("/proc/self/exe"), "{error}"),
        Ok(container) => {
            let run = host.finish(&container);
            assert!(!run.stdout.contains("reached"), "{run:?}");
            host.runtime.remove("self").unwrap();
        }
    }
    assert!(before == fs::read(&program).unwrap(), "the shim's program was changed");
}

#[test]
fn deep_and_strange_files_are_removed_and_links_are_not_followed() {
    let host = Host::new();
    let canary = canary(&host);
    fs::write(canary.join("file"), "kept").unwrap();
    let script = "i=0; cd /tmp; while [ $i -lt 1500 ]; do mkdir -p d removing 0; touch removing/x 0/x; cd d; i=$((i+1)); done; \
                  ln -s $CANARY /link; ln -s $CANARY /tmp/removing/link; mknod /tmp/p p";
    let mut spec = host.shell("deep", script);
    spec.env.push(format!("CANARY={}", canary.display()));
    let run = host.run(spec);
    assert_eq!(run.exit.code, 0, "{run:?}");
    assert_eq!(fs::read_to_string(canary.join("file")).unwrap(), "kept");
}
