//! The columns of the table of container options. A field without a row does not compile.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

/// An option that differs from its default, with the rules of its row.
pub struct SetOption<'a> {
    /// The option in command-line form, if this value requires the admin role. No scope allows such a value.
    pub admin_only: Option<String>,
    pub reach: Reach,
    pub audit: AuditValue<'a>,
    /// The file names in cgroup v1 and v2, and the value that the runtime writes.
    pub cgroup_file: Option<(&'static str, &'static str, String)>,
}

/// What an option shares with others. Scopes and previews each have one rule per variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// The option needs no rule other than its role.
    Container,
    Privileged,
    NodeNetwork,
    NodeNamespace,
    NodeDevices,
    Mounts,
    Files,
    Networks,
    Image,
    PrimaryService,
    /// A name, label or address that others see, but that gives the container no access.
    Identity,
}

/// An option's name and value in audit events and plans. Events store both, so released rows must not change.
pub enum AuditValue<'a> {
    Flag(&'static str, &'a bool),
    Plain(&'static str, &'a dyn Debug),
    Bytes(&'static str, &'a Option<u64>),
    List(&'static str, &'a [String]),
    Words(&'static str, &'a [String]),
    Entries(&'static str, &'a BTreeMap<String, String>),
    /// The manager's `spec_diff.rs` formats the option.
    Custom,
    /// A change is listed as `other settings`.
    Unnamed,
}

impl super::ContainerSpec {
    pub fn reach(&self) -> BTreeSet<Reach> {
        self.set_options().iter().map(|option| option.reach).collect()
    }
}

/// Expands rows of the form `field: role, reach, change, audit[, cgroup(v1 file, v2 file, value function)];`.
///
/// - The role is `deployer` or `admin(flag)`, or names a function of `host_access.rs`: `admin_for` decides by the value,
///   `admin_if` by each item, and `vetted` allows deployers after an exhaustive match of a nested type.
/// - A change of a standalone container needs a `NewTask` or is `Live`. `LiveNetwork` needs a network of its own.
/// - A `cgroup` file is never reset while the container runs, so its row needs `NewTask`.
macro_rules! options {
    ($($field:ident: $role:ident $(($rule:tt))?, $reach:ident, $change:ident, $audit:ident $(($name:literal))?
        $(, cgroup($legacy:literal, $unified:literal, $value:expr))?;)*) => {
        impl ContainerSpec {
            /// Returns the options that differ from their defaults, in the order of the table.
            pub fn set_options(&self) -> Vec<SetOption<'_>> {
                let Self { $($field),* } = self;
                let mut options = Vec::new();
                $(if !crate::is_default($field) {
                    options.push(SetOption {
                        admin_only: options!(@$role $field $($rule)?),
                        reach: Reach::$reach,
                        audit: AuditValue::$audit $(($name, $field))?,
                        cgroup_file: None $(.or($field.as_ref().map(|it| ($legacy, $unified, $value(it).to_string()))))?,
                    });
                })*
                options
            }

            /// Copies the options that change without a new task.
            pub(crate) fn copy_live_options(&mut self, from: &Self) {
                let has_own_network = [&*self, from].iter().all(|it| it.has_gateway() && it.network_of.is_none());
                $(if options!(@$change has_own_network) {
                    self.$field.clone_from(&from.$field);
                })*
            }
        }
    };
    (@deployer $field:ident) => { None };
    (@admin $field:ident $flag:literal) => { Some($flag.to_owned()) };
    (@admin_for $field:ident $rule:ident) => { crate::host_access::$rule($field) };
    (@admin_if $field:ident $rule:ident) => { $field.iter().find_map(|item| crate::host_access::$rule(item)) };
    (@vetted $field:ident $rule:ident) => {{ crate::host_access::$rule($field); None }};
    (@NewTask $has_own_network:ident) => { false };
    (@Live $has_own_network:ident) => { true };
    (@LiveNetwork $has_own_network:ident) => { $has_own_network };
}
