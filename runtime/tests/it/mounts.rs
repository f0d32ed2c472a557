//! Tests of bind mounts: later changes by the host or another container, and hung file systems.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::thread;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use swarm_runtime::{Mount, Runtime};
use swarm_test_support::wait_until;

use crate::support::{Host, bind, shims_under};

fn mount_at(source: &str, target: &Path, kind: &str, flags: MsFlags, options: &str) {
    mount(Some(source), target, Some(kind), flags, Some(options)).unwrap();
}

fn with_private_mounts(test: impl FnOnce() + Send) {
    thread::scope(|scope| {
        let run = || {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount_at("", Path::new("/"), "", MsFlags::MS_PRIVATE | MsFlags::MS_REC, "");
            test();
        };
        scope.spawn(run).join().unwrap();
    });
}

#[test]
fn later_host_mounts_do_not_propagate_into_a_container() {
    let host = Host::new();
    with_private_mounts(|| {
        let volume = host.home.path().join("volume");
        fs::create_dir_all(volume.join("later")).unwrap();
        mount_at("tmpfs", &volume, "tmpfs", MsFlags::empty(), "");
        fs::create_dir(volume.join("later")).unwrap();
        mount_at("", &volume, "", MsFlags::MS_SHARED, "");
        let script =
            "echo ready; while [ ! -e /data/go ]; do sleep 0.01; done; touch /data/later/x || echo refused";
        let mut spec = host.shell("later", script);
        spec.mounts = vec![bind(&volume, "/data", true)];
        let container = host.start_until(spec, "ready");
        mount_at("tmpfs", &volume.join("later"), "tmpfs", MsFlags::empty(), "");
        fs::write(volume.join("go"), "").unwrap();
        let run = host.finish(&container);
        assert_eq!(run.stdout, "ready\nrefused\n", "{run:?}");
        assert_eq!(fs::read_dir(volume.join("later")).unwrap().count(), 0);
        host.runtime.remove("later").unwrap();
    });
}

#[test]
fn another_container_cannot_swap_a_source_for_a_symlink_to_the_host() {
    let host = Host::new();
    let secret = host.home.path().join("secret");
    fs::create_dir(&secret).unwrap();
    fs::write(secret.join("key"), "secret\n").unwrap();
    let volume = host.home.path().join("volume");
    fs::create_dir_all(volume.join("app")).unwrap();
    let script = format!(
        "cd /data; rm -r app; ln -s {} app; mkdir real; echo own > real/key; ln -s real inside",
        secret.display()
    );
    let mut neighbour = host.shell("neighbour", &script);
    neighbour.mounts = vec![bind(&volume, "/data", false)];
    assert_eq!(host.run(neighbour).exit.code, 0);
    let reader = |source: &str| {
        let mut spec = host.shell("reader", "cat /data/key");
        spec.mounts = vec![bind(volume.join(source), "/data", true)];
        spec
    };
    let text = host.start_error(reader("app"));
    assert!(text.contains("link out of a directory that other containers can write to"), "{text}");
    assert_eq!(host.run(reader("inside")).stdout, "own\n");
    // The protection also holds after a daemon restart.
    let error = Runtime::open(host.config()).unwrap().start(reader("app")).unwrap_err();
    assert!(error.to_string().contains("link out of"), "{error}");
}

#[test]
fn a_read_only_root_makes_the_etc_files_read_only() {
    let host = Host::new();
    let mut spec = host.shell("etc", "echo x >> /etc/hosts || echo refused; cat /etc/hosts");
    spec.etc_files.hosts = Some("127.0.0.1 localhost\n".to_owned());
    spec.read_only_root = true;
    assert_eq!(host.run(spec).stdout, "refused\n127.0.0.1 localhost\n");
}

#[test]
fn a_hung_source_is_rejected_without_blocking_other_containers() {
    let host = Host::new();
    let source = host.home.path().join("hangs");
    fs::create_dir(&source).unwrap();
    with_private_mounts(|| {
        let server = OpenOptions::new().read(true).write(true).open("/dev/fuse").unwrap();
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", server.as_raw_fd());
        mount_at("hangs", &source, "fuse", MsFlags::empty(), &options);
        let server = thread::spawn(move || run_hung_server(server));
        let refused = || {
            let mut spec = host.shell("hangs", "true");
            spec.mounts = vec![bind(&source, "/data", false)];
            let text = host.start_error(spec);
            let expect = format!("mount on \"/data\": source {} is not responding", source.display());
            assert!(text.contains(&expect), "{text}");
        };
        refused();
        // Another start must not leave a second process blocked on the same path.
        let waiting = shims_under(host.home.path().to_str().unwrap());
        assert_eq!(waiting.len(), 1);
        refused();
        assert_eq!(shims_under(host.home.path().to_str().unwrap()), waiting);
        assert_eq!(host.output("echo others run"), "others run\n");
        // The kernel releases the blocked processes when the server's descriptor closes.
        drop(server.join().unwrap());
        wait_until("the shims to exit", || shims_under(host.home.path().to_str().unwrap()).is_empty());
    });
}

/// Acts as a FUSE server that reads one request and hangs. The kernel never releases a process whose request was read.
fn run_hung_server(mut server: File) -> File {
    const REQUEST_BYTES: usize = 1 << 20;
    const FUSE_INIT: u32 = 26;
    let mut request = vec![0; REQUEST_BYTES];
    let length = server.read(&mut request).unwrap();
    assert!(length > 16 && request[4..8] == FUSE_INIT.to_ne_bytes());
    // The response has its length, no error, the request ID, protocol version 7.31, and then the limits.
    let mut response = Vec::new();
    for word in [80_u32, 0] {
        response.extend(word.to_ne_bytes());
    }
    response.extend(&request[8..16]);
    for word in [7_u32, 31, 4096, 0, 0, 4096] {
        response.extend(word.to_ne_bytes());
    }
    response.resize(80, 0);
    server.write_all(&response).unwrap();
    let length = server.read(&mut request).unwrap();
    assert!(length > 0);
    server
}

#[test]
fn an_empty_volume_is_populated_from_the_image_and_keeps_later_changes() {
    let host = Host::new();
    let layer = host.home.path().join("image-data");
    let image_dir = layer.join("srv/db");
    fs::create_dir_all(image_dir.join("inner")).unwrap();
    fs::write(image_dir.join("inner/file"), "of the image\n").unwrap();
    std::os::unix::fs::symlink("inner/file", image_dir.join("link")).unwrap();
    std::os::unix::fs::symlink("/etc/shadow", image_dir.join("away")).unwrap();
    for (path, owner, mode) in [("", 999, 0o1770), ("inner", 998, 0o750), ("inner/file", 997, 0o4755)] {
        let path = image_dir.join(path);
        std::os::unix::fs::chown(&path, Some(owner), Some(owner + 1)).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
    }
    let volume = host.home.path().join("volume");
    fs::create_dir(&volume).unwrap();
    let leave_half = || {
        fs::create_dir(volume.join(".swarm-filling")).unwrap();
        fs::write(volume.join(".swarm-filling/half"), "").unwrap();
    };
    leave_half();
    let run = |script: &str| {
        let mut spec = host.shell("fill", script);
        spec.layers.push(layer.clone());
        let source = volume.clone();
        let target = "/srv/db".to_owned();
        spec.mounts = vec![Mount::Bind {
            source,
            target,
            readonly: false,
            from_image: true,
            flags: Default::default(),
        }];
        let run = host.run(spec);
        host.runtime.remove("fill").unwrap();
        run.stdout
    };
    let list_script =
        "cd /srv/db; stat -c '%n %u:%g %a' . inner inner/file; readlink link; readlink away; cat link; ls -A";
    let expect = ". 999:1000 1770\ninner 998:999 750\ninner/file 997:998 4755\ninner/file\n/etc/shadow\n\
                  of the image\naway\ninner\nlink\n";
    assert_eq!(run(list_script), expect);
    assert_eq!(run("cd /srv/db; rm -r inner link away; echo new > own"), "");
    assert_eq!(run("ls -A /srv/db"), "own\n");
    // The copy was interrupted, and the volume was then used without the image's files.
    leave_half();
    assert_eq!(run("ls -A /srv/db"), "own\n");
    // A copy that was interrupted in its final step loses nothing.
    fs::remove_file(volume.join("own")).unwrap();
    fs::create_dir_all(volume.join(".swarm-filled/inner")).unwrap();
    fs::write(volume.join("link"), "").unwrap();
    assert_eq!(run("ls -A /srv/db"), "inner\nlink\n");
}
