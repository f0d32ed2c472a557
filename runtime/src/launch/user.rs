//! Resolves a container's user and groups from the image's `/etc/passwd` and `/etc/group`.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use rustix::fs::{FileType, OFlags};

use super::blueprint::UserIdentity;
use super::command::DEFAULT_PATH;
use super::rootfs::RootFs;
use crate::failure::{Failure, os_error_text};

/// The maximum size of `/etc/passwd` or `/etc/group`. Larger user databases use a name service.
const MAX_USER_FILE_BYTES: u64 = 1 << 20;
/// The kernel reserves -1 for "no change", and C programs mishandle IDs that are negative as an `int` (CVE-2024-40635).
const MAX_ID: u32 = i32::MAX as u32;
/// The kernel's limit for a process's supplementary groups.
const MAX_GROUPS: usize = 65_536;

/// A user of the image, resolved to numeric IDs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    /// The supplementary groups, sorted and without duplicates.
    pub groups: Vec<u32>,
    home: String,
}

pub fn resolve(root: &RootFs, identity: &UserIdentity) -> Result<User, Failure> {
    match identity {
        UserIdentity::Named { user, groups } => {
            let user_failure = |reason| Failure::User { user: user.clone(), reason };
            let passwd = read_image_file(root, "/etc/passwd").map_err(&user_failure)?;
            let group = read_image_file(root, "/etc/group").map_err(&user_failure)?;
            find_user(&passwd, &group, user, groups).map_err(user_failure)
        }
        UserIdentity::Numeric { uid, gid, groups } => {
            // Only the home directory is looked up, and the user does not need a passwd entry.
            let passwd = read_image_file(root, "/etc/passwd").unwrap_or_default();
            let home = parse_accounts(&passwd).find(|account| account.uid == *uid).map_or("/", |it| it.home);
            Ok(User { uid: *uid, gid: *gid, groups: groups.clone(), home: home.to_owned() })
        }
    }
}

impl User {
    /// Returns `entries` with only the last value of each variable, plus defaults for `PATH` and `HOME`. A name
    /// without `=` removes the variable.
    pub fn complete_environment(&self, entries: &[String]) -> Vec<String> {
        let mut environment = Vec::with_capacity(entries.len() + 2);
        for (index, entry) in entries.iter().enumerate() {
            let name = entry.split('=').next().unwrap_or_default();
            let same = |later: &String| later.split('=').next() == Some(name);
            if entry.contains('=') && !entries[index + 1..].iter().any(same) {
                environment.push(entry.clone());
            }
        }
        for (name, value) in [("PATH", DEFAULT_PATH), ("HOME", &self.home)] {
            let prefix = format!("{name}=");
            if !environment.iter().any(|entry| entry.starts_with(&prefix)) {
                environment.push(format!("{prefix}{value}"));
            }
        }
        environment
    }
}

/// Reads a regular text file from the image. A missing file counts as empty.
fn read_image_file(root: &RootFs, path: &str) -> Result<String, String> {
    // `NONBLOCK` stops a FIFO from blocking the open.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY;
    let file = match root.resolve(Path::new(path), flags) {
        Ok(file) => file,
        Err(rustix::io::Errno::NOENT | rustix::io::Errno::NOTDIR) => return Ok(String::new()),
        Err(error) => return Err(format!("cannot read {path} in the image: {}", os_error_text(error))),
    };
    let kind = rustix::fs::fstat(&file).map(|stat| FileType::from_raw_mode(stat.st_mode));
    if kind != Ok(FileType::RegularFile) {
        return Err(format!("{path} in the image is not a regular file"));
    }
    let mut bytes = Vec::new();
    File::from(file)
        .take(MAX_USER_FILE_BYTES + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| format!("cannot read {path} in the image: {}", os_error_text(error)))?;
    if bytes.len() as u64 > MAX_USER_FILE_BYTES {
        return Err(format!("{path} in the image is larger than {MAX_USER_FILE_BYTES} bytes"));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

struct Account<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

fn parse_accounts(passwd: &str) -> impl Iterator<Item = Account<'_>> {
    passwd.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let [name, _, uid, gid, _, home, ..] = fields[..] else { return None };
        Some(Account { name, uid: parse_id(uid)?, gid: parse_id(gid)?, home })
    })
}

/// Returns the name, GID and member list of each group in `/etc/group`.
fn parse_groups(group: &str) -> impl Iterator<Item = (&str, u32, &str)> {
    group.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let [name, _, gid, members] = fields[..] else { return None };
        Some((name, parse_id(gid)?, members))
    })
}

/// Parses a UID or GID. Only plain decimal numbers are valid, not `+5`, `0x0` or `-1`.
fn parse_id(text: &str) -> Option<u32> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let number = digits.then(|| text.parse().ok())??;
    (number <= MAX_ID).then_some(number)
}

fn find_user(passwd: &str, group: &str, user: &str, additional: &[String]) -> Result<User, String> {
    let (name, group_name) = match user.split_once(':') {
        Some((name, group)) => (name, Some(group)),
        None => (user, None),
    };
    let name = if name.is_empty() { "0" } else { name };
    let by_number = parse_id(name);
    let account = parse_accounts(passwd)
        .find(|account| account.name == name)
        .or_else(|| parse_accounts(passwd).find(|account| Some(account.uid) == by_number));
    let uid = match (&account, by_number) {
        (Some(account), _) => account.uid,
        (None, Some(uid)) => uid,
        (None, None) => return Err(lookup_error("user", name, "/etc/passwd")),
    };
    let mut all: Vec<u32> = Vec::new();
    let gid = match group_name.filter(|group| !group.is_empty()) {
        Some(requested) => find_group(group, requested)?,
        None => {
            if let Some(account) = &account {
                all.extend(member_gids(group, account.name));
            }
            account.as_ref().map_or(0, |account| account.gid)
        }
    };
    for requested in additional {
        all.push(find_group(group, requested)?);
    }
    all.push(gid);
    all.sort_unstable();
    all.dedup();
    if all.len() > MAX_GROUPS {
        return Err(format!("the user is in more than {MAX_GROUPS} groups"));
    }
    let home = account.map_or("/", |account| account.home);
    let home = if home.is_empty() { "/" } else { home };
    Ok(User { uid, gid, groups: all, home: home.to_owned() })
}

fn find_group(group: &str, requested: &str) -> Result<u32, String> {
    parse_groups(group)
        .find(|(name, _, _)| *name == requested)
        .map(|(_, gid, _)| gid)
        .or_else(|| parse_id(requested))
        .ok_or_else(|| lookup_error("group", requested, "/etc/group"))
}

fn member_gids<'a>(group: &'a str, name: &'a str) -> impl Iterator<Item = u32> + 'a {
    parse_groups(group)
        .filter(move |(_, _, members)| members.split(',').any(|member| member == name))
        .map(|(_, gid, _)| gid)
}

fn lookup_error(what: &str, name: &str, file: &str) -> String {
    let numeric = name.starts_with(|first: char| first.is_ascii_digit() || "+-".contains(first));
    if numeric {
        format!("invalid {what} ID {name:?}: must be a decimal number from 0 to {MAX_ID}")
    } else {
        format!("the image's {file} has no {what} {name:?}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\n\
        broken line\n\
        web:x:33:44:Web:/var/www:/bin/false\n\
        12:x:99:99::/odd:\n\
        huge:x:4294967295:1::/:\n";
    const GROUP: &str = "root:x:0:\nadm:x:4:web,root\nwww:x:44:\nlog:x:7:web\n";

    fn check(user: &str, additional: &[&str], expect: Result<(u32, u32, &[u32], &str), &str>) {
        let additional: Vec<String> = additional.iter().map(ToString::to_string).collect();
        let found = find_user(PASSWD, GROUP, user, &additional);
        match (found, expect) {
            (Ok(user), Ok((uid, gid, groups, home))) => {
                assert_eq!((user.uid, user.gid, user.home.as_str()), (uid, gid, home));
                assert_eq!(user.groups, groups);
            }
            (Err(reason), Err(part)) => assert!(reason.contains(part), "{reason}"),
            (found, expect) => panic!("{user:?}: {found:?}, not {expect:?}"),
        }
    }

    #[test]
    fn users_are_found_by_name_and_number() {
        check("", &[], Ok((0, 0, &[0, 4], "/root")));
        check("web", &[], Ok((33, 44, &[4, 7, 44], "/var/www")));
        check("33", &[], Ok((33, 44, &[4, 7, 44], "/var/www")));
        check("12", &[], Ok((99, 99, &[99], "/odd")));
        check("1000", &[], Ok((1000, 0, &[0], "/")));
        check("web:adm", &[], Ok((33, 4, &[4], "/var/www")));
        check("1000:2000", &["adm", "5"], Ok((1000, 2000, &[4, 5, 2000], "/")));
        check(":7", &[], Ok((0, 7, &[7], "/root")));
    }

    #[test]
    fn ids_that_could_be_mistaken_for_root_are_rejected() {
        for user in ["-1", "0x0", "+0", "2147483648", "4294967295", "4294967296", "18446744073709551616"] {
            check(user, &[], Err("invalid user ID"));
        }
        check("huge", &[], Err("has no user"));
        check("web:-1", &[], Err("invalid group ID"));
        check("nobody", &[], Err("has no user \"nobody\""));
        check("web", &["nogroup"], Err("has no group \"nogroup\""));
        check(" 0", &[], Err("has no user"));
    }

    #[test]
    fn the_last_duplicate_variable_wins_and_defaults_are_added() {
        let user = find_user(PASSWD, GROUP, "web", &[]).unwrap();
        let entries = ["A=1", "B=2", "C=1", "A=3", "C"].map(str::to_owned);
        let expect = ["B=2", "A=3", &format!("PATH={DEFAULT_PATH}"), "HOME=/var/www"];
        assert_eq!(user.complete_environment(&entries), expect);
    }
}
