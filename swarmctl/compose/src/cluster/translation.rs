//! The two steps of a translation: the keys of each service, and then its mounts of project paths. Between them, the
//! caller decides where those paths are stored.

use std::rc::Rc;

use super::draft::ServiceDraft;
use super::local_files::object_name;
use super::local_tree::{LocalTree, path_usages};
use super::shared_objects::{self, SharedObjects};
use super::volumes_from::{self, MountSources};
use super::{
    Note, NoteSubject, Stack, TranslationContext, backups, build, check_size, key_support, local_files,
    network, placement_groups, pre_start, preview, service, stated_storage, warm_copies, x_swarm,
};
use crate::error::Error;
use crate::project::Project;
use crate::yaml_node::Node;

/// A project whose keys are translated, apart from its mounts of project paths.
pub struct Translation<'a> {
    project: &'a Project,
    shared: Rc<SharedObjects>,
    stack: Stack,
    drafts: Vec<(ServiceDraft, &'a Node)>,
}

/// A project path that a service mounts, possibly one of an inactive profile.
pub struct MountSource {
    pub path: String,
    pub dedicated_volume: String,
    pub is_written: bool,
    pub stated: Option<swarm_model::PathStorage>,
}

impl<'a> Translation<'a> {
    pub fn new(project: &'a Project) -> Result<Self, Error> {
        check_size(project)?;
        let inactive_services =
            project.disabled_services.keys().map(|name| format!("{}_{name}", project.project_name)).collect();
        let mut stack =
            Stack { inactive_services, stated_storage: stated_storage(project)?, ..Stack::default() };
        stack.notes.extend(project.misplaced_options.iter().map(|option| Note {
            position: option.position.clone(),
            key: option.key.clone(),
            text: format!("ignored at {}; {}", option.position, option.fix),
            subject: NoteSubject::LikelyMistake,
        }));
        let shared = Rc::new(shared_objects::read(project, &mut stack)?);
        let mut drafts = Vec::new();
        for (name, node) in project.entries("services") {
            let within = |error: Error| error.under_key(name).under_key("services");
            let mut draft = ServiceDraft::new(name, node, &shared);
            let key = format!("services.{name}");
            key_support::apply(service::KEY_RULES, node, &mut draft, &key, &mut stack.notes)
                .map_err(within)?;
            if let Some(node) = node.get("build") {
                let build = build::read(node, &format!("{key}.build"), &shared, &mut stack);
                draft.service.build = Some(build.map_err(|error| within(error.under_key("build")))?);
            }
            if let Some(x_swarm_node) = node.get("x-swarm") {
                x_swarm::apply(x_swarm_node, node, &mut draft, &mut stack.notes)
                    .map_err(|error| within(error.under_key("x-swarm")))?;
            }

            draft.finish(node).map_err(within)?;
            drafts.push((draft, node));
        }
        Ok(Self { project, shared, stack, drafts })
    }

    pub fn mount_sources(&self) -> impl Iterator<Item = MountSource> {
        path_usages(self.project).into_iter().map(|(path, usage)| MountSource {
            dedicated_volume: object_name(&self.project.project_name, &usage.path),
            is_written: usage.is_written,
            stated: self.stack.stated_storage.get(&path).copied(),
            path,
        })
    }

    /// Returns the facts that the choice of storage depends on: the services with their placement, and
    /// [`Stack::project_paths`] as `context` would store them. The services do not mount these paths.
    pub fn outline(&self, context: &dyn TranslationContext) -> Stack {
        let (mut stack, tree) = (self.stack.clone(), LocalTree::new(self.project, context));
        let groups = placement_groups::find(self.project, &self.shared, &tree, &mut stack.notes);
        for (draft, _) in &self.drafts {
            for (mount, entry) in draft.local_mounts.iter().filter_map(|it| Some((it, tree.get(&it.source)?)))
            {
                local_files::record_project_path(&mut stack, self.project, &draft.name, mount, entry);
            }
            let member = stack.services.entry(draft.name.clone()).or_insert_with(|| draft.service.clone());
            member.spec.task.placement.group = groups.get(&draft.name).cloned();
            member.spec.normalize();
        }
        network::resolve_sidecars(&mut stack);
        // `finish` reports an invalid setting.
        stack.warm_copies = warm_copies::read(self.project, &stack).unwrap_or_default();
        stack
    }

    pub fn finish(self, context: &dyn TranslationContext) -> Result<Stack, Error> {
        let Self { project, shared, mut stack, drafts } = self;
        let tree = LocalTree::new(project, context);
        let groups = placement_groups::find(project, &shared, &tree, &mut stack.notes);
        for (mut draft, node) in drafts {
            let name = &draft.name.clone();
            let within = |error: Error| error.under_key(name).under_key("services");
            draft.task().placement.group = groups.get(name).cloned();
            let uploaded_targets = local_files::add_mounts(&mut draft, &mut stack, project, &tree);
            let volumes_from = volumes_from::read(node, &shared).map_err(within)?;
            stack
                .mount_sources
                .insert(name.clone(), MountSources { node: node.clone(), uploaded_targets, volumes_from });
            let mut member = draft.service;
            for (step, job) in pre_start::create_jobs(name, node, &mut member) {
                if project.entries("services").any(|(other, _)| *other == step) {
                    let error = node
                        .error(format!("has a pre_start step that would run as the job {step}, but a service already has that name"));
                    return Err(within(error.advice("rename the conflicting service")));
                }
                stack.services.insert(step, job);
            }
            stack.services.insert(name.clone(), member);
        }
        volumes_from::check(&stack)?;
        network::resolve_sidecars(&mut stack);
        network::choose_primary_networks(project, &mut stack);
        network::add_link_aliases(project, &mut stack);
        stack.backups = backups::read(project, &shared, &stack)?;
        stack.warm_copies = warm_copies::read(project, &stack)?;
        if let Some(preview) = &project.preview {
            preview::derive(&mut stack, project, preview)?;
        }
        stack.drop_unused_files();
        stack.normalize_and_validate(project)?;
        Ok(stack)
    }
}
