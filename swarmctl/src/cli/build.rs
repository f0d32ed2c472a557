//! The arguments of `image build`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::cli::parse;

const EXAMPLES: &str = "Examples:
  swarmctl image build -t shop/web:1 .
  swarmctl image build -t shop/web:1 -t shop/web:latest -f deploy/Dockerfile --target release .
  swarmctl image build -t shop/web:1 --build-arg VERSION=1 --secret id=token,env=NPM_TOKEN .
  swarmctl image build -t shop/web:1 --build-context assets=../assets .
  swarmctl service create --name web -p 8080:80 shop/web:1
  swarmctl image build --deploy web --watch .";

#[derive(Debug, Clone, Args)]
#[command(after_help = EXAMPLES)]
pub struct BuildArgs {
    /// Build context: a directory, a git repository as URL[#REF[:DIRECTORY]], or - to read a Dockerfile from stdin without a context
    pub path: PathBuf,
    /// Image name; can be repeated [default: localhost/SERVICE with --deploy]
    #[arg(short, long = "tag", required_unless_present_any = ["deploy", "dry_run"], value_name = "NAME[:TAG]")]
    pub tags: Vec<String>,
    /// Path of the Dockerfile, or - for stdin [default: PATH/Dockerfile]
    #[arg(short, long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Stage to build, by name or number [default: the last stage]
    #[arg(long, value_name = "STAGE", default_value = "", hide_default_value = true)]
    pub target: String,
    /// Set a build argument; without a value, the value comes from the environment
    #[arg(long, value_parser = parse::env, value_name = "NAME[=VALUE]")]
    pub build_arg: Vec<Option<String>>,
    /// Local file or environment variable to expose to RUN --mount=type=secret
    #[arg(long, value_parser = parse_build_secret, value_name = "id=ID,src=FILE|env=NAME")]
    pub secret: Vec<BuildSecret>,
    /// Local SSH agent or keys to expose to RUN --mount=type=ssh
    #[arg(long, value_parser = parse_build_ssh, value_name = "default|ID[=SOCKET|KEY[,KEY]]")]
    pub ssh: Vec<BuildSsh>,
    /// Additional directory or image for FROM, COPY --from and RUN --mount
    #[arg(long, value_parser = parse::key_value, value_name = "NAME=PATH|docker-image://IMAGE")]
    pub build_context: Vec<(String, String)>,
    /// Update all tasks of this service to the image at once, and roll back if they fail
    #[arg(long, value_name = "SERVICE")]
    pub deploy: Option<String>,
    /// Stack that the image belongs to; operators who are limited to that stack can use it [default: the service's stack with --deploy]
    #[arg(long, value_name = "STACK")]
    pub stack: Option<String>,
    #[arg(skip)]
    pub is_for_preview: bool,
    /// The services that will run the image.
    #[arg(skip)]
    pub users: Vec<swarm_proto::v1::ServiceSpec>,
    /// Rebuild whenever a file changes, until Ctrl-C
    #[arg(long)]
    pub watch: bool,
    /// List the stages and steps without building; needs no cluster
    #[arg(long, conflicts_with_all = ["deploy", "watch"])]
    pub dry_run: bool,
    /// Do not use cached build steps
    #[arg(long)]
    pub no_cache: bool,
    /// Set a label
    #[arg(long, value_parser = parse::label, value_name = "KEY=VALUE")]
    pub label: Vec<(String, String)>,
    /// Comma-separated platforms, e.g. linux/arm64; each needs a node of that kind [default: those of the nodes]
    #[arg(long, value_name = "OS/ARCH", default_value = "", hide_default_value = true)]
    pub platform: String,
    /// Progress format; plain prints all output line by line
    #[arg(long, value_enum, default_value_t = ProgressFormat::Auto)]
    pub progress: ProgressFormat,
    /// Print only the image digest
    #[arg(short, long)]
    pub quiet: bool,
    /// Accepted for Docker compatibility; images are always stored in the cluster
    #[arg(long, hide = true)]
    pub load: bool,
    /// Accepted for Docker compatibility; base image tags are always resolved at the registry, unless the cluster stores that image
    #[arg(long, hide = true)]
    pub pull: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ProgressFormat {
    /// Live progress on a terminal
    #[value(alias = "tty")]
    Auto,
    Plain,
}

/// A build secret and its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BuildSecret {
    pub id: String,
    pub source: SecretSource,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecretSource {
    File(PathBuf),
    Variable(String),
    /// A value from a Compose file or from `--secret-command`.
    Value(Vec<u8>),
}

/// Parses `id=token,src=FILE` or `id=token,env=NAME`. An ID alone selects the variable, or else the file, of that name.
fn parse_build_secret(text: &str) -> Result<BuildSecret, String> {
    let (mut id, mut file, mut variable) = (None, None, None);
    for part in text.split(',') {
        match part.split_once('=') {
            Some(("id", value)) => id = Some(value.to_owned()),
            Some(("src" | "source", value)) => file = Some(PathBuf::from(value)),
            Some(("env", value)) => variable = Some(value.to_owned()),
            Some(("type", "file" | "env")) => {}
            _ => return Err(format!("invalid option {part:?}: must be id=ID, src=FILE or env=NAME")),
        }
    }
    let id = id.filter(|id| !id.is_empty()).ok_or("id is required, e.g. id=token,src=FILE")?;
    let source = match (file, variable) {
        (Some(_), Some(_)) => return Err("src and env cannot be used together".to_owned()),
        (Some(file), None) => SecretSource::File(file),
        (None, Some(variable)) => SecretSource::Variable(variable),
        (None, None) if std::env::var_os(&id).is_some() => SecretSource::Variable(id.clone()),
        (None, None) => SecretSource::File(PathBuf::from(&id)),
    };
    Ok(BuildSecret { id, source })
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BuildSsh {
    pub id: String,
    /// An SSH agent's socket, or key files. If empty, the environment's SSH agent is used.
    pub paths: Vec<PathBuf>,
}

pub(super) fn parse_build_ssh(text: &str) -> Result<BuildSsh, String> {
    let (id, paths) = text.split_once('=').unwrap_or((text, ""));
    let paths = paths.split(',').filter(|path| !path.is_empty()).map(PathBuf::from).collect();
    match id {
        "" => Err("an ID is required, e.g. default or deploy=FILE".to_owned()),
        id => Ok(BuildSsh { id: id.to_owned(), paths }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_files_or_variables() {
        let file = |id: &str, path: &str| {
            Ok(BuildSecret { id: id.to_owned(), source: SecretSource::File(path.into()) })
        };
        assert_eq!(parse_build_secret("id=npm,src=.npmrc"), file("npm", ".npmrc"));
        assert_eq!(parse_build_secret("type=file,id=.netrc"), file(".netrc", ".netrc"));
        let variable = SecretSource::Variable("TOKEN".to_owned());
        assert_eq!(parse_build_secret("id=t,env=TOKEN").unwrap().source, variable);
        for bad in ["", "npm", "src=x", "id=,src=x", "id=a,src=b,env=C", "id=a,mode=1"] {
            assert!(parse_build_secret(bad).is_err(), "{bad}");
        }
    }
}
