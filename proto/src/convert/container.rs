//! Converts container specs and their parts.

use swarm_model as model;

use super::field::{or, read};
use super::{ConvertError, WireField, required};
use crate::v1 as wire;
use crate::v1::mount::{Kind, Nfs, Tmpfs};

// `build.rs` generates the list of `ContainerSpec` fields. Only fields with a special rule are named here.
include!(concat!(env!("OUT_DIR"), "/container_spec.rs"));
container_spec!(stop_grace_period: or(Self::DEFAULT_STOP_GRACE));

messages! {
    LogDriver { name, options }
    Ulimit { name, soft, hard }
    Device { path_on_host, path_in_container, permissions }
}

pairs! {
    HostEntry(String, String) { name, address }
}

enums! {
    AlertFormat: "--alert-format value" { Json, Discord, GoogleChat, Teams, Ntfy, Alertmanager } or Json;
    DockerApiAccess: "--docker-api value" { Restricted, ReadOnly, Deployer, Admin, Host };
    PrivilegeProfile: "privilege profile" { Strict, Docker } or Strict;
}

nested!(infallible model::ImageRef, wire::ImageRef);
nested!(model::Mount, wire::Mount);

impl From<wire::ImageRef> for model::ImageRef {
    fn from(image: wire::ImageRef) -> Self {
        let source =
            if image.in_cluster_store { model::PullSource::Cluster } else { model::PullSource::Registry };
        Self { name: image.name, digest: Some(image.digest).filter(|digest| !digest.is_empty()), source }
    }
}

impl From<&model::ImageRef> for wire::ImageRef {
    fn from(image: &model::ImageRef) -> Self {
        Self {
            name: image.name.clone(),
            digest: image.digest.to_wire(),
            in_cluster_store: image.source == model::PullSource::Cluster,
            no_resolve: image.digest.is_none(),
        }
    }
}

impl TryFrom<wire::Mount> for model::Mount {
    type Error = ConvertError;

    fn try_from(mount: wire::Mount) -> Result<Self, ConvertError> {
        let wire::Mount {
            target,
            read_only,
            volume_no_copy,
            volume_subpath,
            bind_create,
            bind_no_exec,
            bind_no_symfollow,
            kind,
        } = mount;
        let flags = model::BindFlags { no_exec: bind_no_exec, no_symfollow: bind_no_symfollow };
        let (no_copy, subpath) = (volume_no_copy, volume_subpath);
        let kind = match required("mount type", kind)? {
            Kind::BindSource(source) => model::MountKind::Bind { source, create: bind_create, flags },
            Kind::VolumeName(name) if name.is_empty() => model::MountKind::Anonymous { no_copy },
            Kind::VolumeName(name) => model::MountKind::Volume { name, no_copy, subpath },
            Kind::Nfs(Nfs { source, options }) => model::MountKind::Nfs { source, options },
            Kind::Tmpfs(Tmpfs { size_bytes, mode, exec, uid, gid }) => {
                model::MountKind::Tmpfs { size_bytes: read(size_bytes)?, mode, exec, uid, gid }
            }
        };
        Ok(Self { kind, target, read_only })
    }
}

impl From<&model::Mount> for wire::Mount {
    fn from(mount: &model::Mount) -> Self {
        let model::Mount { kind, target, read_only } = mount.clone();
        let new = |kind| Self { target, read_only, kind: Some(kind), ..Self::default() };
        match kind {
            model::MountKind::Bind { source, create: bind_create, flags } => {
                let model::BindFlags { no_exec: bind_no_exec, no_symfollow: bind_no_symfollow } = flags;
                Self { bind_create, bind_no_exec, bind_no_symfollow, ..new(Kind::BindSource(source)) }
            }
            model::MountKind::Volume { name, no_copy, subpath } => {
                Self { volume_no_copy: no_copy, volume_subpath: subpath, ..new(Kind::VolumeName(name)) }
            }
            model::MountKind::Anonymous { no_copy } => {
                Self { volume_no_copy: no_copy, ..new(Kind::VolumeName(String::new())) }
            }
            model::MountKind::Nfs { source, options } => new(Kind::Nfs(Nfs { source, options })),
            model::MountKind::Tmpfs { size_bytes, mode, exec, uid, gid } => {
                new(Kind::Tmpfs(Tmpfs { size_bytes: size_bytes.to_wire(), mode, exec, uid, gid }))
            }
        }
    }
}
