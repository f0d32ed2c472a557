//! Tests of the choice, download and verification of packages.

use std::io::Write;
use std::net::TcpListener;

use super::PackageFormat::{Deb, Rpm, Tar};
use super::*;

const EMPTY: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

fn choose(
    path: &Path,
    arch: &str,
    native_format: PackageFormat,
    installed_format: Option<PackageFormat>,
) -> String {
    let platform = Platform { installed_format, ..platform(arch, native_format) };
    choose_for(path, &platform)
}

#[test]
fn a_host_gets_its_native_format_unless_it_has_another_installation() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    for name in ["swarmd_1_amd64.deb", "swarmd-1-1.aarch64.rpm", "swarmd-1-linux-x86_64.tar.gz"] {
        File::create(path.join(name)).unwrap();
    }
    assert_eq!(choose(path, "x86_64", Deb, None), "swarmd_1_amd64.deb");
    assert_eq!(choose(path, "aarch64", Rpm, None), "swarmd-1-1.aarch64.rpm");
    assert_eq!(choose(path, "x86_64", Rpm, None), "swarmd-1-linux-x86_64.tar.gz");
    assert_eq!(choose(path, "x86_64", Deb, Some(Tar)), "swarmd-1-linux-x86_64.tar.gz");
    assert!(
        choose(path, "x86_64", Rpm, Some(Rpm))
            .ends_with("from its rpm package, and the format cannot be changed")
    );
    assert!(choose(path, "aarch64", Deb, None).ends_with("has no package for this host"));
    assert!(
        choose(&path.join("swarmd_1_amd64.deb"), "x86_64", Rpm, None).ends_with("wrong format for this host")
    );
    File::create(path.join("swarmd_2_amd64.deb")).unwrap();
    assert!(choose(path, "x86_64", Deb, None).contains("has several versions"));
}

#[test]
fn a_package_must_match_its_listed_checksum() {
    let directory = tempfile::tempdir().unwrap();
    let package = directory.path().join("a.deb");
    for line in [format!("{EMPTY}  a.deb\n"), format!("\u{feff}{} *./a.deb\r\n", EMPTY.to_uppercase())] {
        std::fs::write(directory.path().join(CHECKSUM_FILE), line).unwrap();
        std::fs::write(&package, "").unwrap();
        assert_eq!(choose(&package, "x86_64", Deb, None), "a.deb");
        std::fs::write(&package, "changed").unwrap();
        assert_eq!(choose(&package, "x86_64", Deb, None), "a.deb does not match its checksum in SHA256SUMS");
    }
}

fn platform(arch: &str, native_format: PackageFormat) -> Platform {
    Platform {
        arch: arch.to_owned(),
        glibc: GlibcVersion::parse("2.36"),
        native_format,
        installed_format: None,
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Returns the name of the package, or the error.
fn choose_for(argument: &Path, platform: &Platform) -> String {
    let package = block_on(async { PackageSource::new(Some(argument))?.choose(platform).await });
    package.map_or_else(|it| it.to_one_line(), |it| it.name)
}

#[test]
fn a_directory_with_checksums_must_list_the_package() {
    let directory = tempfile::tempdir().unwrap();
    let package = directory.path().join("swarmd_1_amd64.deb");
    File::create(&package).unwrap();
    std::fs::write(directory.path().join(CHECKSUM_FILE), format!("{EMPTY}  other.iso\n")).unwrap();
    assert_eq!(
        choose(directory.path(), "x86_64", Deb, None),
        "swarmd_1_amd64.deb is not listed in SHA256SUMS"
    );
    assert_eq!(choose(&package, "x86_64", Deb, None), "swarmd_1_amd64.deb");
}

/// Serves releases on loopback. The first part of a path selects the server's behaviour.
fn serve_releases() -> String {
    const NAMES: [&str; 3] =
        ["swarmd_1_amd64.deb", "swarmd-1-1.aarch64.rpm", "swarmd-1-linux-aarch64.tar.gz"];
    let respond = |path: &str| {
        let ok = |body: &str| {
            format!("200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len())
        };
        let redirect = |to: &str| format!("302 Found\r\nConnection: close\r\nLocation: {to}\r\n\r\n");
        let sum =
            |name: &str| Sha256::digest(name).iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        match path[1..].split_once('/').unwrap() {
            ("moved", name) => redirect(&format!("/good/{name}")),
            ("loop", _) => redirect(path),
            ("insecure", _) => redirect("ftp://127.0.0.1/"),
            ("missing", _) => "404 Not Found\r\nConnection: close\r\n\r\n".to_owned(),
            ("page", _) => ok("<html> Sign in </html>"),
            ("huge", _) => ok(&"x".repeat(MAX_CHECKSUMS_BYTES + 1)),
            (_, CHECKSUM_FILE) => ok(&NAMES.map(|name| format!("{}  {name}\n", sum(name))).concat()),
            ("changed", _) => ok("changed"),
            ("cut", name) => ok(name).strip_suffix("deb").unwrap().to_owned(),
            (_, name) => ok(name),
        }
    };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(io::Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let _ = write!(stream, "HTTP/1.1 {}", respond(head[0].split(' ').nth(1).unwrap()));
        }
    });
    url
}

#[test]
fn a_release_gives_each_platform_its_own_package() {
    let url = serve_releases() + "/moved";
    block_on(async {
        let mut source = PackageSource::new(Some(Path::new(&url))).unwrap();
        for (arch, format, name) in [
            ("x86_64", Deb, "swarmd_1_amd64.deb"),
            ("aarch64", Rpm, "swarmd-1-1.aarch64.rpm"),
            ("aarch64", Deb, "swarmd-1-linux-aarch64.tar.gz"),
            ("x86_64", Deb, "swarmd_1_amd64.deb"),
        ] {
            let package = source.choose(&platform(arch, format)).await.unwrap();
            assert_eq!(std::fs::read_to_string(package.path).unwrap(), name);
        }
        assert_eq!(source.temporary_files.len(), 3);
    });
}

#[test]
fn a_faulty_release_gives_no_package() {
    let server = serve_releases();
    for (path, error) in [
        ("/missing", "SHA256SUMS: the server returned HTTP 404"),
        ("/loop", "too many redirects"),
        ("/insecure", "cannot download"),
        ("/page", "SHA256SUMS has no package for this host"),
        ("/huge", "exceeds the limit"),
        ("/changed", "does not match its checksum"),
        ("/changed/swarmd_1_amd64.deb", "does not match its checksum"),
        ("/cut/SHA256SUMS", "cannot download"),
        ("/good/swarmd_2_amd64.deb", "is not listed in SHA256SUMS"),
        ("/good?token=1", "credentials and queries are not supported"),
    ] {
        let result = choose(Path::new(&format!("{server}{path}")), "x86_64", Deb, None);
        assert!(result.contains(error), "{path}: {result}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn the_programs_of_a_package_must_suit_the_host() {
    let directory = tempfile::tempdir().unwrap();
    let (package, program) = (directory.path().join("a.tar"), Path::new("/bin/sh"));
    std::fs::copy(pack(program, program).unwrap(), &package).unwrap();
    for (arch, glibc, expected) in [
        (std::env::consts::ARCH, "2.999", "a.tar"),
        (std::env::consts::ARCH, "2.9", "but the host has glibc 2.9"),
        (std::env::consts::ARCH, "", "but the host has no glibc"),
        ("riscv64", "2.999", "but the host is riscv64"),
    ] {
        let result =
            choose_for(&package, &Platform { glibc: GlibcVersion::parse(glibc), ..platform(arch, Tar) });
        assert!(result.ends_with(expected), "{result}");
    }
}
