//! `image build|history|inspect|load|ls|prune|pull|push|rm|save|tag`.

pub mod build;
pub mod inspect;

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};

use bytes::BytesMut;
use swarm_build::Pattern;
use swarm_docker::to_docker::{familiar_name, split_tag};
use swarm_proto::v1;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio_stream::StreamExt;

use super::{for_each_name, print_list};
use crate::cli::{ImageCommand, ListArgs};
use crate::connection::client::Client;
use crate::display::atomic_file::AtomicFile;
use crate::display::output::{ANY_VALUE, Row, filter, format_size, rfc3339, time_ago};
use crate::failure::{Failure, Result};

const CHUNK_BYTES: usize = 512 << 10;

pub async fn run(client: &Client, command: ImageCommand) -> Result<()> {
    match command {
        ImageCommand::Build(args) => build::run(client, *args).await,
        ImageCommand::History { image, no_trunc, quiet, format } => {
            inspect::history(client, image, &inspect::HistoryOptions { no_trunc, quiet, format }).await
        }
        ImageCommand::Inspect { images, format } => inspect::inspect(client, images, format.as_ref()).await,
        ImageCommand::Load { input, stack, quiet } => load(client, input, stack, quiet).await,
        ImageCommand::Ls { name, list: args } => list(client, name, &args).await,
        // `--all` has no effect, because tagged images are pruned too.
        ImageCommand::Prune { all: _, filter, force } => super::prune::images(client, &filter, force).await,
        ImageCommand::Pull { image, quiet } => pull(client, image, quiet).await,
        ImageCommand::Push { image, quiet } => push(client, image, quiet).await,
        ImageCommand::Rm { images, force } => {
            for_each_name(&images, async |name| {
                client.images().remove(v1::RemoveImageRequest { name: name.to_owned(), force }).await?;
                println!("Removed: {name}");
                Ok(())
            })
            .await
        }
        ImageCommand::Save { images, output } => save(client, images, output.as_deref()).await,
        ImageCommand::Tag { source, target } => {
            client.images().tag(v1::TagImageRequest { source, target }).await?;
            Ok(())
        }
    }
}

async fn load(client: &Client, input: Option<PathBuf>, stack: Option<String>, quiet: bool) -> Result<()> {
    let (reader, total): (Box<dyn AsyncRead + Send + Unpin>, Option<u64>) = match &input {
        Some(path) => {
            let open = |error: std::io::Error| Failure::unreadable(path.display(), error);
            let file = tokio::fs::File::open(path).await.map_err(open)?;
            let metadata = file.metadata().await.map_err(open)?;
            if metadata.is_dir() {
                return Err(Failure::failed(format!("{} is a directory", path.display()))
                    .hint("specify a tar archive, e.g. from docker save"));
            }
            (Box::new(file), Some(metadata.len()))
        }
        None if std::io::stdin().is_terminal() => {
            return Err(Failure::usage("no archive was given").hint("swarmctl image load -i FILE"));
        }
        None => (Box::new(tokio::io::stdin()), None),
    };
    let failed = std::sync::Arc::new(std::sync::Mutex::new(None));
    let shows_progress = !quiet && std::io::stderr().is_terminal();
    let stream = chunk_stream(reader, total, shows_progress, std::sync::Arc::clone(&failed));
    let stack = stack.unwrap_or_default();
    let stream = stream.map(move |chunk| v1::LoadImageRequest { stack: stack.clone(), ..chunk });
    let response = client.images().load(stream).await;
    if let Some(error) = failed.lock().ok().and_then(|mut failed| failed.take()) {
        return Err(error);
    }
    for image in response?.into_inner().images {
        println!("Loaded image: {}", familiar_name(&image.name));
    }
    Ok(())
}

type ReadFailure = std::sync::Arc<std::sync::Mutex<Option<Failure>>>;

/// Streams the archive in chunks. A read error closes the stream and is stored in `failed`, as gRPC cannot carry it.
fn chunk_stream(
    reader: Box<dyn AsyncRead + Send + Unpin>,
    total: Option<u64>,
    show: bool,
    failed: ReadFailure,
) -> impl tokio_stream::Stream<Item = v1::LoadImageRequest> {
    futures_util::stream::unfold((reader, 0u64), move |(mut reader, sent)| {
        let failed = std::sync::Arc::clone(&failed);
        async move {
            let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
            match reader.read_buf(&mut buffer).await {
                Ok(0) => {
                    if show && sent > 0 {
                        eprintln!();
                    }
                    None
                }
                Ok(count) => {
                    let sent = sent + count as u64;
                    if show {
                        crate::stdio::replace_line(&format!(
                            "sending {} {}",
                            format_size(sent),
                            total.map_or(String::new(), |total| format!("of {}", format_size(total)))
                        ));
                    }
                    Some((
                        v1::LoadImageRequest { chunk: buffer.freeze(), ..Default::default() },
                        (reader, sent),
                    ))
                }
                Err(error) => {
                    if let Ok(mut failed) = failed.lock() {
                        *failed = Some(Failure::failed("cannot read the archive").cause(error.to_string()));
                    }
                    None
                }
            }
        }
    })
}

async fn pull(client: &Client, image: String, quiet: bool) -> Result<()> {
    let image = pull_into_store(client, image, quiet).await?;
    println!("{}@{}", familiar_name(&image.name), image.digest);
    if !quiet {
        eprintln!(
            "services and builds use this stored image, even if the tag changes in the registry, \
             until you pull it again or remove it"
        );
    }
    Ok(())
}

pub async fn pull_into_store(client: &Client, image: String, quiet: bool) -> Result<v1::Image> {
    let mut stream =
        client.images().pull(v1::PullImageRequest { name: image, ..Default::default() }).await?.into_inner();
    let display = TransferProgress::start("pulling", quiet);
    let mut pulled = None;
    while let Some(progress) = stream.next().await {
        let progress = progress?;
        display.show(progress.done_bytes, progress.total_bytes);
        pulled = progress.image.or(pulled);
    }
    drop(display);
    pulled.ok_or_else(|| Failure::failed("the pull did not complete: the manager returned no image"))
}

async fn push(client: &Client, image: String, quiet: bool) -> Result<()> {
    let mut stream =
        client.images().push(v1::PushImageRequest { name: image.clone(), login: None }).await?.into_inner();
    let display = TransferProgress::start("pushing", quiet);
    let mut digest = String::new();
    while let Some(progress) = stream.next().await {
        let progress = progress?;
        display.show(progress.done_bytes, progress.total_bytes);
        digest = progress.digest;
    }
    drop(display);
    if digest.is_empty() {
        return Err(Failure::failed("the push was interrupted")
            .hint("retry; layers that were already pushed are skipped"));
    }
    println!("{image}@{digest}");
    Ok(())
}

/// A one-line transfer progress display, shown only on a terminal.
struct TransferProgress(Option<&'static str>);

impl TransferProgress {
    fn start(verb: &'static str, quiet: bool) -> Self {
        Self((!quiet && std::io::stderr().is_terminal()).then_some(verb))
    }

    fn show(&self, done: u64, total: u64) {
        let Some(verb) = self.0 else { return };
        let of = if total == 0 { String::new() } else { format!(" of {}", format_size(total)) };
        crate::stdio::replace_line(&format!("{verb} {}{of}", format_size(done)));
    }
}

impl Drop for TransferProgress {
    fn drop(&mut self) {
        if self.0.is_some() {
            eprintln!();
        }
    }
}

async fn save(client: &Client, names: Vec<String>, output: Option<&Path>) -> Result<()> {
    if output.is_none() && std::io::stdout().is_terminal() {
        return Err(Failure::usage("cannot write a tar archive to a terminal")
            .hint("swarmctl image save -o FILE IMAGE, or redirect stdout to a file"));
    }
    let mut stream =
        client.images().save(v1::SaveImagesRequest { names, omits_names_of_ids: false }).await?.into_inner();
    let Some(path) = output else {
        let mut out = std::io::stdout().lock();
        while let Some(chunk) = stream.next().await {
            out.write_all(&chunk?.data)?;
        }
        return Ok(out.flush()?);
    };
    let mut file = AtomicFile::create(path)?;
    while let Some(chunk) = stream.next().await {
        file.write(&chunk?.data)?;
    }
    file.finish()
}

async fn list(client: &Client, name: Option<String>, args: &ListArgs) -> Result<()> {
    let images = client.images().list(v1::ListImagesRequest {}).await?.into_inner().images;
    let (references, others): (Vec<_>, Vec<_>) =
        args.filter.iter().cloned().partition(|(key, _)| key == "reference");
    let patterns = references.into_iter().map(|(_, pattern)| pattern).chain(name);
    let patterns =
        patterns.map(|it| Pattern::for_copy_source(&it).map_err(|error| Failure::usage(error.to_string())));
    let patterns = patterns.collect::<Result<Vec<_>>>()?;
    let is_selected = |image: &&v1::Image| {
        let name = familiar_name(&image.name);
        patterns.is_empty() || patterns.iter().any(|it| it.matches(name) || it.matches(split_tag(name).0))
    };
    let rows = images.iter().filter(is_selected).map(|image| image_row(image, args.no_trunc)).collect();
    let rows = filter(
        rows,
        &others,
        &[("name", "Repository", ANY_VALUE), ("reference", "Name", ANY_VALUE), ("tag", "Tag", ANY_VALUE)],
    )?;
    print_list(&rows, args, "Digest", &["REPOSITORY", "TAG", "IMAGE ID", "CREATED", "SIZE"])
}

fn image_row(image: &v1::Image, full: bool) -> Row {
    let name = familiar_name(&image.name);
    let is_untagged = swarm_model::Image::untagged_id(&image.name).is_some();
    let (repository, tag) = if is_untagged { ("<none>", None) } else { split_tag(name) };
    let created = image.meta.map_or(0, |meta| meta.created_at);
    let id = image.digest.trim_start_matches("sha256:");
    Row::default()
        .column("REPOSITORY", "Repository", repository)
        .column("TAG", "Tag", tag.unwrap_or("<none>"))
        .column("IMAGE ID", "ID", crate::display::output::short_id(id, full))
        .column("CREATED", "CreatedSince", time_ago(created))
        .column("SIZE", "Size", format_size(image.total_bytes))
        .field("Name", name)
        .field("Digest", image.digest.clone())
        .field("CreatedAt", rfc3339(created))
}
