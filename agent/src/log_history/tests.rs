//! Tests of archiving and searching, on real files that are written as the shim and the proxy write them.

use std::io::Write;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use swarm_model::LogSearch;
use swarm_runtime::logs::{ENTRY_LIMIT_BYTES, LinePrefix, Stream};

use super::*;

struct TestNode {
    directory: tempfile::TempDir,
    history: Arc<LogHistory>,
    tasks: BTreeMap<u128, LiveTask>,
    now: Timestamp,
}

fn open(directory: &Path) -> Arc<LogHistory> {
    let history = directory.join(LOG_HISTORY_DIRECTORY);
    Arc::new(LogHistory::open(history, directory.to_owned(), HistoryLimits::default()))
}

fn append(path: &Path, bytes: &[u8]) {
    fs::OpenOptions::new().create(true).append(true).open(path).unwrap().write_all(bytes).unwrap();
}

impl TestNode {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let now = Timestamp::now() - SignedDuration::from_hours(1);
        Self { history: open(directory.path()), directory, tasks: BTreeMap::new(), now }
    }

    fn restart(&mut self) {
        self.history = open(self.directory.path());
        self.tasks.values().for_each(|task| self.history.add_task(task.clone()));
    }

    fn start(&mut self, id: u128, service: &str) -> &mut LiveTask {
        let log_directory = self.directory.path().join(id.to_string());
        fs::create_dir(&log_directory).unwrap();
        let (service, stack) = (service.to_owned(), Some("shop".to_owned()));
        let task =
            LiveTask { id: TaskId::from_u128(id), service, stack, slot: 1, log_directory, is_archived: true };
        self.history.add_task(task.clone());
        self.tasks.entry(id).or_insert(task)
    }

    fn tick(&mut self) -> Timestamp {
        self.now += SignedDuration::from_millis(1);
        self.now
    }

    fn write(&mut self, id: u128, is_partial: bool, text: &str) {
        let mut line = Vec::new();
        LinePrefix::new(self.tick(), Stream::Stdout).append(&mut line, is_partial, text.as_bytes());
        append(&file_path(&self.tasks[&id].log_directory, 0), &line);
    }

    fn rotate(&self, id: u128) {
        let path = |age| file_path(&self.tasks[&id].log_directory, age);
        if path(0).exists() {
            for age in [1, 0].into_iter().filter(|age| path(*age).exists()) {
                fs::rename(path(age), path(age + 1)).unwrap();
            }
        }
        // Rotations in a test can be faster than the clock of the file system.
        self.history.rotations.lock().clear();
        self.history.archive_rotated(|| false);
    }

    fn remove(&mut self, id: u128) {
        let task = self.tasks.remove(&id).unwrap();
        self.history.remove_task(task.id);
        fs::remove_dir_all(task.log_directory).unwrap();
    }

    fn request(&mut self, service: &str, path: &str) {
        let line = format!(r#"{{"time":"{:.3}","path":"{path}","service_name":"{service}"}}"#, self.tick());
        append(&self.directory.path().join("access.log"), (line + "\n").as_bytes());
    }

    fn search(&self, query: Query) -> Search {
        Search::new(Arc::clone(&self.history), query).unwrap()
    }

    fn find(&self, service: &str, pattern: &str) -> Vec<String> {
        read(&mut self.search(query(service, pattern)))
    }

    fn segments(&self) -> Vec<PathBuf> {
        self.history.store.list(|_, _| true).unwrap().into_iter().map(|segment| segment.path).collect()
    }
}

fn query(service: &str, pattern: &str) -> Query {
    let (service, pattern) = (service.to_owned(), pattern.to_owned());
    let search = LogSearch { service, pattern, output: true, access_log: true, ..LogSearch::default() };
    Query { search, ..Query::default() }
}

fn read(search: &mut Search) -> Vec<String> {
    let mut lines = Vec::new();
    let mut sink = |event: SearchEvent<'_>| {
        match event {
            SearchEvent::Line(_, entry) => lines.push(String::from_utf8(entry.bytes).unwrap()),
            SearchEvent::Unreadable(_) => lines.push("unreadable".to_owned()),
            SearchEvent::Progress => {}
        }
        Ok(())
    };
    search.read(&mut sink).unwrap();
    lines
}

#[test]
fn every_line_is_found_once_across_rotations_crashes_and_removals() {
    for seed in 0..12 {
        let (mut random, mut node) = (StdRng::seed_from_u64(seed), TestNode::new());
        let (mut task, mut written, mut followed) = (1, Vec::new(), Vec::new());
        node.start(task, "web");
        let mut follower = node.search(Query { follow: true, ..query("web", "") });
        for step in 0..80 {
            match random.random_range(0..14) {
                0..=2 => node.rotate(task),
                3 => {
                    node.remove(task);
                    task += 1;
                    node.start(task, "web");
                }
                // The daemon crashes after archiving a task, and before deleting the container.
                4 => {
                    node.history.archive_task(&node.tasks[&task], true).unwrap();
                    followed.extend(read(&mut follower));
                    node.restart();
                    let since_micros = Some(micros(node.tick()));
                    follower = node.search(Query { follow: true, since_micros, ..query("web", "") });
                }
                5 => followed.extend(read(&mut follower)),
                _ => {
                    let text = format!("{} {step}", ["error", "ok"][random.random_range(0..2_usize)]);
                    node.write(task, false, &text);
                    written.push((micros(node.now), text));
                }
            }
        }
        followed.extend(read(&mut follower));
        assert_eq!(followed, written.iter().map(|it| it.1.clone()).collect::<Vec<_>>(), "seed {seed}");
        for pattern in ["", "^error"] {
            let [since, until] =
                [0, written.len() / 2].map(|low| written[low + random.random_range(0..written.len() / 2)].0);
            let mut filtered = Query { since_micros: Some(since), ..query("web", pattern) };
            filtered.search.until_micros = Some(until);
            let is_match = |it: &&(u64, String)| {
                (since..=until).contains(&it.0) && (pattern.is_empty() || it.1.starts_with("error"))
            };
            let expected: Vec<_> = written.iter().filter(is_match).map(|it| it.1.clone()).collect();
            assert_eq!(read(&mut node.search(filtered)), expected, "seed {seed}");
        }
    }
}

#[test]
fn the_tail_counts_matches_across_files_and_a_followed_search_continues_after_it() {
    let mut node = TestNode::new();
    node.start(1, "web");
    for number in 0..20 {
        node.write(1, false, &number.to_string());
        if number % 3 == 2 {
            node.rotate(1);
        }
    }
    let mut matches: Vec<String> = (0..20).step_by(2).map(|it: u32| it.to_string()).collect();
    for tail in 0..12 {
        let mut search = node.search(Query { tail: Some(tail), follow: true, ..query("web", "[02468]$") });
        assert_eq!(read(&mut search), matches[matches.len().saturating_sub(tail as usize)..]);
        ["1", "100"].iter().for_each(|text| node.write(1, false, text));
        matches.push("100".to_owned());
        assert_eq!(read(&mut search), ["100"]);
    }
}

#[test]
fn patterns_match_the_text_of_whole_lines() {
    let mut node = TestNode::new();
    node.start(1, "web");
    let lines = ["Error: a", "an error", "", "tty\r", "stdout F 20", "ÄRGER"];
    lines.iter().for_each(|text| node.write(1, false, text));
    for (pattern, expected) in [
        ("(?i)^error", &[0][..]),
        (r"\berror\z", &[1]),
        ("^$", &[2]),
        ("tty$", &[3]),
        ("stdout|F |20", &[4]),
        (r"a\s+\d|a\n", &[]),
        ("(?s)a.*error", &[1]),
        ("^[^r]*$", &[2, 3, 4, 5]),
        ("(?i)ärger", &[5]),
        ("x*", &[0, 1, 2, 3, 4, 5]),
    ] {
        assert_eq!(
            node.find("web", pattern),
            expected.iter().map(|at: &usize| lines[*at]).collect::<Vec<_>>(),
            "{pattern}"
        );
    }
    let start = "x".repeat(ENTRY_LIMIT_BYTES - 3) + "nee";
    node.write(1, true, &start);
    node.rotate(1);
    node.write(1, false, "dle");
    node.write(1, true, "needle without a newline");
    assert_eq!(node.find("web", "needle"), [start + "dle", "needle without a newline".to_owned()]);
    for invalid in ["(", "a{1000}{1000}{1000}", &"(".repeat(500), r"(a)\1"] {
        assert!(Search::new(Arc::clone(&node.history), query("web", invalid)).is_err(), "{invalid}");
    }
}

#[test]
fn large_and_damaged_segments_do_not_hide_other_lines() {
    let (mut node, mut random) = (TestNode::new(), StdRng::seed_from_u64(0));
    node.start(1, "web");
    let mut line = || (0..40).map(|_| format!("{:x}", random.random::<u128>())).collect::<String>();
    let mut lines: Vec<String> = (0..1_200).map(|_| line()).collect();
    lines.iter().for_each(|text| node.write(1, false, text));
    // A power loss leaves zeros, and an unfinished line.
    let directory = node.tasks[&1].log_directory.clone();
    append(&file_path(&directory, 0), &vec![0; 600 << 10]);
    fs::write(directory.join("unfinished.stderr"), format!("{:.9} stderr P last\n", node.tick())).unwrap();
    lines.push("last".to_owned());
    node.remove(1);
    assert_eq!(node.find("web", ""), lines);
    let stopped = node.search(query("web", "")).read(&mut |_| Err(io::ErrorKind::BrokenPipe.into()));
    assert!(stopped.is_err());

    let largest = node.segments().into_iter().max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    fs::OpenOptions::new().write(true).open(largest).unwrap().set_len(100 << 10).unwrap();
    assert_eq!(node.find("web", "last"), ["unreadable", "last"]);
}

#[test]
fn many_short_logs_share_few_files_and_survive_a_torn_write() {
    let (mut node, mut written, mut followed) = (TestNode::new(), Vec::new(), Vec::new());
    let mut follower = node.search(Query { follow: true, ..query("job", "") });
    let mut run = |node: &mut TestNode, id: u128| {
        node.start(id, "job");
        node.write(id, false, &id.to_string());
        node.remove(id);
        written.push(id.to_string());
    };
    for id in 1..=300 {
        run(&mut node, id);
        followed.extend((id % 7 == 6).then(|| read(&mut follower)).into_iter().flatten());
    }
    let files = BTreeSet::from_iter(node.segments());
    assert_eq!(files.len(), 18);
    let all =
        Vec::from_iter(files.iter().flat_map(|it| zstd::decode_all(&fs::read(it).unwrap()[..]).unwrap()));
    assert_eq!(memchr::memchr_iter(b'\n', &all).count(), 300);
    // A power loss cuts the next segment short, or leaves zeros.
    let torn = pack::encode(&format!("{}.1.1.1.1.{}.zst", TaskId::from_u128(999), u64::MAX), &[1; 50]);
    let packs = files.iter().filter(|it| it.to_string_lossy().contains(pack::NAME_PREFIX));
    packs.zip([&torn[..torn.len() - 1], &[0; 99]]).for_each(|(path, tail)| append(path, tail));
    node.restart();
    run(&mut node, 301);
    assert_eq!(followed, written[..300]);
    assert_eq!(node.find("job", ""), written);
    // The oldest pack goes as a whole.
    node.history.enforce_limits(17 * (16 << 10)).unwrap();
    assert_eq!(node.find("job", ""), written[16 + 256..]);
    node.history.enforce_limits(u64::MAX).unwrap();
    assert_eq!(fs::read_dir(&node.history.store.directory).unwrap().count(), 0);
}

#[test]
fn stored_packs_are_read() {
    let node = TestNode::new();
    let directory = node.history.store.directory.join("job@shop");
    fs::create_dir_all(&directory).unwrap();
    let pack = include_bytes!("../../../tests/stored/data/samples/log-pack.zst");
    append(&directory.join("pack.0000000000000001.zst"), pack);
    assert_eq!(node.find("job", ""), ["first", "second"]);
}

#[test]
fn preloaded_segments_keep_their_lines_and_order() {
    let (mut node, mut written) = (TestNode::new(), Vec::new());
    for (id, files) in [(1, 1), (2, 4), (3, 2)] {
        node.start(id, "web");
        for file in 0..files {
            (0..10).for_each(|_| node.write(id, false, &"x".repeat(4_000)));
            written.push(format!("mark {id} {file}"));
            node.write(id, false, written.last().unwrap());
            node.rotate(id);
        }
        node.remove(id);
    }
    let found = node.find("web", "mark");
    assert_eq!(found.len(), written.len(), "{found:?}");
    assert!(found.iter().zip(&written).all(|(found, written)| found.ends_with(written)), "{found:?}");
}

#[test]
fn the_access_log_is_split_by_service_and_read_once() {
    let mut node = TestNode::new();
    let paths = |lines: Vec<String>| {
        lines.iter().map(|line| line.split('"').nth(7).unwrap().to_owned()).collect::<Vec<_>>()
    };
    let mut follower = node.search(Query { follow: true, ..query("shop_web", "") });
    for path in ["/1", "/2", "/3"] {
        for service in ["shop_web", "shop_api", "../escape"] {
            node.request(service, path);
        }
        let directory = node.directory.path();
        fs::rename(directory.join("access.log"), directory.join(ROTATED_ACCESS_LOG)).unwrap();
        node.history.rotations.lock().clear();
        node.history.archive_rotated(|| false);
        assert_eq!(paths(read(&mut follower)), [path]);
    }
    node.request("shop_web", "/4");
    node.request("new", "/5");
    assert_eq!(node.segments().len(), 6);
    assert_eq!(paths(node.find("shop_web", "")), ["/1", "/2", "/3", "/4"]);
    assert_eq!(paths(node.find("shop_api", "/[24]")), ["/2"]);
    let found =
        ["shop_api", "new", "shop"].map(|name| node.search(query(name, "no match")).has_logs().unwrap());
    assert_eq!(found, [true, true, false]);
}

#[test]
fn archiving_is_repeated_after_a_failure() {
    let mut node = TestNode::new();
    node.request("web", "/");
    let (directory, store) = (node.directory.path(), &node.history.store.directory);
    fs::rename(directory.join("access.log"), directory.join(ROTATED_ACCESS_LOG)).unwrap();
    fs::write(store, "not a directory").unwrap();
    node.history.archive_rotated(|| false);
    fs::remove_file(store).unwrap();
    *node.history.rotations.lock().get_mut(&None).unwrap().retry_at.as_mut().unwrap() = Instant::now();
    assert_eq!([(); 2].map(|()| node.history.archive_rotated(|| false)), [true, false]);
    assert_eq!(node.segments().len(), 1);
}

#[test]
fn limits_delete_old_segments_and_the_driver_none_leaves_no_history() {
    let mut node = TestNode::new();
    let recent = node.now;
    for (id, service, days) in
        [(1, "old", 15), (2, "web", 13), (3, "web", 0), (4, "db", 13), (5, "private", 0)]
    {
        node.now = recent - SignedDuration::from_hours(24 * days);
        let task = LiveTask { is_archived: service != "private", ..node.start(id, service).clone() };
        node.history.add_task(task);
        node.write(id, false, &id.to_string());
        node.remove(id);
    }
    let leftover = node.history.store.directory.join(".new-0");
    fs::write(&leftover, "half").unwrap();
    node.restart();
    assert!(!leftover.exists());
    let mut stack = query("", "");
    stack.search.stack = "shop".to_owned();
    for (shortfall_bytes, expected) in [(0, &["4", "2", "3"][..]), (1, &["4", "3"]), (u64::MAX, &[])] {
        node.history.enforce_limits(shortfall_bytes).unwrap();
        assert_eq!(read(&mut node.search(stack.clone())), expected);
        assert_eq!(node.segments().len(), expected.len());
    }
    assert_eq!(fs::read_dir(&node.history.store.directory).unwrap().count(), 0);
}
