//! Which names of an unpacked layer came from which frames of its blob. With that, the frames of the next version say what differs,
//! and nothing else has to be read.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::path::{EntryPath, Meaning};
use crate::compression::MemberEnd;
use crate::tarball::{Entry, EntryKind};
use crate::{Digest, Frame};

/// Of all names of a layer. Some 600,000 of usual length.
const MAX_NAME_BYTES: u64 = 64 << 20;

/// Only layers whose names are [`plain`] have one.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Index {
    /// The last one holds the end of the archive.
    pub groups: Vec<Group>,
}

/// Frames in a row that begin and end between two entries.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Group {
    pub frames: Vec<Digest>,
    pub names: Vec<Name>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Name(pub String, pub Kind);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Directory,
    /// A second name of that one.
    Link(String),
    /// It hides something of lower layers.
    Mark,
    Other,
}

impl Name {
    /// `None`: the root, no text, or nothing that is unpacked.
    pub fn of(entry: &Entry) -> Option<Self> {
        let (path, is_mark) = normal(&entry.path)?;
        let kind = match &entry.kind {
            _ if is_mark => Kind::Mark,
            EntryKind::CharDevice { major: 0, minor: 0 } => Kind::Mark,
            EntryKind::Directory => Kind::Directory,
            EntryKind::Hardlink { target } => Kind::Link(normal(target)?.0),
            _ => Kind::Other,
        };
        Some(Self(path, kind))
    }
}

/// And whether it is that of a mark.
fn normal(path: &[u8]) -> Option<(String, bool)> {
    let path = EntryPath::parse(path, usize::MAX).ok().filter(|path| !path.is_bookkeeping())?;
    let (mut text, name) = path.split()?;
    if !text.is_empty() {
        text.push(b'/');
    }
    text.extend_from_slice(name);
    // Those take six times the room once they are written.
    let text = String::from_utf8(text).ok().filter(|text| !text.contains(char::is_control))?;
    Some((text, Meaning::of(name).ok()? != Meaning::Ordinary))
}

/// `None`: it is in the root.
pub(super) fn parent(path: &str) -> Option<&str> {
    path.rsplit_once('/').map(|(parent, _)| parent)
}

/// The names, if each is there once and in a directory that is there, too. Then their order does not matter, nor does any lead through a link.
pub(super) fn plain<'a>(names: impl Iterator<Item = &'a Name>) -> Option<BTreeMap<&'a str, &'a Kind>> {
    let mut all = BTreeMap::new();
    for Name(path, kind) in names {
        if all.insert(path.as_str(), kind).is_some() {
            return None;
        }
    }
    let is_plain = |(path, kind): (&&str, &&Kind)| {
        parent(path).is_none_or(|parent| all.get(parent) == Some(&&Kind::Directory))
            && !matches!(kind, Kind::Link(target) if matches!(all.get(&**target), None | Some(Kind::Mark)))
    };
    all.iter().all(is_plain).then_some(all)
}

/// The names of an archive, as it is read.
#[derive(Debug)]
pub(super) struct Listing {
    pub names: Vec<Name>,
    /// Where the entry of each ends, in the decompressed stream.
    ends: Vec<u64>,
    /// Bytes that further names may have.
    room: u64,
}

impl Listing {
    /// Of a layer of that size. Its names have no more than it: whoever counts its size knows roughly what it takes.
    pub fn new(blob_bytes: u64) -> Self {
        Self { names: Vec::new(), ends: Vec::new(), room: blob_bytes.min(MAX_NAME_BYTES) }
    }

    /// `None`: it is no archive for an index.
    pub fn add(&mut self, entry: &Entry, end: u64) -> Option<&Name> {
        let name = Name::of(entry)?;
        let bytes = name.0.len() + if let Kind::Link(target) = &name.1 { target.len() } else { 0 };
        self.room = self.room.checked_sub(bytes as u64)?;
        self.names.push(name);
        self.ends.push(end);
        self.names.last()
    }

    /// Where the compressed stream can be cut between two entries, and how many come before.
    pub fn cuts(&self, members: &[MemberEnd]) -> BTreeMap<u64, usize> {
        let cut = |end: &MemberEnd| Some((end.packed, self.ends.binary_search(&end.plain).ok()? + 1));
        members.iter().filter_map(cut).collect()
    }

    pub fn into_index(self, frames: &[Frame], members: &[MemberEnd]) -> Option<Index> {
        plain(self.names.iter())?;
        let cuts = self.cuts(members);
        let (mut names, mut groups, mut open) = (self.names.into_iter(), Vec::new(), Vec::new());
        let (mut offset, mut taken) = (0, 0);
        for frame in frames {
            open.push(frame.digest);
            offset += u64::from(frame.bytes);
            if let Some(before) = cuts.get(&offset) {
                let names = names.by_ref().take(before - taken).collect();
                groups.push(Group { frames: std::mem::take(&mut open), names });
                taken = *before;
            }
        }
        groups.push(Group { frames: open, names: names.collect() });
        Some(Index { groups })
    }
}
