//! Tests the lifecycle of real containers, from the assignment to the process and its reported status.

use std::sync::Arc;
use std::time::{Duration, Instant};

use swarm_agent::Agent;
use swarm_agent_core::fake::test_assignment;
use swarm_model::{
    AgentMessage, Assignment, DesiredState, ImageRef, LogSubscription, ManagerMessage, Mount, MountKind,
    TaskId, TaskState,
};
use swarm_test_support::Deadline;

use crate::host::{Host, busybox_image, on_host};
use crate::manager::{Manager, Session};

pub fn task(number: u8, image: &ImageRef, script: &str) -> Assignment {
    let mut task = test_assignment(TaskId::from_u128(number.into()), DesiredState::Running);
    task.address = std::net::Ipv4Addr::new(10, 192, 4, 11 + number);
    task.slot = number.into();
    let container = &mut Arc::make_mut(&mut task.spec).container;
    container.image = image.clone();
    container.args = ["sh", "-c", script].map(str::to_owned).to_vec();
    container.stop_grace_period = Duration::from_secs(5);
    task
}

pub fn id(number: u8) -> TaskId {
    TaskId::from_u128(number.into())
}

pub async fn open_session(manager: &mut Manager) -> Session {
    let mut session = manager.session().await;
    session.registration().await;
    session.welcome(&[]).await;
    session
}

pub async fn start_node(host: &Host) -> (ImageRef, Manager, Agent, Session) {
    let image = busybox_image(&host.content());
    let mut manager = Manager::start(Some(host.content())).await;
    let agent = host.start(&manager);
    let session = open_session(&mut manager).await;
    (image, manager, agent, session)
}

pub async fn logs_of(session: &Session, manager: &mut Manager, task: TaskId) -> Vec<String> {
    let tasks = vec![task];
    let subscription = LogSubscription {
        id: 7,
        tasks,
        follow: true,
        tail: None,
        since_micros: None,
        health_checks: false,
        search: None,
    };
    session.send(ManagerMessage::SubscribeLogs(subscription)).await;
    let mut lines = Vec::new();
    let deadline = Deadline::start();
    loop {
        deadline.check("the end of the log");
        let entry = manager.log().await;
        if entry.notice == "end" {
            return lines;
        }
        lines.push(String::from_utf8(entry.line.to_vec()).unwrap());
    }
}

#[test]
fn a_container_runs_logs_exits_and_is_cleaned_up() {
    on_host(|host| async move {
        let (image, mut manager, agent, mut session) = start_node(&host).await;
        let script = "echo I am $(hostname) $WHO; cat /etc/hosts | tail -n 1; echo bad >&2; exit 3";
        let mut one = task(1, &image, script);
        Arc::make_mut(&mut one.spec).container.env = vec!["WHO={{.Service.Name}}.{{.Task.Slot}}".to_owned()];
        session.assign(vec![one]).await;
        let status = session.status(id(1), TaskState::Complete).await;
        assert_eq!((status.state, status.exit_code), (TaskState::Failed, Some(3)), "{status:?}");
        let mut lines = logs_of(&session, &mut manager, id(1)).await;
        lines.sort();
        let own = "000000000000";
        assert_eq!(lines, [format!("10.192.4.12\t{own}"), format!("I am {own} web.1"), "bad".to_owned()]);
        session.assign(Vec::new()).await;
        wait_until(|| {
            // Entries that start with a dot belong to the runtime itself.
            let mut entries = host.directory().join("containers").read_dir().unwrap().flatten();
            let is_container = |it: std::fs::DirEntry| !it.file_name().to_string_lossy().starts_with('.');
            host.cgroups().is_empty() && !entries.any(is_container)
        })
        .await;
        agent.leave().await.unwrap();
        assert_eq!(host.veth_interfaces(), Vec::<String>::new());
    });
}

async fn wait_until(mut condition: impl FnMut() -> bool) {
    let deadline = Deadline::start();
    while !condition() {
        deadline.check("the condition");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[test]
fn a_restarted_agent_adopts_its_containers() {
    on_host(|host| async move {
        let (image, mut manager, agent, mut session) = start_node(&host).await;
        let script = "trap 'echo caught; exit 0' INT; echo up; while :; do sleep 0.05; done";
        let exits = "until [ -e /tmp/exit ]; do sleep 0.05; done; exit 5";
        let mut never_restarted = task(2, &image, exits);
        Arc::make_mut(&mut never_restarted.spec).restart.condition = swarm_model::RestartCondition::None;
        let tasks = || vec![task(1, &image, script), never_restarted.clone(), task(3, &image, exits)];
        let mut pids = Vec::new();
        for count in 1..=3 {
            session.assign(tasks()[..count.into()].to_vec()).await;
            pids.push(session.status(id(count), TaskState::Running).await.pid);
        }
        let pid = pids[0];
        agent.stop().await;
        // Two containers exit while no agent runs.
        for (task, pid) in [(id(2), pids[1]), (id(3), pids[2])] {
            std::fs::write(format!("/proc/{}/root/tmp/exit", pid.unwrap()), "").unwrap();
            wait_until(|| host.directory().join(format!("containers/{task}/exit.json")).exists()).await;
        }

        let agent = host.start(&manager);
        let mut session = manager.session().await;
        let statuses = session.registration().await.statuses;
        assert_eq!((statuses[0].1.state, statuses[0].1.pid), (TaskState::Running, pid));
        assert_eq!((statuses[1].1.state, statuses[1].1.exit_code), (TaskState::Failed, Some(5)));
        // The agent may still restart this task, so it reports the exit only after the leader has responded.
        assert_eq!((statuses[2].1.state, statuses[2].1.exit_code), (TaskState::Starting, None));
        assert!(
            std::time::UNIX_EPOCH.elapsed().unwrap() - Duration::from_micros(statuses[0].1.at.as_micros())
                < Duration::from_secs(60)
        );
        session.welcome(&[]).await;
        let held = session.status(id(3), TaskState::Running).await;
        assert_eq!((held.state, held.exit_code), (TaskState::Failed, Some(5)));
        let mut stopped = tasks();
        stopped[0].desired = DesiredState::Shutdown;
        session.assign(stopped).await;
        // The new agent looks up the image's stop signal again and sends it to the container.
        let status = session.status(id(1), TaskState::Shutdown).await;
        assert_eq!((status.state, status.exit_code), (TaskState::Shutdown, Some(0)));
        assert_eq!(logs_of(&session, &mut manager, id(1)).await, ["up", "caught"]);
        agent.leave().await.unwrap();
        assert!(host.cgroups().is_empty());
    });
}

#[test]
fn a_container_whose_record_was_lost_is_adopted_with_its_network() {
    on_host(|host| async move {
        let (image, mut manager, agent, mut session) = start_node(&host).await;
        let server = task(1, &image, "echo hello > /tmp/index.html; exec httpd -f -p 80 -h /tmp");
        session.assign(vec![server.clone()]).await;
        let pid = session.status(id(1), TaskState::Running).await.pid;
        agent.stop().await;
        let record = host.directory().join(format!("state/tasks/{}.json", id(1)));
        std::fs::remove_file(&record).unwrap();

        let agent = host.start(&manager);
        let mut session = manager.session().await;
        let statuses = session.registration().await.statuses;
        assert_eq!((statuses[0].0, statuses[0].1.state, statuses[0].1.pid), (id(1), TaskState::Running, pid));
        session.welcome(&[]).await;
        session.assign(vec![server.clone()]).await;
        wait_until(|| record.exists()).await;
        let address = std::net::SocketAddr::from((server.address, 80));
        let deadline = Deadline::start();
        while let Err(error) = std::net::TcpStream::connect_timeout(&address, Duration::from_millis(100)) {
            deadline.check(&format!("a connection to {address}: {error}"));
        }
        assert!(std::path::Path::new(&format!("/proc/{}", pid.unwrap())).exists());
        agent.leave().await.unwrap();
        assert!(host.cgroups().is_empty());
        assert_eq!(host.veth_interfaces(), Vec::<String>::new());
    });
}

#[test]
fn a_volume_outlives_its_tasks_and_the_node_leaving_the_cluster() {
    on_host(|host| async move {
        let (image, mut manager, agent, mut session) = start_node(&host).await;
        let writes = |number, script| {
            let mut task = task(number, &image, script);
            let kind = MountKind::volume("data".to_owned());
            let mount = Mount { kind, target: "/data".to_owned(), read_only: false };
            Arc::make_mut(&mut task.spec).container.mounts = vec![mount];
            task
        };
        session.assign(vec![writes(1, "echo kept > /data/file")]).await;
        let status = session.status(id(1), TaskState::Complete).await;
        assert_eq!(status.state, TaskState::Complete, "{status:?}");
        session.assign(vec![writes(2, "cat /data/file")]).await;
        session.status(id(2), TaskState::Complete).await;
        assert_eq!(logs_of(&session, &mut manager, id(2)).await, ["kept"]);
        agent.leave().await.unwrap();
        assert_eq!(std::fs::read(host.volumes().join("data/file")).unwrap(), b"kept\n");
    });
}

#[test]
fn anonymous_volumes_are_removed_with_their_task_and_subpaths_cannot_escape() {
    on_host(|host| async move {
        let (image, mut manager, agent, mut session) = start_node(&host).await;
        let mount = |kind, target: &str| Mount { kind, target: target.to_owned(), read_only: false };
        let part = |subpath: &str| MountKind::Volume {
            name: "data".to_owned(),
            no_copy: true,
            subpath: subpath.to_owned(),
        };
        let with = |number, mounts, script| {
            let mut task = task(number, &image, script);
            let container = &mut Arc::make_mut(&mut task.spec).container;
            (container.mounts, container.read_only) = (mounts, true);
            task
        };
        std::fs::create_dir_all(host.volumes().join("data/app/logs")).unwrap();
        std::os::unix::fs::symlink("/etc", host.volumes().join("data/out")).unwrap();
        let script = "exec 2>&1; ls /bin/busybox; ls /empty; stat -c %a /tmp; touch /empty/x /bin/x /logs/x /x; df -P /empty | grep -c overlay; true";
        let mounts = vec![
            mount(MountKind::Anonymous { no_copy: false }, "/bin"),
            mount(MountKind::Anonymous { no_copy: true }, "/empty"),
            mount(part("app/logs"), "/logs"),
            mount(MountKind::tmpfs(None, Some(0o750)), "/tmp"),
        ];
        session
            .assign(vec![with(1, mounts, script), with(2, vec![mount(part("out"), "/data")], "true")])
            .await;
        let ends = session.statuses(2, |state| state.is_final()).await;
        let error: String = ends.values().map(|status| status.error.as_str()).collect();
        assert_eq!(ends[&id(1)].state, TaskState::Complete, "{error}");
        assert!(error.contains("link out of a directory that other containers can write to"), "{error}");
        let logs = logs_of(&session, &mut manager, id(1)).await;
        assert_eq!(logs, ["/bin/busybox", "750", "touch: /x: Read-only file system", "0"]);
        assert!(host.volumes().join("data/app/logs/x").exists());
        let own = host.directory().join("containers").join(id(1).to_string()).join("own");
        session.assign(Vec::new()).await;
        wait_until(|| !own.exists()).await;
        agent.leave().await.unwrap();
    });
}

#[test]
fn task_errors_name_their_cause() {
    on_host(|host| async move {
        let (image, _manager, agent, mut session) = start_node(&host).await;
        let missing = ImageRef {
            name: "shop/web:9".to_owned(),
            digest: Some(format!("sha256:{}", "a".repeat(64))),
            ..image.clone()
        };
        let mut command = task(2, &image, "");
        Arc::make_mut(&mut command.spec).container.args = vec!["/nope".to_owned()];
        let mut hog = task(3, &image, "tail /dev/zero");
        Arc::make_mut(&mut hog.spec).limits.memory_bytes = Some(16 << 20);
        let mut writer = task(4, &image, "dd if=/dev/zero of=/big bs=64k count=320; sleep 1000");
        Arc::make_mut(&mut writer.spec).limits.disk_bytes = Some(16 << 20);
        session.assign(vec![task(1, &missing, "true"), command, hog, writer]).await;
        let ends = session.statuses(4, |state| state.is_final()).await;
        let text = |number| format!("{} {}", ends[&id(number)].state, ends[&id(number)].error);
        assert!(
            text(1).starts_with("rejected image shop/web:9: no manager has the image data sha256:aaa"),
            "{}",
            text(1)
        );
        let not_found = "failed command not found: \"/nope\" does not exist in the image";
        assert!(text(2).starts_with(not_found), "{}", text(2));
        assert_eq!(text(3), "failed killed by the kernel: out of memory (limit 16 MiB)");
        assert!(ends[&id(3)].oom_killed);
        let wrote = "failed the container's writable layer exceeded the limit of 16 MiB";
        assert!(text(4).starts_with(wrote), "{}", text(4));
        let files = host.directory().join("containers").join(id(4).to_string()).join("upper");
        wait_until(|| !files.exists()).await;
        agent.leave().await.unwrap();
        assert!(host.cgroups().is_empty());
    });
}

#[test]
fn thirty_containers_start_together() {
    on_host(|host| async move {
        let (image, _manager, agent, mut session) = start_node(&host).await;
        let started_at = Instant::now();
        session.assign(vec![task(1, &image, "sleep 1000")]).await;
        session.status(id(1), TaskState::Running).await;
        let first = started_at.elapsed();
        let started_at = Instant::now();
        session.assign(vec![task(1, &image, "sleep 1000"), task(2, &image, "sleep 1000")]).await;
        session.status(id(2), TaskState::Running).await;
        let second = started_at.elapsed();
        let started_at = Instant::now();
        let all: Vec<_> = (1..=32).map(|number| task(number, &image, "sleep 1000")).collect();
        session.assign(all.clone()).await;
        let mut running = std::collections::BTreeSet::from([id(1), id(2)]);
        let deadline = Deadline::start();
        while running.len() < all.len() {
            deadline.check("the task statuses");
            if let AgentMessage::Statuses(statuses) = session.message().await {
                let new = statuses.into_iter().filter(|(_, status)| {
                    assert!(!status.state.is_final(), "{status:?}");
                    status.state == TaskState::Running
                });
                running.extend(new.map(|(task, _)| task));
            }
        }
        println!(
            "first {first:?} (with the image), second {second:?}, thirty more {:?}",
            started_at.elapsed()
        );
        agent.leave().await.unwrap();
        assert!(host.cgroups().is_empty());
        assert_eq!(host.veth_interfaces(), Vec::<String>::new());
    });
}
