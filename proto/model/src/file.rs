//! Secrets and configs: files that the cluster keeps, and gives to the tasks that use them. Logins to registries are kept in the
//! same way.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::{FileId, Timestamp};

/// Both are kept and given out in the same way. A secret's content is shown to nobody but the tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FileKind {
    Secret,
    Config,
    /// How the registry of this name is reached, and who pulls from it. No task has it: it is for nodes that pull.
    Registry,
}

/// A secret or a config, with those of its versions that services use, and the newest one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileObject {
    pub id: FileId,
    pub kind: FileKind,
    /// Unique among its kind.
    pub name: String,
    /// Of the object: index of the log entry that changed it last.
    pub version: u64,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub labels: BTreeMap<String, String>,
    /// By number, from 1 on.
    pub versions: BTreeMap<u64, FileVersion>,
    /// An earlier version that a stack deployment or rollback returned to. It stands in for the newest one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<u64>,
    /// `secret update` or `config update` created the newest version of a stack's file. The next deployment sets this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rotated: bool,
}

/// What is in a file since an update of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    pub content: Content,
    /// It took the place of earlier versions in tasks that run: this signal tells them.
    pub signal: Option<String>,
    pub created_at: Timestamp,
    /// Each task finds what [`crate::TaskFacts::fill_files`] makes of it.
    #[serde(default)]
    pub is_template: bool,
}

/// Bytes that show nowhere by accident.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Content(pub Bytes);

/// That a task finds a secret or config, and where.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileUse {
    pub file: FileKey,
    pub target: FileTarget,
}

/// A version of a secret or config, as specs and nodes name it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FileKey {
    pub kind: FileKind,
    pub name: String,
    /// Filled in by the managers; 0: the current one.
    pub version: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FileTarget {
    /// A file in the container.
    Path {
        /// Absolute path in the container.
        path: String,
        uid: u32,
        gid: u32,
        mode: u32,
        /// The container may change its copy. Otherwise the file is read-only.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        writable: bool,
    },
    /// An environment variable of this name.
    Env { name: String },
}

impl FileKind {
    /// Docker's limits.
    pub fn max_bytes(self) -> usize {
        match self {
            Self::Secret | Self::Registry => 500 << 10,
            Self::Config => 1_000 << 10,
        }
    }

    /// Where a file is found whose target is no absolute path.
    pub fn directory(self) -> &'static str {
        match self {
            Self::Secret => "/run/secrets/",
            Self::Config | Self::Registry => "/",
        }
    }
}

impl fmt::Display for FileKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Secret => "secret",
            Self::Config => "config",
            Self::Registry => "registry",
        })
    }
}

impl FileObject {
    /// Signals by which programs are told to look at their files again.
    pub const SIGNALS: [&str; 9] = ["HUP", "INT", "QUIT", "USR1", "USR2", "ALRM", "TERM", "CONT", "WINCH"];

    pub fn newest(&self) -> u64 {
        self.versions.last_key_value().map_or(0, |(number, _)| *number)
    }

    /// The version for every reader that names none.
    pub fn current(&self) -> u64 {
        self.restored.unwrap_or_else(|| self.newest())
    }

    /// Whether what takes the place of its content is a template, too.
    pub fn is_template(&self) -> bool {
        self.at(0).is_some_and(|(_, version)| version.is_template)
    }

    /// What who asks for a version gets: that one, or the one that took its place. 0 is the current version.
    pub fn at(&self, version: u64) -> Option<(u64, &FileVersion)> {
        let version = if version == 0 { self.current() } else { version };
        let found = self.versions.range(version..).next();
        found.or_else(|| self.versions.last_key_value()).map(|(number, found)| (*number, found))
    }

    /// As [`FileKey`] has it.
    pub fn key(&self, version: u64) -> FileKey {
        FileKey { kind: self.kind, name: self.name.clone(), version }
    }
}

impl FileUse {
    /// Names by which templates of the same task ask for it: its own, and where it is to be found.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        let path = match &self.target {
            FileTarget::Path { path, .. } => Some(path.as_str()),
            FileTarget::Env { .. } => None,
        };
        let relative = path.and_then(|path| path.strip_prefix(self.file.kind.directory()));
        [Some(self.file.name.as_str()), path, relative].into_iter().flatten()
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Content({} bytes)", self.0.len())
    }
}

impl Serialize for Content {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Content {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl de::Visitor<'_> for Visitor {
            type Value = Content;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes")
            }

            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Content, E> {
                Ok(Content(Bytes::copy_from_slice(bytes)))
            }
        }
        deserializer.deserialize_bytes(Visitor)
    }
}
