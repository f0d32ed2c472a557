//! `secret` and `config`: `create|ls|inspect|update|rm`.

use std::io::IsTerminal;
use std::path::Path;

use swarm_compose::key_text;
use swarm_compose::text_file::read_bytes;
use swarm_docker::inspect;
use swarm_proto::v1;

use super::{for_each_name, print_list, print_objects};
use crate::cli::{FileCommand, FileUpdateArgs, ListArgs, WaitArgs};
use crate::connection::client::Client;
use crate::display::output::{ANY_VALUE, Row, filter, join_labels, rfc3339, short_id, time_ago};
use crate::failure::{Failure, Result};
use crate::services;

/// The read limit, above the maximum size of a secret or config. The managers enforce the exact limit.
const MAX_CONTENT_BYTES: usize = 2 << 20;

pub async fn run(client: &Client, kind: v1::FileKind, command: FileCommand) -> Result<()> {
    match command {
        FileCommand::Create { label, template_driver, name, file } => {
            let (labels, content) = (label.into_iter().collect(), read(&file)?.into());
            let request = v1::CreateFileRequest {
                kind: kind as i32,
                name,
                labels,
                content,
                is_template: template_driver.is_some(),
            };
            println!("{}", client.files().create(request).await?.into_inner().id);
            Ok(())
        }
        FileCommand::Ls(args) => list(client, kind, &args).await,
        FileCommand::Inspect { names, pretty, format } => {
            let mut found = Vec::new();
            for name in names {
                found.push(get(client, kind, name).await?);
            }
            if pretty {
                found.iter().for_each(print_pretty);
                return Ok(());
            }
            print_objects(found.iter().map(inspect::file).collect(), format.as_ref())
        }
        FileCommand::Update { args, wait } => update(client, kind, args, &wait).await,
        FileCommand::Rm { names } => {
            for_each_name(&names, async |name| {
                let request = v1::RemoveFileRequest { kind: kind as i32, file: name.to_owned() };
                client.files().remove(request).await?;
                println!("{name}");
                Ok(())
            })
            .await
        }
    }
}

async fn get(client: &Client, kind: v1::FileKind, file: String) -> Result<v1::FileObject> {
    Ok(client.files().get(v1::GetFileRequest { kind: kind as i32, file }).await?.into_inner())
}

fn read(path: &Path) -> Result<Vec<u8>> {
    let failed = |error: std::io::Error| Failure::unreadable(path.display(), error);
    let content = if path == Path::new("-") {
        if std::io::stdin().is_terminal() {
            eprintln!("reading from stdin; press Ctrl-D to finish");
        }
        read_bytes(std::io::stdin(), MAX_CONTENT_BYTES).map_err(failed)
    } else {
        std::fs::File::open(path).and_then(|file| read_bytes(file, MAX_CONTENT_BYTES)).map_err(failed)
    }?;
    if let Some(stray) = key_text::describe_stray_in_htpasswd(&content) {
        eprintln!("warning: the content is an htpasswd file, but {stray}, so that user cannot log in");
    }
    Ok(content)
}

async fn update(client: &Client, kind: v1::FileKind, args: FileUpdateArgs, wait: &WaitArgs) -> Result<()> {
    if args.file.is_none() && args.label_add.is_empty() && args.label_rm.is_empty() {
        let kind = if kind == v1::FileKind::Secret { "secret" } else { "config" };
        return Err(Failure::usage("nothing to update: specify a file, --label-add or --label-rm")
            .hint(format!("swarmctl {kind} update {} FILE, or - for standard input", args.name)));
    }
    let content = args.file.as_deref().map(read).transpose()?;
    let current = get(client, kind, args.name.clone()).await?;
    let mut labels = current.labels;
    labels.retain(|key, _| !args.label_rm.contains(key));
    labels.extend(args.label_add);
    let (updates_services, signal) =
        (content.is_some() && args.signal.is_none(), args.signal.unwrap_or_default());
    let request = v1::UpdateFileRequest {
        unchanged_content: None,
        kind: kind as i32,
        file: current.id,
        version: current.meta.map_or(0, |meta| meta.version),
        labels,
        content: content.map(Into::into),
        signal,
    };
    let updated = client.files().update(request).await?.into_inner();
    println!("{}", args.name);
    if updates_services {
        for name in &updated.used_by {
            services::follow_update(client, name, wait).await?;
        }
    }
    Ok(())
}

async fn list(client: &Client, kind: v1::FileKind, args: &ListArgs) -> Result<()> {
    let files = client.files().list(v1::ListFilesRequest { kind: kind as i32 }).await?.into_inner().files;
    let rows = files.iter().map(|file| file_row(file, args.no_trunc)).collect();
    let keys = [("id", "FullID", ANY_VALUE), ("name", "Name", ANY_VALUE), ("label", "Labels", ANY_VALUE)];
    let mut rows = filter(rows, &args.filter, &keys)?;
    rows.sort_by_key(|row| row.field_text("Name"));
    print_list(&rows, args, "FullID", &["ID", "NAME", "VERSION", "CREATED", "UPDATED", "USED BY"])
}

fn file_row(file: &v1::FileObject, full: bool) -> Row {
    let meta = file.meta.unwrap_or_default();
    Row::default()
        .column("ID", "ID", short_id(&file.id, full))
        .column("NAME", "Name", file.name.clone())
        .column("VERSION", "Version", file.current_version)
        .column("CREATED", "CreatedAt", time_ago(meta.created_at))
        .column("UPDATED", "UpdatedAt", time_ago(meta.updated_at))
        .column("USED BY", "UsedBy", file.used_by.join(", "))
        .field("FullID", file.id.clone())
        .labels(&file.labels)
}

fn print_pretty(file: &v1::FileObject) {
    let meta = file.meta.unwrap_or_default();
    println!("ID:             {}", file.id);
    println!("Name:           {}", file.name);
    println!("Labels:         {}", join_labels(&file.labels));
    println!("Created:        {}", rfc3339(meta.created_at));
    println!("Updated:        {}", rfc3339(meta.updated_at));
    println!("Version:        {}", file.current_version);
    println!("Used by:        {}", file.used_by.join(", "));
    if file.kind() == v1::FileKind::Config {
        println!("Data:\n{}", String::from_utf8_lossy(&file.content));
    }
    println!();
}
