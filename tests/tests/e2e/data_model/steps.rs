//! The steps of the model test, and their seeded order.

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::project::{Mount, PLAIN_IMAGE, Project, VOLUME_IMAGE};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Up(Edit),
    /// Another service of the stack fails, so the deployment is rolled back.
    FailedUp(Edit),
    UpScaled(u32),
    /// Renames the service or adds a replica, and confirms the loss of its anonymous volumes as the error suggests.
    ConfirmedRename,
    ConfirmedScale,
    Scale(u32),
    Down,
    DownVolumes,
    Stop,
    Start,
    Restart,
    StackRollback,
    ServiceRollback,
    Reboot,
    PowerCut,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Edit {
    None,
    Environment,
    RenameService,
    /// Renames the directory on disk and in the file.
    RenameDirectory,
    /// Renames the volume's key in the file, but not its `name:`.
    RenameVolumeKey,
    NameAnotherVolume,
    /// Removes the mount, or adds it again.
    Toggle(Mount),
    MoveNamedTarget,
    /// Switches between images with and without a `VOLUME`.
    SwitchImage,
}

impl Edit {
    pub fn applied_to(self, project: &Project) -> Project {
        let mut next = project.clone();
        match self {
            Self::None => {}
            Self::Environment => next.version += 1,
            Self::RenameService => next.service ^= 1,
            Self::RenameDirectory => next.directory = (next.directory + 1) % 3,
            Self::RenameVolumeKey => next.volume_key += 1,
            Self::NameAnotherVolume => next.volume ^= 1,
            Self::Toggle(mount) => next.mounts = &project.mounts ^ &[mount].into(),
            Self::MoveNamedTarget => next.is_named_moved ^= true,
            Self::SwitchImage => {
                next.image = if next.image == VOLUME_IMAGE { PLAIN_IMAGE } else { VOLUME_IMAGE }
            }
        }
        next
    }
}

impl Step {
    /// Whether rejecting the step is a valid way to protect the data. Every other step must succeed.
    pub fn may_be_rejected(self) -> bool {
        match self {
            Self::Up(edit) | Self::FailedUp(edit) => {
                matches!(edit, Edit::RenameDirectory | Edit::RenameService)
            }
            Self::UpScaled(replicas) | Self::Scale(replicas) => replicas > 1,
            Self::StackRollback | Self::ServiceRollback => true,
            Self::ConfirmedRename
            | Self::ConfirmedScale
            | Self::Down
            | Self::DownVolumes
            | Self::Stop
            | Self::Start
            | Self::Restart
            | Self::Reboot
            | Self::PowerCut => false,
        }
    }

    pub fn needs_stack(self) -> bool {
        !matches!(
            self,
            Self::Up(_) | Self::UpScaled(_) | Self::Down | Self::DownVolumes | Self::Reboot | Self::PowerCut
        )
    }
}

/// Generates `count` random steps. Each round has every kind of step, so that a short run covers most of them.
pub fn generate(seed: u64, count: usize) -> Vec<Step> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut steps = Vec::new();
    while steps.len() < count {
        let mut round = round(&mut random);
        round.shuffle(&mut random);
        // The second step of a group is sometimes left out, so that any step can follow the first.
        for group in round {
            let length = if random.random_ratio(1, 4) { 1 } else { group.len() };
            steps.extend(&group[..length]);
        }
    }
    steps.truncate(count);
    steps
}

fn round(random: &mut StdRng) -> Vec<Vec<Step>> {
    let mount = Edit::Toggle(*Mount::ALL.choose(random).expect("there are mounts"));
    let volume =
        [Edit::RenameVolumeKey, Edit::NameAnotherVolume, Edit::NameAnotherVolume, Edit::MoveNamedTarget];
    let volume = *volume.choose(random).expect("there are edits");
    let edits =
        [Edit::None, Edit::RenameDirectory, Edit::RenameDirectory, Edit::SwitchImage, Edit::RenameService];
    let after_down = *edits.choose(random).expect("there are edits");
    let mut either = |one, other| if random.random() { one } else { other };
    vec![
        vec![Step::Down, Step::Up(after_down)],
        vec![Step::Stop, either(Step::Start, Step::Restart)],
        vec![either(Step::UpScaled(2), Step::Scale(2)), either(Step::ConfirmedScale, Step::Restart)],
        vec![either(Step::UpScaled(0), Step::Scale(0)), either(Step::Scale(1), Step::Up(Edit::Environment))],
        vec![
            either(Step::Up(Edit::RenameService), Step::ConfirmedRename),
            either(Step::StackRollback, Step::Restart),
        ],
        vec![Step::Up(Edit::RenameDirectory), either(Step::StackRollback, Step::Restart)],
        vec![Step::Up(volume), either(Step::StackRollback, Step::ServiceRollback)],
        vec![Step::Up(mount), Step::Up(mount), either(Step::StackRollback, Step::ServiceRollback)],
        vec![either(Step::FailedUp(Edit::Environment), Step::FailedUp(Edit::RenameDirectory))],
        vec![either(Step::Reboot, Step::PowerCut)],
        vec![either(Step::DownVolumes, Step::Up(Edit::SwitchImage))],
    ]
}
