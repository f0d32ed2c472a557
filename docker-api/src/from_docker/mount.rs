//! Mounts, in Docker's three forms: `--mount`, `--volume` and `--tmpfs`.

use std::collections::BTreeMap;

use bollard_stubs::models as docker;
use swarm_model::units::parse_size;
use swarm_proto::v1;
use swarm_proto::v1::mount::{Kind, Tmpfs};

use super::{Warnings, is_set, reject_if_set, sorted_map, str_or_empty, to_unsigned};
use crate::error::{Error, Result};

pub(super) fn convert_mounts(mounts: Vec<docker::Mount>, warnings: &mut Warnings) -> Result<Vec<v1::Mount>> {
    mounts.iter().for_each(|mount| warn_mount(mount, warnings));
    mounts.into_iter().map(mount).collect()
}

/// Converts a `--mount`. [`warn_mount`] reports its options without effect.
fn mount(mount: docker::Mount) -> Result<v1::Mount> {
    // Consistency matters only on Docker Desktop, and image mounts are rejected by their type.
    let docker::Mount {
        target,
        source,
        typ,
        read_only,
        bind_options,
        volume_options,
        tmpfs_options,
        consistency: _,
        image_options: _,
    } = mount;
    // `warn_mount` and `labelled_volume` handle the fields that these two patterns skip.
    let docker::MountBindOptions {
        create_mountpoint,
        non_recursive,
        propagation: _,
        read_only_non_recursive: _,
        read_only_force_recursive: _,
    } = bind_options.unwrap_or_default();
    let docker::MountVolumeOptions { no_copy, driver_config, subpath, labels: _ } =
        volume_options.unwrap_or_default();
    // Ignoring this option would expose the file systems that are mounted below the source.
    reject_if_set(&[("bind-recursive=disabled", is_set(&non_recursive))])?;
    let docker::MountVolumeOptionsDriverConfig { name: driver, options: driver_options } =
        driver_config.unwrap_or_default();
    reject_if_set(&[(
        "a volume driver other than \"local\"",
        !matches!(str_or_empty(&driver), "" | "local"),
    )])?;
    let (source, mut read_only) = (source.unwrap_or_default(), is_set(&read_only));
    let kind = match typ {
        None | Some(docker::MountType::BIND) => Kind::BindSource(source),
        Some(docker::MountType::VOLUME) => Kind::VolumeName(source),
        Some(docker::MountType::TMPFS) => {
            let docker::MountTmpfsOptions { size_bytes, mode, options } = tmpfs_options.unwrap_or_default();
            let mode = mode.map(|mode| to_unsigned("tmpfs mode", Some(mode))).transpose()?;
            let mut tmpfs =
                Tmpfs { size_bytes: to_unsigned("SizeBytes", size_bytes)?, mode, ..Default::default() };
            for option in options.iter().flatten() {
                apply_tmpfs_option(&mut tmpfs, &mut read_only, &option.join("="))?;
            }
            Kind::Tmpfs(tmpfs)
        }
        Some(other) => {
            return Err(Error::invalid(format!(
                "mount type {other} is not supported: must be bind, volume or tmpfs"
            )));
        }
    };
    let mut mount = v1::Mount {
        target: target.unwrap_or_default(),
        read_only,
        volume_no_copy: is_set(&no_copy),
        volume_subpath: subpath.unwrap_or_default(),
        bind_create: is_set(&create_mountpoint),
        bind_no_exec: false,
        bind_no_symfollow: false,
        kind: Some(kind),
    };
    if typ == Some(docker::MountType::VOLUME) {
        super::apply_driver_options(&mut mount, &sorted_map(driver_options))?;
    }
    Ok(mount)
}

/// Returns the name and the labels of the mount's volume, if the mount has labels and names one volume.
pub fn labelled_volume(mount: &docker::Mount) -> Option<(&str, BTreeMap<String, String>)> {
    let name = mount.source.as_deref().filter(|name| swarm_model::check_volume_name(name).is_ok())?;
    let labels = sorted_map(mount.volume_options.as_ref()?.labels.clone());
    (!labels.is_empty()).then_some((name, labels))
}

pub(super) fn warn_mount(mount: &docker::Mount, warnings: &mut Warnings) {
    let has_labels = mount.volume_options.as_ref().is_some_and(|volume| is_set(&volume.labels));
    let bind = mount.bind_options.clone().unwrap_or_default();
    warn_propagation(str_or_empty(&bind.propagation), warnings);
    warnings.ignored_if_set(&[
        // A read-only mount is always read-only recursively.
        ("bind-recursive=writable", is_set(&bind.read_only_non_recursive)),
        ("volume-label on an anonymous or per-task volume", has_labels && labelled_volume(mount).is_none()),
    ]);
    for option in mount.tmpfs_options.iter().flat_map(|tmpfs| &tmpfs.options).flatten() {
        warn_tmpfs_option(&option.join("="), warnings);
    }
}

fn warn_propagation(propagation: &str, warnings: &mut Warnings) {
    let propagates = propagation.ends_with("shared") || propagation.ends_with("slave");
    warnings.ignored_if_set(&[(&format!("the mount propagation {propagation}"), propagates)]);
}

/// Parses a `--volume` value: `[SOURCE:]TARGET[:OPTIONS]`.
pub(super) fn parse_volume_flag(text: &str, warnings: &mut Warnings) -> Result<v1::Mount> {
    let (source, rest) = text.split_once(':').unwrap_or(("", text));
    let (target, options) = rest.split_once(':').unwrap_or((rest, "rw"));
    let is_bind = source.starts_with('/');
    let kind = Some(if is_bind { Kind::BindSource } else { Kind::VolumeName }(source.to_owned()));
    let mut mount = v1::Mount { target: target.to_owned(), bind_create: is_bind, kind, ..Default::default() };
    for option in options.split(',') {
        match option {
            "ro" => mount.read_only = true,
            "nocopy" => mount.volume_no_copy = true,
            "slave" | "rslave" | "shared" | "rshared" => warn_propagation(option, warnings),
            // These are defaults, SELinux labels, which containers do not have, and options of Docker Desktop.
            "" | "rw" | "private" | "rprivate" | "z" | "Z" | "cached" | "delegated" | "consistent" => {}
            _ => {
                return Err(Error::invalid(format!("option {option:?} of volume {text:?} is not supported")));
            }
        }
    }
    Ok(mount)
}

pub(super) fn parse_tmpfs_flag(target: String, options: &str, warnings: &mut Warnings) -> Result<v1::Mount> {
    let (mut tmpfs, mut read_only) = (Tmpfs::default(), false);
    for option in options.split(',') {
        apply_tmpfs_option(&mut tmpfs, &mut read_only, option)?;
        warn_tmpfs_option(option, warnings);
    }
    Ok(v1::Mount { target, read_only, kind: Some(Kind::Tmpfs(tmpfs)), ..Default::default() })
}

fn apply_tmpfs_option(tmpfs: &mut Tmpfs, read_only: &mut bool, option: &str) -> Result<()> {
    let invalid = || Error::invalid(format!("the tmpfs option {option:?} is invalid or not supported"));
    match option.split_once('=').unwrap_or((option, "")) {
        _ if is_ignored_tmpfs_option(option) => {}
        ("size", size) => tmpfs.size_bytes = parse_size(size).ok_or_else(invalid)?,
        ("mode", mode) => tmpfs.mode = Some(u32::from_str_radix(mode, 8).map_err(|_| invalid())?),
        ("uid", uid) => tmpfs.uid = uid.parse().map_err(|_| invalid())?,
        ("gid", gid) => tmpfs.gid = gid.parse().map_err(|_| invalid())?,
        (name @ ("exec" | "noexec"), "") => tmpfs.exec = name == "exec",
        (name @ ("ro" | "rw"), "") => *read_only = name == "ro",
        // These are the defaults.
        ("" | "defaults" | "nosuid" | "nodev" | "relatime" | "async" | "private" | "rprivate", "") => {}
        _ => return Err(invalid()),
    }
    Ok(())
}

#[rustfmt::skip]
fn is_ignored_tmpfs_option(option: &str) -> bool {
    const IGNORED: [&str; 13] = [
        "suid", "dev", "sync", "dirsync", "atime", "noatime", "diratime", "nodiratime", "norelatime", "strictatime",
        "nr_inodes", "nr_blocks", "mpol",
    ];
    option.split('=').next().is_some_and(|name| IGNORED.contains(&name) || name == "size" && option.ends_with('%'))
}

fn warn_tmpfs_option(option: &str, warnings: &mut Warnings) {
    warnings.ignored_if_set(&[(&format!("the tmpfs option {option}"), is_ignored_tmpfs_option(option))]);
}
