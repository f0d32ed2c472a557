//! `swarmd run`: runs a container in the foreground, without a cluster.
//!
//! The image comes from an archive or a registry, and stays unpacked for later runs. Everything else is removed.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use clap::Args;
use swarm_image::{
    ContentStore, ImageConfig, ImageManifest, LayerStore, Platform, Reference, Registry, RegistryOptions,
    archive,
};
use swarm_runtime::oci::{self, Containers, ForegroundNetwork};
use swarm_runtime::{ContainerSpec, EtcFiles, Mount, Resources};

#[derive(Debug, Args)]
pub struct RunArgs {
    /// Directory for images and the running container
    #[arg(long, value_name = "DIR", default_value = "/var/lib/swarm/run")]
    directory: PathBuf,
    /// Registry to use without TLS; localhost never needs TLS
    #[arg(long = "insecure-registry", value_name = "HOST[:PORT]")]
    insecure_registries: Vec<String>,
    /// Allocate a TTY
    #[arg(short, long)]
    tty: bool,
    #[arg(short, long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    #[arg(short, long, value_name = "NAME|UID[:GROUP]")]
    user: Option<String>,
    #[arg(long)]
    hostname: Option<String>,
    /// Override the image's entrypoint
    #[arg(long, value_name = "PROGRAM")]
    entrypoint: Option<String>,
    /// Bind-mount a host file or directory, e.g. /srv/data:/data:ro
    #[arg(short, long = "volume", value_name = "SOURCE:TARGET[:ro]", value_parser = parse_volume)]
    volumes: Vec<(PathBuf, String, bool)>,
    /// Use the host's network, or no network
    #[arg(long, default_value = "host", value_parser = ["host", "none"])]
    network: String,
    /// User namespace; "private" maps container root to an unprivileged host UID
    #[arg(long, default_value = "host", value_parser = ["host", "private"])]
    userns: String,
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    limit_memory: Option<u64>,
    #[arg(long, value_name = "CPUS")]
    limit_cpu: Option<f64>,
    #[arg(long)]
    read_only: bool,
    /// Run an init process as PID 1
    #[arg(long)]
    init: bool,
    /// Give the container all privileges of the host's root
    #[arg(long)]
    privileged: bool,
    #[arg(long, value_name = "CAPABILITY")]
    cap_add: Vec<String>,
    #[arg(long, value_name = "CAPABILITY")]
    cap_drop: Vec<String>,
    /// Image name, or an archive from `docker save`
    image: String,
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Runs the container and returns its exit code. Must be called before any thread is started.
pub fn run(args: RunArgs) -> anyhow::Result<i32> {
    oci::reexec_read_only()
        .context("cannot protect the swarmd executable from being overwritten by the container")?;
    let directory = std::path::absolute(&args.directory)?;
    let containers = Containers::open(directory.join("containers"))?;
    let (image, layers) = prepare_image(&args, &directory.join("images"))
        .with_context(|| format!("cannot pull or load image {}", args.image))?;
    let network = if args.network == "none" { ForegroundNetwork::None } else { ForegroundNetwork::Host };
    Ok(containers.run(container_spec(args, image, layers)?, network)?)
}

/// Loads or pulls the image and unpacks it in `directory`. Returns its configuration and layer paths.
fn prepare_image(args: &RunArgs, directory: &Path) -> anyhow::Result<(ImageConfig, Vec<PathBuf>)> {
    let store = ContentStore::open(directory.join("content"))?;
    let file = Path::new(&args.image);
    let manifest = if file.exists() {
        let import = archive::import_path(file, &store)?;
        let [image] = &import.images[..] else {
            bail!("the archive contains {} images; expected exactly one", import.images.len())
        };
        ImageManifest::load(&store, &image.target, &Platform::current())?
    } else {
        // The Tokio runtime is dropped here, because no threads may exist when the container is created.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(pull(&args.image, &args.insecure_registries, &store))?
    };
    let layers = LayerStore::open(directory.join("layers"))?.unpack(&manifest, &store)?;
    Ok((manifest.config, layers))
}

async fn pull(name: &str, insecure: &[String], store: &ContentStore) -> anyhow::Result<ImageManifest> {
    let reference: Reference = name.parse()?;
    let registry = Registry::new(RegistryOptions::with_plain_http(insecure));
    let target = registry.resolve(&reference).await?.target;
    Ok(registry.pull_resolved(&reference, &target, &Platform::current(), store, |_| {}).await?)
}

fn container_spec(args: RunArgs, image: ImageConfig, layers: Vec<PathBuf>) -> anyhow::Result<ContainerSpec> {
    // Overriding the entrypoint also discards the image's command, which was meant for the image's entrypoint.
    let (program, arguments) = match args.entrypoint {
        Some(program) => (vec![program], Vec::new()),
        None => (image.entrypoint, image.cmd),
    };
    let arguments = if args.command.is_empty() { arguments } else { args.command };
    let command: Vec<String> = program.into_iter().chain(arguments).collect();
    ensure!(!command.is_empty(), "no command specified, and the image has no default command");
    let id = format!("run-{}", std::process::id());
    let host_file = |path: &str| fs::read_to_string(path).ok().filter(|_| args.network == "host");
    let mount = |(source, target, readonly)| Mount::Bind {
        source,
        target,
        readonly,
        from_image: false,
        flags: Default::default(),
    };
    let spec = ContainerSpec::new(&id, command);
    Ok(ContainerSpec {
        layers,
        env: image.env.into_iter().chain(args.env).collect(),
        cwd: args.workdir.unwrap_or(image.working_dir),
        user: args.user.unwrap_or(image.user),
        hostname: args.hostname.unwrap_or(id),
        mounts: args.volumes.into_iter().map(mount).collect(),
        read_only_root: args.read_only,
        resources: Resources {
            memory_bytes: args.limit_memory,
            cpu_nanos: args.limit_cpu.map(|cpus| (cpus * 1e9) as u64),
            ..Resources::default()
        },
        cap_add: args.cap_add,
        cap_drop: args.cap_drop,
        privileged: args.privileged,
        private_users: args.userns == "private",
        terminal: args.tty,
        init: args.init,
        etc_files: EtcFiles {
            hosts: host_file("/etc/hosts"),
            resolv_conf: host_file("/etc/resolv.conf"),
            hostname: None,
        },
        ..spec
    })
}

fn parse_volume(text: &str) -> Result<(PathBuf, String, bool), String> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, read_only) = match parts[..] {
        [source, target] => (source, target, false),
        [source, target, "ro"] => (source, target, true),
        _ => return Err("must be SOURCE:TARGET or SOURCE:TARGET:ro".to_owned()),
    };
    let source = std::path::absolute(source).map_err(|error| error.to_string())?;
    Ok((source, target.to_owned(), read_only))
}

fn parse_bytes(text: &str) -> Result<u64, &'static str> {
    swarm_model::units::parse_size(text).ok_or("must be a number with the unit k, m or g, e.g. 512m")
}
