//! Tests that container directories of earlier releases are read without losing fields.

use swarm_stored::{Encoding, assert_json_kept, check_samples, entries, recordings, recordings_since};

use super::*;
use crate::logs::{ReadOptions, Reader, Stream};
use crate::shared_directories::SharedDirectories;
use crate::shim::control_protocol::{ControlResponse, Request};
use crate::spec::Mount;

const CONTAINERS_PATH: &str = "worker/agent/containers";

#[test]
fn stored_samples_are_read_without_loss() {
    check_samples::<LaunchRecord>("container-launch", Encoding::Json);
    check_samples::<ProcessRecord>("container-state", Encoding::Json);
    check_samples::<ExitRecord>("container-exit", Encoding::Json);
}

/// Shims of an earlier release keep running after an upgrade of the daemon.
#[test]
fn shim_messages_are_read_without_loss() {
    check_samples::<Request>("shim-request", Encoding::Json);
    check_samples::<ControlResponse>("shim-answer", Encoding::Json);
}

#[test]
fn recorded_containers_are_read_without_loss() {
    for recording in recordings() {
        let (mut exit_codes, mut output) = (Vec::new(), Vec::new());
        let paths = entries(&recording.path(CONTAINERS_PATH))
            .into_iter()
            .filter(|path| path.is_dir() && !path.ends_with(".bind-history"));
        for directory in paths.map(ContainerDir::new) {
            assert_json_kept(&directory.join("container.json"), &LaunchRecord::read(&directory).unwrap());
            assert_json_kept(&directory.join("state.json"), &ProcessRecord::read(&directory).unwrap());
            exit_codes.push(Exit::read(&directory).unwrap().map(|exit| exit.code));
            let lines = Reader::new(directory.log_dir(), ReadOptions::default()).read_batch().unwrap();
            output
                .extend(lines.into_iter().map(|line| (String::from_utf8(line.bytes).unwrap(), line.stream)));
        }
        exit_codes.sort_unstable();
        assert_eq!(exit_codes, [None, None, Some(7)]);
        output.sort_by(|one, other| one.0.cmp(&other.0));
        assert_eq!(output, [("err".to_owned(), Stream::Stderr), ("out".to_owned(), Stream::Stdout)]);
    }
}

#[test]
fn recorded_shared_directories_are_restored() {
    let shared = Path::new("/var/lib/swarm-record/shared");
    let mount = Mount::Bind {
        source: shared.join("below"),
        target: "/m".into(),
        readonly: true,
        from_image: false,
        flags: Default::default(),
    };
    let spec = ContainerSpec { mounts: vec![mount], ..ContainerSpec::default() };
    for recording in recordings_since(12) {
        assert_eq!(
            SharedDirectories::open(&recording.path(CONTAINERS_PATH)).unwrap().dirs_containing_sources(&spec),
            [shared]
        );
    }
}
