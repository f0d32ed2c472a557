//! The values with which a container spec removes the entrypoint or a variable of its image, as in Docker.
//!
//! A spec cannot tell an empty list from an absent one, so Docker's `"Entrypoint": []` has its own spelling. An empty
//! command needs none, because Docker treats it as absent.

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
}
