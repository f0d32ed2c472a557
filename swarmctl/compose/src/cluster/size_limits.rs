//! Checks the managers' limits on the size of a stack, before anything is built or looked up for it.

use crate::error::Error;
use crate::project::Project;

const MAX_STACK_SERVICES: usize = 500;
const MAX_OTHER_OBJECTS: usize = 1_000;

/// Counts only declared objects that are certain to be deployed. The managers count the rest.
pub fn check_size(project: &Project) -> Result<(), Error> {
    let owned = |kind| project.entries(kind).filter(|(_, node)| !node.is_true("external")).count();
    for (objects, count, limit) in [
        ("services", owned("services"), MAX_STACK_SERVICES),
        (
            "networks, volumes and configs",
            owned("networks") + owned("volumes") + owned("configs"),
            MAX_OTHER_OBJECTS,
        ),
    ] {
        if count > limit {
            let reason = format!("the project has {count} {objects}, but a stack can have at most {limit}");
            return Err(Error::new(reason).advice("split the project into several stacks"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_are_those_of_the_managers() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../manager/core/api/src/admission/stack.rs");
        let source = std::fs::read_to_string(path).unwrap().replace('_', "");
        assert!(source.contains(&format!("MAXSTACKSERVICES: usize = {MAX_STACK_SERVICES};")));
        assert!(source.contains(&format!("MAXOTHEROBJECTS: usize = {MAX_OTHER_OBJECTS};")));
    }
}
