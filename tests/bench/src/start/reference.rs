//! Runs reference runtimes (runc, crun) on the same files, through their usual command line.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use swarm_tests::e2e::{cgroup_name, unique_name};

use super::host::{CPU_NANOS, Host, MEMORY_BYTES, PIDS};
use crate::statistics::Timings;

/// The same CPU period that this project's containers use.
const CPU_PERIOD_MICROS: u64 = 100_000;

#[derive(Debug)]
pub struct ReferenceRuntime {
    program: &'static str,
    bundle: PathBuf,
    state_directory: PathBuf,
    times: Vec<Duration>,
    /// The reason why the runtime cannot be measured.
    error: Option<String>,
}

impl ReferenceRuntime {
    pub fn prepare(program: &'static str, host: &Host) -> Self {
        let bundle = host.directory().join(program);
        let create_error =
            create_bundle(program, &bundle, &host.layer()).err().map(|error| format!("{error:#}"));
        let state_directory = bundle.join("state");
        Self { program, bundle, state_directory, times: Vec::new(), error: create_error }
    }

    pub fn program(&self) -> &'static str {
        self.program
    }

    /// Times a container that runs `true`, from the call to the exit. Run 0 is a warm-up and is not recorded.
    pub fn run(&mut self, number: u32) {
        if self.error.is_some() {
            return;
        }
        let started = Instant::now();
        let result = self.run_container(number);
        let took = started.elapsed();
        match result {
            Ok(()) if number == 0 => {}
            Ok(()) => self.times.push(took),
            Err(error) => self.error = Some(format!("{error:#}")),
        }
    }

    fn run_container(&self, number: u32) -> anyhow::Result<()> {
        let name = format!("bench-{number}");
        let mut command = Command::new(self.program);
        command.arg("--root").arg(&self.state_directory);
        command.arg("run").arg("--bundle").arg(&self.bundle).arg(name);
        let output = command.stdin(Stdio::null()).output().context("it does not start")?;
        ensure_success(&output)
    }

    /// The measured times, or the reason why the runtime could not be measured.
    pub fn times(&self) -> Result<Timings, String> {
        match &self.error {
            Some(error) => Err(error.clone()),
            None => Timings::new(self.times.clone()).ok_or_else(|| "not run".to_owned()),
        }
    }
}

/// Creates a bundle from the runtime's default spec, with the same limits as this project's containers.
fn create_bundle(program: &str, bundle: &Path, layer: &Path) -> anyhow::Result<()> {
    fs::create_dir(bundle)?;
    let output = Command::new(program).arg("spec").current_dir(bundle).output().context("not installed")?;
    ensure_success(&output)?;
    let path = bundle.join("config.json");
    let mut spec: Value = serde_json::from_slice(&fs::read(&path)?)?;
    spec["process"]["terminal"] = json!(false);
    spec["process"]["args"] = json!(["true"]);
    spec["root"]["path"] = json!(layer);
    spec["linux"]["cgroupsPath"] = json!(format!("/{}", cgroup_name(&unique_name())));
    let quota = CPU_NANOS / 1_000 * CPU_PERIOD_MICROS / 1_000_000;
    spec["linux"]["resources"]["memory"] = json!({ "limit": MEMORY_BYTES });
    spec["linux"]["resources"]["cpu"] = json!({ "period": CPU_PERIOD_MICROS, "quota": quota });
    spec["linux"]["resources"]["pids"] = json!({ "limit": PIDS });
    Ok(fs::write(path, serde_json::to_vec(&spec)?)?)
}

fn ensure_success(output: &Output) -> anyhow::Result<()> {
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}: {}", output.status, stderr.lines().next().unwrap_or_default());
    Ok(())
}
