//! Tests image builds on a node, based on a busybox image from the cluster's image store.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use swarm_agent::{BuildError, BuildEvent, BuildRequest, BuiltImage, Executor};
use swarm_image::{ContentStore, ImageManifest, LayerStore, Platform, archive};
use swarm_model::{DesiredState, HostPort, ImageRef, Protocol, TaskState};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::containers::{id, open_session, task};
use crate::host::{Host, busybox_image, on_host};
use crate::manager::Manager;

/// A port of the node that tasks are allowed to connect to.
const OPEN_HOST_PORT: u16 = 8099;

pub struct Builder {
    pub host: Arc<Host>,
    image: ImageRef,
    home: TempDir,
}

pub struct UnpackedImage {
    image: ImageManifest,
    pub config: serde_json::Value,
    pub layers: Vec<PathBuf>,
    events: Vec<BuildEvent>,
}

impl Builder {
    fn context(&self) -> PathBuf {
        self.home.path().join("context")
    }

    pub fn request(&self, dockerfile: &str) -> BuildRequest {
        BuildRequest {
            request: swarm_build::Request { dockerfile: dockerfile.to_owned(), ..Default::default() },
            context: self.context(),
            images: BTreeMap::from([("busybox".to_owned(), self.image.clone())]),
            names: vec!["docker.io/shop/web:1".to_owned()],
            ..Default::default()
        }
    }

    pub async fn try_build(&self, request: BuildRequest) -> (Result<PathBuf, BuildError>, Vec<BuildEvent>) {
        let (events, mut received) = mpsc::channel(4);
        let build = self.host.executor().build(request, events, CancellationToken::new());
        let listen = async {
            let mut all = Vec::new();
            while let Some(event) = received.recv().await {
                all.push(event);
            }
            all
        };
        let (built, events) = tokio::join!(build, listen);
        let write = |image: BuiltImage| {
            let file = tempfile::NamedTempFile::new_in(self.home.path()).unwrap();
            image.write(&file, &archive::ReceiverInventory::default()).unwrap();
            file.into_temp_path().keep().unwrap()
        };
        (built.map(write), events)
    }

    async fn build(&self, request: BuildRequest) -> UnpackedImage {
        let (built, events) = self.try_build(request).await;
        self.read(&built.unwrap_or_else(|error| panic!("{error} {events:?}")), events)
    }

    pub fn read(&self, path: &Path, events: Vec<BuildEvent>) -> UnpackedImage {
        let place = tempfile::tempdir_in(self.home.path()).unwrap().keep();
        let content = ContentStore::open(place.join("content")).unwrap();
        let import = archive::import_path(path, &content).unwrap();
        fs::remove_file(path).unwrap();
        assert_eq!(import.images[0].names[0].to_string(), "docker.io/shop/web:1");
        let image = ImageManifest::load(&content, &import.images[0].target, &Platform::current()).unwrap();
        let layers = LayerStore::open(place.join("layers")).unwrap().unpack(&image, &content).unwrap();
        let config = serde_json::from_slice(&content.read(&image.config_blob, 1 << 20).unwrap()).unwrap();
        UnpackedImage { image, config, layers, events }
    }
}

impl UnpackedImage {
    pub fn has_base(&self) -> bool {
        self.layers.first().is_some_and(|layer| layer.join("bin/busybox").exists())
    }

    /// Returns the host path of `path` in the topmost layer that contains it.
    pub fn path(&self, path: &str) -> PathBuf {
        let mut candidates = self.layers.iter().rev().map(|layer| layer.join(path));
        let found = candidates.find(|path| path.symlink_metadata().is_ok());
        found.unwrap_or_else(|| panic!("there is no {path}"))
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap()
    }

    fn cached_steps(&self) -> usize {
        self.events.iter().filter(|event| matches!(event, BuildEvent::Cached { .. })).count()
    }
}

pub fn with_builder<F: Future<Output = ()>>(test: impl FnOnce(Arc<Builder>) -> F + Send) {
    with_builder_on(|_| (), test);
}

/// A tmpfs on the agent's directory, small enough for a build command to fill.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(host: &Host) -> Self {
        fs::create_dir(host.directory()).unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=512m", "tmpfs"]).arg(host.directory());
        assert!(mount.status().unwrap().success());
        Self(host.directory())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

fn with_builder_on<D, F: Future<Output = ()>>(
    disk: impl FnOnce(&Host) -> D + Send,
    test: impl FnOnce(Arc<Builder>) -> F + Send,
) {
    on_host(|host| async move {
        let _disk = disk(&host);
        let image = busybox_image(&host.content());
        let mut manager = Manager::start(Some(host.content())).await;
        let open_port = HostPort { protocol: Protocol::Tcp, published: OPEN_HOST_PORT };
        let agent =
            host.start_configured(&manager, |config| config.network.ports_open_to_tasks.push(open_port));
        let mut session = open_session(&mut manager).await;
        // The node's network is set up once a task runs.
        session.assign(vec![task(1, &image, "sleep 1000")]).await;
        session.status(id(1), TaskState::Running).await;
        let home = tempfile::tempdir().unwrap();
        let builder = Arc::new(Builder { host: Arc::clone(&host), image, home });
        fs::create_dir(builder.context()).unwrap();
        let cgroups = host.cgroups();
        let mut work = std::pin::pin!(test(Arc::clone(&builder)));
        loop {
            tokio::select! {
                () = &mut work => break,
                // Receiving keeps responding to the agent's heartbeats.
                _ = session.message() => {}
            }
        }
        let work = host.directory().join("builds/unfinished");
        assert_eq!(fs::read_dir(work).unwrap().count(), 0, "a build has left files");
        assert_eq!(host.cgroups(), cgroups, "a build has left a container");
        let mut stopped = task(1, &builder.image, "sleep 1000");
        stopped.desired = DesiredState::Shutdown;
        session.assign(vec![stopped]).await;
        agent.leave().await.unwrap();
        assert!(host.cgroups().is_empty());
    });
}

#[test]
fn a_plain_dockerfile_builds_and_a_rebuild_is_fully_cached() {
    with_builder(|builder| async move {
        let context = builder.context();
        fs::create_dir(context.join("src")).unwrap();
        fs::write(context.join("src/main"), "text").unwrap();
        fs::set_permissions(context.join("src/main"), fs::Permissions::from_mode(0o750)).unwrap();
        symlink("main", context.join("src/link")).unwrap();
        let dockerfile = "FROM busybox\nENV NAME=world\nWORKDIR /app/data\nCOPY . /app\n\
            RUN echo hello $NAME > greeting && cat /app/src/main && rm /app/src/link && cat /etc/hosts > /dev/null\n\
            CMD [\"cat\", \"greeting\"]\n";
        let built = builder.build(builder.request(dockerfile)).await;
        assert_eq!(built.read("app/data/greeting"), "hello world\n");
        assert_eq!(built.path("app/src/main").metadata().unwrap().mode() & 0o7777, 0o750);
        assert_eq!(built.path("app/src/link").symlink_metadata().unwrap().rdev(), 0);
        let last = built.layers.last().unwrap();
        assert!(!last.join("etc").exists(), "the runtime's files are no part of the image");
        assert_eq!(built.image.layers.len(), 4);
        assert_eq!(built.image.config.cmd, ["cat", "greeting"]);
        assert_eq!(built.image.config.working_dir, "/app/data");
        let output = BuildEvent::Output { step: 3, line: "text".to_owned(), is_stderr: false };
        assert!(built.events.contains(&output), "{:?}", built.events);
        assert_eq!(built.cached_steps(), 0);

        let begun = std::time::Instant::now();
        let again = builder.build(builder.request(dockerfile)).await;
        println!("nothing changed: {:?}", begun.elapsed());
        assert_eq!(again.cached_steps(), 3);
        assert_eq!(
            again.image.root_descriptor(),
            built.image.root_descriptor(),
            "it is the same image, byte for byte"
        );

        fs::write(context.join("src/main"), "other").unwrap();
        let changed = builder.build(builder.request(dockerfile)).await;
        assert_eq!((changed.cached_steps(), changed.read("app/src/main").as_str()), (1, "other"));
    });
}

#[test]
fn a_failure_names_the_line_and_the_last_output() {
    with_builder(|builder| async move {
        let request = builder.request("FROM busybox\n\nRUN printf one && printf two >&2 && exit 7\n");
        let (failed, _) = builder.try_build(request).await;
        let Err(BuildError::Step { line, reason, mut output, .. }) = failed else { panic!("{failed:?}") };
        output.sort();
        assert_eq!((line, reason.as_str()), (3, "failed with exit code 7"));
        assert_eq!(output, ["one", "two"]);
        let (failed, _) = builder.try_build(builder.request("FROM busybox\nCOPY missing /\n")).await;
        let text = failed.unwrap_err().to_string();
        assert!(text.contains("line 2") && text.contains("\"missing\": not found"), "{text}");
    });
}

#[test]
fn builds_support_stages_mounts_and_secrets() {
    with_builder(|builder| async move {
        fs::write(builder.context().join("in"), "from the context").unwrap();
        let dockerfile = "FROM busybox AS one\nRUN echo made > /made && echo more > /more\n\
            FROM busybox\n\
            COPY --from=one --chown=7:8 --chmod=u=rw,go= /ma* /copied/\n\
            RUN --mount=type=bind,target=/context --mount=type=bind,from=one,source=/more,target=/m \
              --mount=type=cache,target=/cache --mount=type=tmpfs,target=/t --mount=type=secret,id=key \
              --mount=type=secret,id=key,env=KEY \
              cat /context/in /m /run/secrets/key > /all && echo kept >> /cache/file && echo it is $KEY\n\
            RUN --mount=type=cache,target=/cache cat /cache/file > /cached\n\
            RUN --network=none cat <<EOF > /heredoc\ntext\nEOF\n";
        let mut request = builder.request(dockerfile);
        request.secrets = BTreeMap::from([("key".to_owned(), b"hidden-word".to_vec())]);
        let built = builder.build(request).await;
        assert_eq!(built.read("all"), "from the contextmore\nhidden-word");
        assert_eq!((built.read("cached"), built.read("heredoc")), ("kept\n".to_owned(), "text\n".to_owned()));
        let copied = built.path("copied/made").metadata().unwrap();
        assert_eq!((copied.uid(), copied.gid(), copied.mode() & 0o7777), (7, 8, 0o600));
        let output = |line: &str| {
            built
                .events
                .iter()
                .any(|event| matches!(event, BuildEvent::Output { line: it, .. } if it == line))
        };
        assert!(output("it is ***"), "{:?}", built.events);
        for stub in ["context", "m", "cache", "t", "run"] {
            assert!(
                built.layers.iter().all(|layer| !layer.join(stub).exists()),
                "{stub} was only mounted on"
            );
        }
    });
}

#[test]
fn symlinks_cannot_escape_the_context_or_the_image() {
    with_builder(|builder| async move {
        let outside = builder.home.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("file"), "the node's").unwrap();
        symlink(&outside, builder.context().join("way")).unwrap();
        fs::write(builder.context().join("own"), "own").unwrap();
        let (failed, _) = builder.try_build(builder.request("FROM busybox\nCOPY way/file /\n")).await;
        assert!(failed.unwrap_err().to_string().contains("not found"));
        let script = format!("FROM busybox\nRUN ln -s {} /out\nCOPY own /out/own\n", outside.display());
        let (_, _) = builder.try_build(builder.request(&script)).await;
        assert!(!outside.join("own").exists());
        // Created mount points are removed after the command, without following a symlink that replaced their parent.
        fs::create_dir(outside.join("empty")).unwrap();
        let command = format!("busybox mv /a /gone && busybox ln -s {} /a", outside.display());
        let script = format!("FROM busybox\nRUN --mount=type=tmpfs,target=/a/empty {command}\n");
        let built = builder.build(builder.request(&script)).await;
        assert_eq!(fs::read_link(built.path("a")).unwrap(), outside);
        assert!(outside.join("file").exists() && outside.join("empty").exists());
    });
}

#[test]
fn archives_and_urls_are_added() {
    with_builder(|builder| async move {
        let mut archive = tar::Builder::new(fs::File::create(builder.context().join("files.tar")).unwrap());
        archive.append_dir("inner", builder.home.path()).unwrap();
        archive.finish().unwrap();
        let server = std::net::TcpListener::bind(("192.0.2.1", OPEN_HOST_PORT)).unwrap();
        let serve = std::thread::spawn(move || {
            use std::io::{Read, Write};
            let (mut client, _) = server.accept().unwrap();
            let _ = client.read(&mut [0; 4096]).unwrap();
            client.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nLast-Modified: Tue, 15 Nov 1994 12:45:26 GMT\r\n\r\nhello").unwrap();
        });
        let url = format!("http://192.0.2.1:{OPEN_HOST_PORT}/a/page?x=1");
        let dockerfile = format!("FROM scratch\nADD files.tar /unpacked/\nCOPY files.tar /\nADD {url} /\n");
        let built = builder.build(builder.request(&dockerfile)).await;
        assert!(built.path("unpacked/inner").is_dir() && built.path("files.tar").is_file());
        let page = built.path("page").metadata().unwrap();
        assert_eq!(
            (built.read("page").as_str(), page.mode() & 0o7777, page.mtime()),
            ("hello", 0o600, 784_903_526)
        );
        serve.join().unwrap();
    });
}

#[test]
fn adding_an_archive_preserves_parent_directories_that_it_does_not_list() {
    with_builder(|builder| async move {
        let mut archive = tar::Builder::new(fs::File::create(builder.context().join("files.tar")).unwrap());
        fs::write(builder.context().join("file"), "text").unwrap();
        for name in ["open/file", "link/file"] {
            archive.append_path_with_name(builder.context().join("file"), name).unwrap();
        }
        archive.finish().unwrap();
        let dockerfile = "FROM busybox\n\
            RUN mkdir -m 1777 /open /real && busybox ln -s real /link && busybox ln -s ../far/away /real/nowhere\n\
            ADD files.tar /\nUSER 1001\nWORKDIR /link/nowhere/app\nCOPY --chown=root:root file .\n";
        let built = builder.build(builder.request(dockerfile)).await;
        assert_eq!(built.path("open").metadata().unwrap().mode() & 0o7777, 0o1777);
        assert!(built.path("link").is_symlink());
        assert_eq!([built.read("real/file"), built.read("far/away/app/file")], ["text"; 2]);
        let made = built.path("far/away/app").metadata().unwrap();
        assert_eq!((made.uid(), made.gid()), (1001, 1001));
    });
}

#[test]
fn run_mounts_honour_their_options_and_are_separate_per_project() {
    with_builder(|builder| async move {
        let dockerfile = "FROM busybox\nRUN --mount=type=cache,target=/c echo > /c/of-root\n\
            RUN --mount=type=tmpfs,target=/t busybox cp /bin/busybox /t/true && /t/true\n\
            USER 1000\nRUN --mount=type=cache,target=/c,uid=1000 echo > /c/own\n";
        builder.build(builder.request(dockerfile)).await;
        let other =
            BuildRequest { names: vec!["docker.io/other:1".to_owned()], ..builder.request(dockerfile) };
        let (built, events) = builder.try_build(other).await;
        assert!(built.is_ok() && !events.contains(&BuildEvent::Cached { step: 1 }), "{events:?}");
        let (giant, _) =
            builder.try_build(builder.request("FROM busybox\nRUN busybox truncate -s 100G /large\n")).await;
        assert!(format!("{giant:?}").contains("exceeds the limit of 64 GiB"), "{giant:?}");
    });
}

#[test]
fn cached_steps_and_cache_mounts_are_separate_per_namespace() {
    with_builder(|builder| async move {
        let dockerfile = "FROM busybox\nRUN echo > /step\nARG ROUND\n\
            RUN --mount=type=cache,target=/c echo $ROUND >> /c/rounds && cat /c/rounds > /rounds\n";
        let cases =
            [("", false, "0\n"), ("a\n", false, "1\n"), ("b\n", false, "2\n"), ("a\n", true, "1\n3\n")];
        for (round, (namespace, is_cached, rounds)) in cases.into_iter().enumerate() {
            let mut request =
                BuildRequest { cache_namespace: namespace.to_owned(), ..builder.request(dockerfile) };
            request.request.arguments.insert("ROUND".to_owned(), round.to_string());
            let built = builder.build(request).await;
            assert_eq!(built.events.contains(&BuildEvent::Cached { step: 1 }), is_cached, "round {round}");
            assert_eq!(built.read("rounds").trim(), rounds.trim());
        }
    });
}

#[test]
fn previews_share_cached_steps_with_the_original_but_no_cache_mounts() {
    with_builder(|builder| async move {
        let dockerfile = "FROM busybox\nRUN echo > /step\nARG ROUND\n\
            RUN --mount=type=cache,target=/c echo $ROUND >> /c/rounds && cat /c/rounds > /rounds\n";
        let cases = [(false, "0"), (true, "1"), (false, "0\n2"), (true, "1\n3")];
        for (round, (is_for_preview, rounds)) in cases.into_iter().enumerate() {
            let mut request = BuildRequest { is_for_preview, ..builder.request(dockerfile) };
            request.request.arguments.insert("ROUND".to_owned(), round.to_string());
            let built = builder.build(request).await;
            assert_eq!(built.events.contains(&BuildEvent::Cached { step: 1 }), round > 0, "round {round}");
            assert_eq!(built.read("rounds").trim(), rounds);
        }
    });
}

/// Each of the two stages waits for a marker file from the other stage.
#[test]
fn stages_build_concurrently_and_shared_steps_run_once() {
    with_builder(|builder| async move {
        let stage = |name: &str, other: &str| {
            format!(
                "FROM busybox AS {name}\nRUN cat /proc/sys/kernel/random/uuid > /common\n\
                 RUN --mount=type=cache,target=/signs touch /signs/{name}; \
                 busybox timeout 60 sh -c 'until [ -e /signs/{other} ]; do sleep 0.05; done' && cat /common > /{name}\n\
                 RUN --mount=type=cache,target=/one,sharing=locked mkdir /one/mine && sleep 0.3 && busybox rmdir /one/mine # {name}\n"
            )
        };
        let dockerfile =
            stage("a", "b") + &stage("b", "a") + "FROM scratch\nCOPY --from=a /a /\nCOPY --from=b /b /\n";
        let built = builder.build(builder.request(&dockerfile)).await;
        assert_eq!(built.read("a"), built.read("b"));

        let failing =
            "FROM busybox AS slow\nRUN sleep 1000\nFROM busybox\nRUN false\nCOPY --from=slow /bin/sh /\n";
        let (failed, _) = builder.try_build(builder.request(failing)).await;
        assert!(matches!(failed, Err(BuildError::Step { line: 4, .. })), "{failed:?}");
    });
}

#[test]
fn a_cached_layer_is_not_reused_after_its_parent_step_was_rebuilt() {
    with_builder(|builder| async move {
        let dockerfile = "FROM busybox AS base\nRUN --mount=type=cache,target=/c cat /proc/sys/kernel/random/uuid > /c/key\n\
                          RUN --mount=type=cache,target=/c cat /c/key > /key\nFROM base\nRUN cat /key > /derived\n";
        builder.build(builder.request(dockerfile)).await;
        let mut uncached = BuildRequest { no_cache: true, ..builder.request(dockerfile) };
        uncached.request.target = Some("base".to_owned());
        builder.build(uncached).await;
        let built = builder.build(builder.request(dockerfile)).await;
        assert_eq!(built.read("key"), built.read("derived"));
    });
}

#[test]
fn a_cancelled_build_kills_its_command_and_cleans_up() {
    with_builder(|builder| async move {
        let (events, mut received) = mpsc::channel(4);
        let cancel = CancellationToken::new();
        let request = builder.request("FROM busybox\nRUN echo up && sleep 1000\n");
        let build = tokio::spawn(builder.host.executor().build(request, events, cancel.clone()));
        while received.recv().await.unwrap()
            != (BuildEvent::Output { step: 1, line: "up".to_owned(), is_stderr: false })
        {}
        cancel.cancel();
        let ended = tokio::time::timeout(Duration::from_secs(60), build).await.unwrap().unwrap();
        assert!(matches!(ended, Err(BuildError::Cancelled)), "{ended:?}");
    });
}

#[test]
fn a_command_that_fills_the_disk_is_killed_even_if_its_output_is_unread() {
    with_builder_on(SmallDisk::mount, |builder| async move {
        let (events, mut received) = mpsc::channel(4);
        let fill = "busybox dd if=/dev/zero of=/filler bs=1M count=500";
        let request = builder.request(&format!("FROM busybox\nRUN busybox seq 1000; {fill}; sleep 1000\n"));
        let before = builder.host.cgroups();
        let build = tokio::spawn(builder.host.executor().build(request, events, CancellationToken::new()));
        while !matches!(received.recv().await.unwrap(), BuildEvent::Output { .. }) {}
        let has_gone = async {
            while builder.host.cgroups() != before {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), has_gone).await.expect("the command is ended");
        while received.recv().await.is_some() {}
        let failure = build.await.unwrap().map(drop).unwrap_err().to_string();
        assert!(failure.contains("the disk is nearly full"), "{failure}");
    });
}

#[test]
fn a_recursive_wildcard_does_not_follow_symlink_cycles() {
    with_builder(|builder| async move {
        for (package, other) in [("a", "b"), ("b", "a")] {
            let directory = builder.context().join(package);
            fs::create_dir(&directory).unwrap();
            fs::write(directory.join("lock"), package).unwrap();
            symlink(format!("../{other}"), directory.join("uses")).unwrap();
        }
        let built = builder.build(builder.request("FROM busybox\nCOPY --parents **/lock /app/\n")).await;
        assert_eq!([built.read("app/a/lock"), built.read("app/b/lock")], ["a", "b"]);
        assert_eq!(fs::read_dir(built.path("app/a")).unwrap().count(), 1);
    });
}

#[test]
fn copy_with_parents_gives_new_directories_the_mode_and_owner_of_their_source() {
    with_builder(|builder| async move {
        let metadata = |built: &UnpackedImage, path| {
            let metadata = built.path(path).metadata().unwrap();
            (metadata.mode() & 0o7777, metadata.uid())
        };
        // The second build differs only in the mode of a parent, and must not use the cached COPY step.
        for mode in [0o750, 0o711] {
            let dockerfile = format!(
                "FROM busybox AS source\n\
                 RUN mkdir -p /a/b/c && echo > /a/b/c/file && busybox chown 7 /a/b && busybox chmod {mode:o} /a/b\n\
                 FROM busybox\n\
                 RUN mkdir -p /existing/b && busybox chmod 700 /existing/b\n\
                 COPY --from=source --parents /a/./b/c/file /new/\n\
                 COPY --from=source --parents /a/./b/c/file /existing/\n\
                 COPY --from=source --parents --chown=9 /a/./b/c/file /owned/\n"
            );
            let built = builder.build(builder.request(&dockerfile)).await;
            assert_eq!(built.read("new/b/c/file"), "\n");
            assert_eq!(metadata(&built, "new"), (0o755, 0));
            assert_eq!(metadata(&built, "new/b"), (mode, 7));
            assert_eq!(metadata(&built, "new/b/c"), (0o755, 0));
            assert_eq!(metadata(&built, "existing/b"), (0o700, 0));
            assert_eq!(metadata(&built, "owned/b"), (mode, 9));
        }
    });
}
