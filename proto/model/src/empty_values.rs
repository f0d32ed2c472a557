//! The values with which a container spec removes the entrypoint or a variable of its image, as in Docker.
//!
//! A spec cannot tell an empty list from an absent one, so Docker's `"Entrypoint": []` has its own spelling. An empty
//! command needs none, because Docker treats it as absent.

use crate::ContainerSpec;

/// The first state format whose nodes support [`without_entrypoint`] and [`unsets_variable`].
pub const FORMAT: u32 = 15;

/// Returns the entrypoint that removes the image's entrypoint and keeps the image's command. One empty word removes both.
pub fn without_entrypoint() -> Vec<String> {
    vec![String::new(); 2]
}

/// Whether an entry of the environment is a name without `=`, which removes that variable.
pub fn unsets_variable(entry: &str) -> bool {
    !entry.contains('=')
}

/// Returns the entrypoint and the arguments that a container runs, from those of its spec and those of its image.
pub fn effective_command<'a>(
    (entrypoint, args): (&'a [String], &'a [String]),
    (image_entrypoint, image_args): (&'a [String], &'a [String]),
) -> (&'a [String], &'a [String]) {
    let (entrypoint, default_args) = match entrypoint {
        [] => (image_entrypoint, image_args),
        [only] if only.is_empty() => (&[][..], &[][..]),
        own if own == without_entrypoint() => (&[][..], image_args),
        own => (own, &[][..]),
    };
    (entrypoint, if args.is_empty() { default_args } else { args })
}

/// Removes the values that nodes before [`FORMAT`] reject. Returns them as phrases for a warning.
pub fn remove(entrypoint: &mut Vec<String>, env: &mut Vec<String>) -> Vec<String> {
    let mut removed = Vec::new();
    if *entrypoint == without_entrypoint() {
        entrypoint.clear();
        removed.push("the empty entrypoint".to_owned());
    }
    let names: Vec<String> = env.extract_if(.., |entry| unsets_variable(entry)).collect();
    if !names.is_empty() {
        removed.push(format!("unsetting {}", names.join(", ")));
    }
    removed
}

impl ContainerSpec {
    pub(crate) fn remove_empty_values(&mut self) -> Vec<String> {
        remove(&mut self.entrypoint, &mut self.env)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(list: &[&str]) -> Vec<String> {
        list.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn a_command_merges_with_that_of_the_image_as_in_docker() {
        let image = (words(&["entry"]), words(&["serve"]));
        for (entrypoint, without_args, with_args) in [
            (words(&[]), "entry serve", "entry x"),
            (words(&["own"]), "own", "own x"),
            (words(&[""]), "", "x"),
            (without_entrypoint(), "serve", "x"),
        ] {
            for (args, expected) in [(words(&[]), without_args), (words(&["x"]), with_args)] {
                let (program, args) = effective_command((&entrypoint, &args), (&image.0, &image.1));
                assert_eq!([program, args].concat().join(" "), expected, "{entrypoint:?}");
            }
        }
    }

    #[test]
    fn only_the_values_that_earlier_releases_lack_are_removed() {
        let (mut entrypoint, mut env) = (without_entrypoint(), words(&["A", "B=", "C"]));
        assert_eq!(remove(&mut entrypoint, &mut env), ["the empty entrypoint", "unsetting A, C"]);
        assert_eq!((entrypoint, &env), (Vec::new(), &words(&["B="])));
        assert!(remove(&mut words(&[""]), &mut env).is_empty());
    }
}
