//! Runs complete backup jobs against S3 servers on loopback.

mod mock;
mod rclone;

use std::io;

use self::mock::{Fault, Mock, S3Call, error_body, listing};
use crate::credentials::Credentials;
use crate::names::Backup;
use crate::protocol::{self, FrameKind};
use crate::{BackupOperation, Destination, Job, PutResult, Retention};

const ARCHIVE: &[u8] = b"the archive of a volume";

struct Client {
    endpoint: String,
    prefix: &'static str,
    credentials: &'static str,
}

impl Client {
    fn new(endpoint: &str) -> Self {
        let credentials = "aws_access_key_id=key\naws_secret_access_key=secret";
        Self { endpoint: endpoint.to_owned(), prefix: "", credentials }
    }

    /// Runs a job and returns the payloads of the worker's frames of the given kind.
    fn run(&self, task: BackupOperation, archive: &[u8], wanted: FrameKind) -> io::Result<Vec<Vec<u8>>> {
        let destination = Destination::Bucket {
            endpoint: Some(self.endpoint.clone()),
            region: "us-east-1".to_owned(),
            bucket: "bucket".to_owned(),
            prefix: self.prefix.to_owned(),
            credentials: Credentials::parse(self.credentials.as_bytes()).unwrap(),
        };
        let job = Job { destination, name: "data".to_owned(), task };
        let (mut input, mut output) = (Vec::<u8>::new(), Vec::<u8>::new());
        protocol::write_frame(&mut input, FrameKind::Start, &serde_json::to_vec(&job)?)?;
        for chunk in archive.chunks(protocol::MAX_FRAME_BYTES) {
            protocol::write_frame(&mut input, FrameKind::Chunk, chunk)?;
        }
        protocol::write_frame(&mut input, FrameKind::End, &[])?;
        super::run_job(&mut &input[..], &mut output)?;
        let mut output = &output[..];
        let messages = std::iter::from_fn(|| protocol::read_frame(&mut output).ok());
        Ok(messages.filter(|(kind, _)| *kind == wanted).map(|(_, bytes)| bytes).collect())
    }

    fn put(&self, second: u64, keep: u32, archive: &[u8]) -> io::Result<Backup> {
        let (at_micros, retention) =
            (second * 1_000_000, Some(Retention { last: keep, ..Retention::default() }));
        let task = BackupOperation::Put {
            at_micros,
            retention,
            recipients: Vec::new(),
            expected_bytes: 0,
            is_incomplete: false,
            is_empty: false,
        };
        let created: PutResult = serde_json::from_slice(&self.run(task, archive, FrameKind::End)?[0])?;
        assert_eq!(created.undeleted, None);
        Ok(created.backup)
    }

    fn list(&self) -> io::Result<Vec<Backup>> {
        let chunks = self.run(BackupOperation::List, &[], FrameKind::Chunk)?;
        Ok(chunks.iter().map(|chunk| serde_json::from_slice(chunk).unwrap()).collect())
    }

    fn restore(&self) -> Vec<u8> {
        self.run(BackupOperation::Get { backup: None, identity: String::new() }, &[], FrameKind::Chunk)
            .unwrap()
            .concat()
    }
}

fn start() -> (Mock, Client) {
    let mock = Mock::start();
    let client = Client::new(&mock.endpoint);
    (mock, client)
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: io::Result<T>, expected: &str) {
    let text = result.unwrap_err().to_string();
    assert!(text.contains(expected), "expected {expected:?} in: {text}");
}

/// Checks that a backup replaces an older one despite the fault. Returns the affected request and later ones.
fn check_recovers(call: S3Call, times: usize, fault: Fault) -> Vec<mock::Request> {
    let (mock, client) = start();
    client.put(1, 1, b"old").unwrap();
    let earlier = mock.requests(call).len();
    mock.inject(call, times, fault);
    let created = client.put(2, 1, ARCHIVE).unwrap();
    let requests = mock.requests(call).split_off(earlier);
    assert_eq!(client.list().unwrap(), [created], "{call:?}");
    assert_eq!(client.restore(), ARCHIVE, "{call:?}");
    requests
}

/// Checks that a persistent fault fails a backup and leaves the bucket unchanged.
fn check_fails(call: S3Call, fault: Fault, expected: &str) {
    let (mock, client) = start();
    client.put(1, 1, b"old").unwrap();
    let before = mock.state().objects.clone();
    mock.inject(call, 1000, fault);
    assert_fails(client.put(2, 1, ARCHIVE), expected);
    assert_eq!(mock.state().objects, before);
    assert_eq!(mock.state().upload, None);
}

/// Checks that the faults fail a backup, but delete neither it nor the older one. The last fault persists.
fn check_unverified(call: S3Call, faults: &[Fault], expected: &str) {
    let (mock, client) = start();
    client.put(1, 1, b"old").unwrap();
    for fault in faults {
        mock.inject(call, 1, fault.clone());
    }
    mock.inject(call, 1000, faults.last().unwrap().clone());
    let text = client.put(2, 1, ARCHIVE).unwrap_err().to_string();
    assert!(text.contains("was uploaded but not verified") && text.contains(expected), "{text}");
    assert_eq!(text.contains("permission"), expected.starts_with("s3:"), "{text}");
    let objects = mock.state().objects.clone();
    let [(_, old), (_, new), (mark, _)] = objects.iter().collect::<Vec<_>>()[..] else {
        panic!("{objects:?}")
    };
    assert_eq!([old, new].map(|file| zstd::decode_all(&file[..]).unwrap()), [&b"old"[..], ARCHIVE]);
    assert!(mark.ends_with("02.000Z-scheduled.unverified"), "{mark}");
    mock.clear_faults();
    assert_eq!(client.restore(), b"old");
}

#[test]
fn responses_of_gcs_and_rclone_are_parsed() {
    let (_mock, client) = start();
    let created = [1, 2, 3].map(|second| client.put(second, 3, ARCHIVE).unwrap());
    assert_eq!(client.list().unwrap(), created);
    assert_eq!(client.restore(), ARCHIVE);
}

#[test]
fn an_empty_post_has_a_content_length() {
    let (mock, client) = start();
    client.put(1, 1, ARCHIVE).unwrap();
    assert_eq!(mock.requests(S3Call::Create)[0].headers["content-length"], "0");
}

#[test]
fn requests_are_signed_with_one_profile() {
    let (mock, mut client) = start();
    client.credentials = "\u{feff}[work]\r\naws_access_key_id=W\r\naws_session_token=t\r\n\
                          [default]\r\naws_access_key_id=D\r\naws_secret_access_key=d\r\n";
    client.list().unwrap();
    let query = mock.requests(S3Call::List).remove(0).query;
    assert!(query["X-Amz-Credential"].starts_with("D/"), "{query:?}");
    assert!(!query.contains_key("X-Amz-Security-Token"), "{query:?}");
}

#[test]
fn a_corrupted_part_fails_its_checksum_and_is_resent() {
    let parts = check_recovers(S3Call::Part, 1, Fault::CorruptRequest);
    assert_eq!(parts.len(), 2);
    assert_eq!(parts[0].query["X-Amz-SignedHeaders"], "content-md5;host");
}

#[test]
fn an_error_body_with_status_200_is_retried() {
    let fault = Fault::Respond(200, error_body("InternalError"));
    for call in [S3Call::Create, S3Call::Part, S3Call::Complete, S3Call::Get, S3Call::Put] {
        assert_eq!(check_recovers(call, 2, fault.clone()).len(), 3, "{call:?}");
    }
    // The new backup's mark takes three attempts. The old backup and its six possible marks follow.
    assert_eq!(check_recovers(S3Call::Delete, 2, fault.clone()).len(), 10);
    check_recovers(S3Call::List, 2, fault.clone());
    check_fails(S3Call::Complete, fault, "InternalError");
}

#[test]
fn interrupted_responses_do_not_fail_a_backup() {
    assert_eq!(check_recovers(S3Call::Complete, 1, Fault::Disconnect).len(), 2);
    assert_eq!(check_recovers(S3Call::Complete, 1, Fault::Respond(200, "  ".to_owned())).len(), 2);
    assert_eq!(check_recovers(S3Call::Get, 2, Fault::Disconnect).len(), 3);
}

#[test]
fn a_backup_succeeds_only_once_it_is_listed() {
    check_recovers(S3Call::List, 3, Fault::Respond(200, listing("")));
    let empty = Fault::Respond(200, listing(""));
    check_unverified(S3Call::List, &[empty], "the file was not found at the destination");
    let short = "<Contents><Key>data/19700101T000002.000Z-scheduled.tar.zst</Key><Size>1</Size></Contents>";
    check_fails(S3Call::List, Fault::Respond(200, listing(short)), "its size at the destination is 1 bytes");
    check_unverified(S3Call::List, &[Fault::Respond(403, error_body("AccessDenied"))], "s3:ListBucket");
}

#[test]
fn a_backup_succeeds_only_once_it_is_read_back() {
    check_fails(S3Call::Get, Fault::CorruptResponse, "is corrupt");
    check_fails(S3Call::Get, Fault::Respond(200, String::new()), "is corrupt");
    check_unverified(S3Call::Get, &[Fault::Respond(403, error_body("AccessDenied"))], "s3:GetObject");
    let busy = || Fault::Respond(503, error_body("SlowDown"));
    check_unverified(S3Call::Get, &[busy()], "SlowDown");
    check_unverified(S3Call::Get, &[Fault::Disconnect, busy()], "SlowDown");
}

#[test]
fn invalid_and_endless_listings_fail() {
    let check =
        |body: String, expected: &str| check_unverified(S3Call::List, &[Fault::Respond(200, body)], expected);
    check("<html/>".to_owned(), "invalid S3 response");
    check(listing("<IsTruncated>true</IsTruncated>"), "NextContinuationToken is missing");
    check(listing("<NextContinuationToken>again</NextContinuationToken>"), "more than 200 pages");
    let (mock, client) = start();
    mock.inject(S3Call::List, 1, Fault::Respond(200, " ".repeat(5 << 20)));
    assert_fails(client.list(), "exceeds the size limit");
}
