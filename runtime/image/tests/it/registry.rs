//! Tests pulls from a misbehaving mock registry on loopback.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use serde_json::json;
use swarm_image::media_type::{OCI_INDEX, OCI_MANIFEST};
use swarm_image::{
    Compression, ContentStore, Credentials, Digest, IngestError, Platform, Progress, Reference, Registry,
    RegistryConfig, RegistryError, RegistryOptions, Timeouts,
};
use tokio::net::TcpListener;

use crate::server::{Reply, Server, blob_path};
use crate::support::{Image, Tar, chain, describe};

struct Fixture {
    server: Server,
    registry: Registry,
    store: ContentStore,
    image: Image,
    _dir: tempfile::TempDir,
}

fn options_with_login(domain: String, credentials: Credentials) -> RegistryOptions {
    let access = RegistryConfig { credentials: Some(credentials), ..RegistryConfig::default() };
    RegistryOptions { configs: BTreeMap::from([(domain, access)]), ..RegistryOptions::default() }
}

const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

async fn fixture() -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    let layers = [
        Tar::default().file("base", &[1; 100_000]).end(),
        Tar::default().file("app", b"2").end(),
        Tar::default().file("data", b"3").end(),
        Tar::default().file("more", b"4").end(),
    ];
    Fixture {
        server: Server::start().await,
        registry: Registry::new(RegistryOptions::default()),
        store: ContentStore::open(dir.path()).unwrap(),
        image: Image::new(&layers, Compression::Gzip),
        _dir: dir,
    }
}

impl Fixture {
    fn use_short_timeouts(&mut self) {
        let [connect, response, idle] = [SHORT_TIMEOUT; 3];
        let timeouts = Timeouts { connect, response, idle, ..Timeouts::default() };
        self.registry = Registry::new(RegistryOptions { timeouts, ..RegistryOptions::default() });
    }

    async fn pull(&self, suffix: &str) -> Result<(), RegistryError> {
        let reference = self.server.reference(suffix);
        let platform = Platform::current();
        let image = self.registry.pull(&reference, &platform, &self.store, |_| {}).await?;
        assert!(image.blobs().all(|blob| self.store.contains(&blob.digest)));
        Ok(())
    }

    async fn pull_error(&self, suffix: &str) -> RegistryError {
        let error = self.pull(suffix).await.unwrap_err();
        for (digest, size) in self.store.list().unwrap() {
            let mut content = self.store.open_blob(&digest).unwrap();
            let mut bytes = Vec::new();
            std::io::Read::read_to_end(&mut content, &mut bytes).unwrap();
            let actual = (Digest::of(&bytes), bytes.len() as u64);
            assert_eq!(actual, (digest, size), "only verified blobs are kept");
        }
        error
    }
}

#[tokio::test]
async fn an_image_is_resolved_and_pulled_once() {
    let f = fixture().await;
    f.server.serve_image(&f.image, "1");
    let resolved = f.registry.resolve(&f.server.reference(":1")).await.unwrap();
    assert_eq!(resolved.target, f.image.target());
    assert!(
        resolved.supports_platform(&Platform::current())
            && !resolved.supports_platform(&Platform::linux("s390x", ""))
    );
    let digest = f.registry.fetch_digest(&f.server.reference(":1")).await.unwrap();
    assert_eq!(digest, f.image.target().digest, "also where the registry states none");

    let stored = Mutex::new(Vec::new());
    let note = |progress| match progress {
        Progress::Stored(digest) => stored.lock().unwrap().push(digest),
        Progress::Started(blobs) => assert_eq!(blobs.len(), 5),
        Progress::Transferred { .. } => {}
    };
    let (reference, platform) = (f.server.reference(":1"), Platform::current());
    let image = f.registry.pull(&reference, &platform, &f.store, note).await.unwrap();
    assert_eq!(image.layers.len(), 4);
    assert_eq!(stored.lock().unwrap().len(), 5);

    f.server.serve_tag(&f.image, "1");
    f.server.take_request_paths();
    f.pull(":1").await.unwrap();
    assert_eq!(f.server.take_request_paths(), ["/v2/app/manifests/1"], "only the name is asked for again");
    f.registry.pull_resolved(&reference, &resolved.target, &platform, &f.store, |_| {}).await.unwrap();
    let paths = f.server.take_request_paths();
    assert_eq!(paths, Vec::<String>::new(), "nothing is asked for what is known and there");
    f.pull(&format!("@{}", resolved.target.digest)).await.unwrap();
}

#[tokio::test]
async fn pulling_an_index_selects_this_platform() {
    let f = fixture().await;
    f.server.serve_image(&f.image, "unused");
    let here = Platform::current();
    let other = describe(OCI_MANIFEST, b"never fetched");
    let index = json!({"schemaVersion": 2, "manifests": [
        {"mediaType": OCI_MANIFEST, "digest": other.digest, "size": other.size,
         "platform": {"os": "linux", "architecture": "s390x"}},
        {"mediaType": OCI_MANIFEST, "digest": f.image.target().digest, "size": f.image.target().size,
         "platform": {"os": "linux", "architecture": here.architecture}},
    ]});
    let index = index.to_string().into_bytes();
    f.server.serve_body("/v2/app/manifests/multi", OCI_INDEX, &index);
    let resolved = f.registry.resolve(&f.server.reference(":multi")).await.unwrap();
    assert_eq!(resolved.target.digest, Digest::of(&index), "the index, so that each node takes its own");
    assert_eq!(resolved.platforms.len(), 2);
    let config = f.registry.fetch_config(&f.server.reference(":multi")).await.unwrap();
    assert_eq!(config.platform.architecture, here.architecture);
    f.pull(":multi").await.unwrap();

    let nothing = Platform::linux("riscv64", "");
    let error = f.registry.pull(&f.server.reference(":multi"), &nothing, &f.store, |_| {}).await.unwrap_err();
    assert!(chain(&error).contains("not built for linux/riscv64, but for linux/s390x"), "{}", chain(&error));
}

#[tokio::test]
async fn missing_tags_and_blobs_are_reported_as_not_found() {
    let f = fixture().await;
    let error = f.pull_error(":nothing").await;
    assert!(matches!(error, RegistryError::NotFound { .. }) && !error.is_transient(), "{error}");
    f.server.serve_image(&f.image, "1");
    f.server.set_reply(&blob_path(&f.image.blobs[2]), Reply::Status(404, vec![], vec![]));
    assert!(matches!(f.pull_error(":1").await, RegistryError::NotFound { .. }));
}

#[tokio::test]
async fn a_blob_that_does_not_match_its_digest_is_rejected() {
    let f = fixture().await;
    f.server.serve_image(&f.image, "1");
    let path = blob_path(&f.image.blobs[0]);
    let mut wrong = f.image.blobs[0].clone();
    wrong[20] ^= 1;
    f.server.serve_body(&path, "", &wrong);
    let error = f.pull_error(":1").await;
    let expected = matches!(&error, RegistryError::Blob { source: IngestError::DigestMismatch { .. }, .. });
    assert!(expected && !error.is_transient(), "{}", chain(&error));

    f.server.serve_body(&path, "", &[&wrong[..], b"more"].concat());
    let error = f.pull_error(":1").await;
    assert!(matches!(error, RegistryError::Blob { source: IngestError::TooLong { .. }, .. }), "{error}");
    f.server.serve_body(&path, "", &wrong[..10]);
    let error = f.pull_error(":1").await;
    assert!(matches!(error, RegistryError::Blob { source: IngestError::Truncated { .. }, .. }), "{error}");
    f.server.set_reply(&path, Reply::CutAfter(10, wrong));
    let error = f.pull_error(":1").await;
    assert!(matches!(&error, RegistryError::Blob { source: IngestError::Read { .. }, .. }), "{error}");
    assert!(error.is_transient());

    f.server.serve_body(&path, "", &f.image.blobs[0]);
    f.store.write_bytes("", &f.image.blobs[1]).unwrap();
    f.server.take_request_paths();
    f.pull(":1").await.unwrap();
    let requests = f.server.take_request_paths();
    let there = blob_path(&f.image.blobs[1]);
    assert!(requests.contains(&path) && !requests.contains(&there), "a pull goes on: {requests:?}");
}

#[tokio::test]
async fn an_interrupted_download_resumes_at_its_offset() {
    let f = fixture().await;
    f.server.serve_image(&f.image, "1");
    let blob = &f.image.blobs[0];
    let path = blob_path(blob);
    f.server.set_reply(&path, Reply::CutEach(blob.len().div_ceil(3), blob.clone()));
    f.pull(":1").await.unwrap();
    assert_eq!(f.server.take_request_paths().iter().filter(|requested| **requested == path).count(), 3);

    // A resumed download is verified as a whole, and a connection that delivers nothing is not retried forever.
    f.store.remove(&Digest::of(blob)).unwrap();
    let mut wrong = blob.clone();
    wrong[1] ^= 1;
    f.server.set_reply(&path, Reply::CutEach(wrong.len() / 2 + 1, wrong));
    let error = f.pull_error(":1").await;
    assert!(
        matches!(error, RegistryError::Blob { source: IngestError::DigestMismatch { .. }, .. }),
        "{error}"
    );
    f.server.set_reply(&path, Reply::CutEach(0, blob.clone()));
    assert!(f.pull_error(":1").await.is_transient());
}

#[tokio::test]
async fn manifests_are_validated_before_anything_is_stored() {
    let f = fixture().await;
    f.server.serve_image(&f.image, "1");
    let assert_bad_response = async |suffix: &str, expected: &str| {
        let error = f.pull_error(suffix).await;
        assert!(matches!(error, RegistryError::BadResponse { .. } | RegistryError::Image { .. }), "{error}");
        assert!(chain(&error).contains(expected), "{}", chain(&error));
        assert_eq!(f.store.list().unwrap(), []);
    };
    let digest = Digest::of(b"something else");
    f.server.serve_body(&format!("/v2/app/manifests/{digest}"), OCI_MANIFEST, &f.image.manifest);
    assert_bad_response(&format!("@{digest}"), &format!("requested digest {digest}, but received")).await;
    f.server.serve_body("/v2/app/manifests/html", "text/html; charset=utf-8", b"<html>");
    assert_bad_response(":html", "\"text/html\" is not the media type").await;
    f.server.serve_body("/v2/app/manifests/confused", OCI_INDEX, &f.image.manifest);
    assert_bad_response(":confused", "media type mismatch").await;
    f.server.serve_body("/v2/app/manifests/garbage", OCI_MANIFEST, b"{");
    assert_bad_response(":garbage", "malformed").await;
    f.server.serve_body("/v2/app/manifests/huge", OCI_MANIFEST, &vec![b' '; 5 << 20]);
    assert_bad_response(":huge", "exceeds the limit of 4194304 bytes").await;
    let headers = vec![("docker-content-digest", digest.to_string()), ("content-type", OCI_MANIFEST.into())];
    f.server.set_reply("/v2/app/manifests/stated", Reply::Status(200, headers, f.image.manifest.clone()));
    assert_bad_response(":stated", "the response declares digest").await;
    f.server.set_reply("/v2/app/manifests/teapot", Reply::Status(418, vec![], vec![]));
    assert_bad_response(":teapot", "HTTP status 418").await;
}

#[tokio::test]
async fn a_hanging_registry_times_out() {
    let mut f = fixture().await;
    f.use_short_timeouts();
    f.server.set_reply("/v2/app/manifests/hang", Reply::Hang);
    let error = f.pull_error(":hang").await;
    assert!(matches!(error, RegistryError::TimedOut { .. }) && error.is_transient(), "{}", chain(&error));
    f.server.set_reply("/v2/app/manifests/half", Reply::HangAfter(10, f.image.manifest.clone()));
    let error = f.pull_error(":half").await;
    let timed_out = matches!(error, RegistryError::TimedOut { .. } | RegistryError::BadResponse { .. });
    assert!(timed_out, "{}", chain(&error));
    f.server.serve_image(&f.image, "1");
    f.server.set_reply(&blob_path(&f.image.blobs[0]), Reply::HangAfter(100, f.image.blobs[0].clone()));
    let error = f.pull_error(":1").await;
    assert!(error.is_transient(), "{}", chain(&error));
}

#[tokio::test]
async fn unreachable_and_busy_registries_yield_different_errors() {
    let f = fixture().await;
    f.server.set_reply("/v2/app/manifests/busy", Reply::Status(503, vec![], vec![]));
    let limit = br#"{"errors":[{"code":"TOOMANYREQUESTS","message":"slow down"}]}"#;
    f.server.set_reply("/v2/app/manifests/limit", Reply::Status(429, vec![], limit.to_vec()));
    let error = f.pull_error(":busy").await;
    assert!(matches!(error, RegistryError::Unavailable { status: 503, .. }) && error.is_transient());
    let error = f.pull_error(":limit").await;
    assert!(error.to_string().contains("429 (slow down)"), "{error}");

    let port = {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        listener.local_addr().unwrap().port()
    };
    let nowhere: Reference = format!("127.0.0.1:{port}/app").parse().unwrap();
    let error = f.registry.resolve(&nowhere).await.unwrap_err();
    assert!(matches!(error, RegistryError::Unreachable { .. }) && error.is_transient(), "{error}");
    let tls: Reference = format!("127.0.0.1.invalid:{port}/app").parse().unwrap();
    let error = f.registry.resolve(&tls).await.unwrap_err();
    assert!(matches!(error, RegistryError::Unreachable { .. }), "{}", chain(&error));
}

#[tokio::test]
async fn credentials_are_sent_in_response_to_a_challenge() {
    let mut f = fixture().await;
    f.server.serve_image(&f.image, "1");
    let guard = |path: &str, authorization: &str, challenge: String| {
        let then = f.server.state.lock().unwrap().replies[path].clone();
        let authorization = authorization.to_owned();
        f.server.set_reply(path, Reply::Guarded { authorization, challenge, then: Box::new(then) });
    };
    let basic = "Basic dXNlcjpwYXNz";
    let realm = format!("http://127.0.0.1:{}/token", f.server.port);
    let bearer = format!("Bearer realm=\"{realm}\",service=\"registry\",scope=\"repository:app:pull\"");
    guard("/v2/app/manifests/1", "Bearer secret", bearer);
    for blob in f.image.blobs.iter().chain([&f.image.config]) {
        guard(&blob_path(blob), "Bearer secret", "Basic realm=\"x\"".into());
    }
    f.server.serve_body("/token", "application/json", br#"{"token":"secret","expires_in":60}"#);
    guard("/token", basic, "Basic realm=\"x\"".into());

    let error = f.pull_error(":1").await;
    assert!(matches!(error, RegistryError::Unauthorized { .. }) && !error.is_transient(), "{error}");
    let credentials = Credentials { username: "user".into(), password: "pass".into() };
    assert!(!format!("{credentials:?}").contains("pass"));
    let domain = f.server.reference("").domain().to_owned();
    f.registry = Registry::new(options_with_login(domain, credentials));
    f.pull(":1").await.unwrap();

    // A hostile token must neither corrupt a header nor crash the process.
    f.server.serve_body("/token", "application/json", br#"{"token":"a\r\nb"}"#);
    f.registry = Registry::new(RegistryOptions::default());
    assert!(matches!(f.pull_error(":1").await, RegistryError::BadResponse { .. }));
    f.server.serve_body("/token", "application/json", b"no json");
    assert!(matches!(f.pull_error(":1").await, RegistryError::BadResponse { .. }));
}

#[tokio::test]
async fn redirects_are_followed_without_credentials() {
    let mut f = fixture().await;
    f.server.serve_image(&f.image, "1");
    let elsewhere = Server::start().await;
    let blob = &f.image.blobs[0];
    let location = format!("http://127.0.0.1:{}/cdn?signature=1", elsewhere.port);
    elsewhere.serve_body("/cdn", "", blob);
    let challenge = "Basic realm=\"x\"".to_owned();
    let then = Box::new(Reply::Status(307, vec![("location", location.clone())], vec![]));
    let authorization = "Basic dXNlcjpwYXNz".to_owned();
    f.server.set_reply(
        &blob_path(blob),
        Reply::Guarded { authorization: authorization.clone(), challenge, then },
    );
    let credentials = Credentials { username: "user".into(), password: "pass".into() };
    f.registry = Registry::new(options_with_login(f.server.reference("").domain().to_owned(), credentials));
    f.pull(":1").await.unwrap();

    // The other host would fail the pull if it saw the credentials.
    f.store.remove(&Digest::of(blob)).unwrap();
    let trap = Reply::Guarded { authorization, challenge: String::new(), then: Box::new(Reply::Hang) };
    elsewhere.set_reply("/cdn", trap);
    assert!(matches!(f.pull_error(":1").await, RegistryError::Unauthorized { .. }));

    let circle = vec![("location", "/v2/app/manifests/circle".to_owned())];
    f.server.set_reply("/v2/app/manifests/circle", Reply::Status(302, circle, vec![]));
    assert!(f.pull_error(":circle").await.to_string().contains("more than 5 redirects"));
    f.server.set_reply("/v2/app/manifests/lost", Reply::Status(302, vec![], vec![]));
    assert!(f.pull_error(":lost").await.to_string().contains("redirect without a valid Location"));
    let file = vec![("location", "file:///etc/passwd".to_owned())];
    f.server.set_reply("/v2/app/manifests/file", Reply::Status(302, file, vec![]));
    assert!(f.pull_error(":file").await.to_string().contains("scheme \"file\""));
}

#[tokio::test]
async fn mirrors_are_tried_first_and_the_registry_is_the_fallback() {
    let mut f = fixture().await;
    f.server.serve_image(&f.image, "1");
    let mirrored = |registry: String, mirror: String| {
        let access = RegistryConfig { mirrors: vec![mirror], ..RegistryConfig::default() };
        Registry::new(RegistryOptions {
            configs: BTreeMap::from([(registry, access)]),
            ..RegistryOptions::default()
        })
    };
    let here = f.server.reference("").domain().to_owned();
    f.registry = mirrored("registry.invalid".into(), here.clone());
    let reference: Reference = "registry.invalid/app:1".parse().unwrap();
    let pulled = f.registry.pull(&reference, &Platform::current(), &f.store, |_| {}).await.unwrap();
    assert_eq!(pulled.root_descriptor(), &f.image.target());

    let empty = Server::start().await;
    f.registry = mirrored(here, format!("127.0.0.1:{}/cache", empty.port));
    f.registry.resolve(&f.server.reference(":1")).await.unwrap();
    assert_eq!(empty.take_request_paths(), ["/v2/cache/app/manifests/1"]);
}

#[tokio::test]
async fn an_index_passes_the_check_only_if_the_registry_has_its_manifests() {
    let fixture = fixture().await;
    let index = json!({ "schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [fixture.image.target()] });
    fixture.server.serve_body("/v2/app/manifests/index", OCI_INDEX, index.to_string().as_bytes());
    let reference = fixture.server.reference(":index");
    let error = fixture.registry.check_manifests(&reference).await.unwrap_err();
    assert!(matches!(error, RegistryError::NotFound { .. }), "{error}");
    fixture.registry.resolve(&reference).await.unwrap();
    fixture.server.serve_image(&fixture.image, "1");
    fixture.registry.check_manifests(&reference).await.unwrap();
}
