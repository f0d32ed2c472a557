//! A bucket on `rclone serve s3`, with its access keys and an age key.

use std::fs;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use swarm_tests::e2e::{KillOnDrop, eventually};
use swarm_tests::programs::RCLONE;
use tempfile::TempDir;

pub const PLACE: &str = "s3://bucket/backups";
/// Fetches the newest backup of each name and all layers, and unpacks them as the manual describes.
const DOWNLOAD: &str = r#"
{ for name in root/bucket/backups/*; do ls "$name"/*.age 2>/dev/null | tail -n 1 || true; done; ls root/bucket/backups/*/*.layer; } | cut -d / -f 3- >wanted
"$RCLONE" copy --config= --s3-provider=Rclone --s3-endpoint="$ENDPOINT" --s3-access-key-id=key --s3-secret-access-key=secret --files-from=wanted :s3:bucket download
for file in download/*/*/*.age; do age -d -i identity "$file" | zstd -d | tar -x -C "${file%/*}"; done
for file in download/*/*/*.layer; do
  age -d -i identity -o "$file.blob" "$file"
  mkdir "$file.d"
  [ "$(head -c 1 "$file.blob")" = "{" ] || tar -xf "$file.blob" -C "$file.d"
done
cd download; xargs stat -c %s <../wanted
"#;

pub struct Bucket {
    _server: KillOnDrop,
    home: TempDir,
    pub endpoint: String,
}

impl Bucket {
    /// The files are in `parent`, which should be the same kind of storage as the servers' disks.
    pub fn serve(host: Ipv4Addr, parent: &Path) -> anyhow::Result<Self> {
        let (home, address) = (tempfile::tempdir_in(parent)?, TcpListener::bind((host, 0))?.local_addr()?);
        fs::create_dir_all(home.path().join("root/bucket"))?;
        fs::write(home.path().join("credentials"), "AWS_ACCESS_KEY_ID=key\nAWS_SECRET_ACCESS_KEY=secret\n")?;
        let mut command = Command::new(RCLONE.path()?);
        command.args([
            "serve",
            "s3",
            "root",
            "--config=",
            "--auth-key=key,secret",
            &format!("--addr={address}"),
        ]);
        let server = command.current_dir(&home).stderr(Stdio::null()).spawn();
        let _server = KillOnDrop(server.context("cannot start rclone")?);
        eventually("rclone 1.65 or later listens", || {
            TcpStream::connect(address).map_err(|error| error.to_string())
        });
        Ok(Self { _server, home, endpoint: format!("http://{address}") })
    }

    pub fn path(&self, name: &str) -> String {
        self.home.path().join(name).display().to_string()
    }

    pub fn shell(&self, script: &str) -> anyhow::Result<String> {
        let mut shell = Command::new("timeout");
        shell.args(["1h", "bash", "-eo", "pipefail", "-c", script]).current_dir(&self.home).env_clear();
        shell.env("PATH", std::env::var("PATH")?).env("HOME", self.home.path());
        let output = shell.env("RCLONE", RCLONE.path()?).env("ENDPOINT", &self.endpoint).output()?;
        ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    pub fn files(&self) -> anyhow::Result<String> {
        self.shell("find root -type f -printf '%p %s\n' | sort")
    }

    /// Returns the time that stock tools need, and the number of bytes that they fetch.
    pub fn download(&self) -> anyhow::Result<(Duration, u64)> {
        let started = Instant::now();
        let (sizes, time) = (self.shell(DOWNLOAD)?, started.elapsed());
        fs::remove_dir_all(self.path("download"))?;
        Ok((time, sizes.lines().flat_map(str::parse::<u64>).sum()))
    }
}
