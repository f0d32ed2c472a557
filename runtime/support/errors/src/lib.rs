//! Formats an error and its causes for messages, and tolerates missing files.

use std::error::Error;
use std::io;

/// Formats the error and its causes on one line, outermost first.
///
/// Many libraries repeat a cause in their own message, so a cause that is already in the text is left out.
pub fn chain(error: &dyn Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    causes.map(ToString::to_string).fold(error.to_string(), |text, cause| {
        if text.contains(&cause) { text } else { format!("{text}: {cause}") }
    })
}

/// Returns the innermost cause, or the error itself if it has no cause.
pub fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    error.source().map_or(error, root_cause)
}

/// Returns `None` if the file does not exist.
pub fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Treats a missing file as success, with an empty result.
pub fn ignore_not_found<T: Default>(result: io::Result<T>) -> io::Result<T> {
    if_found(result).map(Option::unwrap_or_default)
}

#[cfg(test)]
mod tests {
    use std::fmt;

    use super::*;

    #[derive(Debug)]
    struct Nested(&'static str, Option<Box<Nested>>);

    impl fmt::Display for Nested {
        fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str(self.0)
        }
    }

    impl Error for Nested {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            self.1.as_deref().map(|cause| cause as _)
        }
    }

    #[test]
    fn each_cause_is_shown_once() {
        for (messages, expected) in [
            (&["timed out"][..], "timed out"),
            (&["cannot pull", "cannot connect", "timed out"], "cannot pull: cannot connect: timed out"),
            (
                &["cannot pull: cannot connect", "cannot connect", "reset"],
                "cannot pull: cannot connect: reset",
            ),
        ] {
            let error =
                messages.iter().rfold(None, |cause, text| Some(Box::new(Nested(text, cause)))).unwrap();
            assert_eq!(chain(&error), expected);
            assert_eq!(root_cause(&error).to_string(), *messages.last().unwrap());
        }
    }
}
