//! Converts a node's assignments. A spec that several tasks share is sent once, and the tasks refer to its index.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model as model;

use crate::convert::field::{named, read};
use crate::convert::{ConvertError, WireField, invalid};
use crate::v1 as wire;

impl TryFrom<wire::AssignmentsDelta> for model::AssignmentsDelta {
    type Error = ConvertError;

    fn try_from(delta: wire::AssignmentsDelta) -> Result<Self, ConvertError> {
        let specs = delta.specs.into_iter().map(|spec| read(spec).map(Arc::new));
        let specs = specs.collect::<Result<Vec<_>, _>>()?;
        let upsert = delta.upsert.into_iter().map(|it| decode_assignment(it, &specs));
        Ok(Self {
            base: read(delta.base)?,
            version: named(delta.version, "version")?,
            upsert: upsert.collect::<Result<_, _>>()?,
            remove: read(delta.remove)?,
        })
    }
}

fn decode_assignment(
    it: wire::Assignment,
    specs: &[Arc<model::TaskSpec>],
) -> Result<model::Assignment, ConvertError> {
    let spec = usize::try_from(it.spec).ok().and_then(|index| specs.get(index));
    Ok(model::Assignment {
        privileges: it.privileges().into(),
        task: read(it.task_id)?,
        service: read(it.service_id)?,
        service_name: it.service_name,
        service_labels: it.service_labels,
        slot: it.slot,
        desired: read(it.desired)?,
        address: named(it.address, "address")?,
        spec: Arc::clone(spec.ok_or_else(|| invalid("service spec reference in a task", it.spec))?),
        ports: read(it.ports)?,
        keeps_data: it.keeps_data,
        is_fenced: it.is_fenced,
        earlier_restarts: it.earlier_restarts,
        route_ports: named(it.route_ports, "container port")?,
        reports_listeners: it.reports_listeners,
        expected_ports: named(it.expected_ports, "container port")?,
        required_ports: named(it.required_ports, "container port")?,
        waivable_ports: it.waivable_ports.unwrap_or_default().try_into()?,
        keeps_files: it.keeps_files,
        can_sleep: it.can_sleep,
        is_wake: it.is_wake,
        settings_version: it.settings_version,
        bind_paths: it.bind_paths,
        volume_epochs: it.volume_epochs,
        volume_sources: read(it.volume_sources)?,
        file_rollbacks: read(it.file_rollbacks)?,
        named_resources: read(it.generic_resources)?,
        networks: read(it.networks)?,
        network_of: read(it.network_of)?,
    })
}

impl From<&model::AssignmentsDelta> for wire::AssignmentsDelta {
    fn from(delta: &model::AssignmentsDelta) -> Self {
        let mut specs = Vec::new();
        // Tasks of one revision share their spec's allocation, so the pointer identifies a spec that was already added.
        let mut sent: BTreeMap<*const model::TaskSpec, u32> = BTreeMap::new();
        let assignment = |it: &model::Assignment| wire::Assignment {
            task_id: it.task.to_wire(),
            service_id: it.service.to_wire(),
            service_name: it.service_name.clone(),
            service_labels: it.service_labels.clone(),
            slot: it.slot,
            desired: it.desired.to_wire(),
            address: it.address.to_wire(),
            spec: *sent.entry(Arc::as_ptr(&it.spec)).or_insert_with(|| {
                specs.push(it.spec.as_ref().into());
                u32::try_from(specs.len() - 1).expect("fewer specs than assignments in a bounded message")
            }),
            ports: it.ports.to_wire(),
            keeps_data: it.keeps_data,
            is_fenced: it.is_fenced,
            earlier_restarts: it.earlier_restarts,
            route_ports: it.route_ports.to_wire(),
            reports_listeners: it.reports_listeners,
            expected_ports: it.expected_ports.to_wire(),
            required_ports: it.required_ports.to_wire(),
            waivable_ports: (it.waivable_ports != Default::default()).then(|| (&it.waivable_ports).into()),
            settings_version: it.settings_version,
            keeps_files: it.keeps_files,
            can_sleep: it.can_sleep,
            is_wake: it.is_wake,
            bind_paths: it.bind_paths.clone(),
            volume_epochs: it.volume_epochs.clone(),
            volume_sources: it.volume_sources.to_wire(),
            file_rollbacks: it.file_rollbacks.to_wire(),
            privileges: it.privileges.to_wire(),
            generic_resources: it.named_resources.to_wire(),
            networks: it.networks.to_wire(),
            network_of: it.network_of.to_wire(),
        };
        let upsert = delta.upsert.iter().map(assignment).collect();
        let remove = delta.remove.to_wire();
        Self { base: delta.base.to_wire(), version: delta.version.to_wire(), upsert, remove, specs }
    }
}
