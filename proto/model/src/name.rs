//! Validates the names of services, stacks, networks, secrets, configs and volumes.

/// Longest name of a service, stack, network, secret or config.
const MAX_NAME_LENGTH: usize = 128;

/// Nodes add prefixes and suffixes to a volume's name to form directory names, which must fit in 255 bytes.
const MAX_VOLUME_LENGTH: usize = 100;

/// `swarm-volume` appends these markers to a volume's name to name its internal copies on a node's disk.
const RESERVED_MARKERS: [&str; 3] = [".incoming-", ".held-", ".aside-"];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("a name must not be empty")]
    Empty,
    #[error("name {0:?} is longer than {MAX_NAME_LENGTH} characters")]
    TooLong(String),
    #[error(
        "name {0:?} is not valid: use letters, digits, '.', '-' and '_', and begin with a letter or a digit"
    )]
    Invalid(String),
    #[error(
        "name {0:?} is not valid: use 1 to 100 letters, digits, '.', '-' and '_', and begin with a letter or a digit"
    )]
    InvalidVolumeName(String),
    #[error("name {0:?} is not valid: {1:?} is reserved for internal copies of volumes")]
    ReservedMarker(String, &'static str),
}

/// Checks the name of a service, stack or network: `^[a-zA-Z0-9][a-zA-Z0-9_.-]*$`, Docker's rule for containers.
pub fn check_service_name(name: &str) -> Result<(), NameError> {
    if name.is_empty() {
        return Err(NameError::Empty);
    }
    if name.len() > MAX_NAME_LENGTH {
        return Err(NameError::TooLong(name.chars().take(MAX_NAME_LENGTH + 1).collect()));
    }
    if is_docker_name(name) { Ok(()) } else { Err(NameError::Invalid(name.to_owned())) }
}

/// Checks the name of a secret or config, by the same rule as [`check_service_name`].
pub fn check_file_name(name: &str) -> Result<(), NameError> {
    check_service_name(name)
}

/// The service names that `SERVICE[.SLOT[.TASK_ID]]` can stand for, longest first.
pub fn service_prefixes(name: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(name), |name| Some(name.rsplit_once('.')?.0)).take(3)
}

fn is_docker_name(name: &str) -> bool {
    let inside = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(inside)
}

/// Checks Docker's rule, `^[a-zA-Z0-9][a-zA-Z0-9_.-]*$`, and rejects the markers of internal copies.
pub fn check_volume_name(name: &str) -> Result<(), NameError> {
    if !is_docker_name(name) || name.len() > MAX_VOLUME_LENGTH {
        return Err(NameError::InvalidVolumeName(name.chars().take(MAX_VOLUME_LENGTH + 1).collect()));
    }
    match RESERVED_MARKERS.into_iter().find(|marker| name.contains(marker)) {
        Some(marker) => Err(NameError::ReservedMarker(name.to_owned(), marker)),
        None => Ok(()),
    }
}

/// Checks a volume directory's name: a volume name, or `NAME.aside-ID` for data that a failover replaced.
pub fn check_volume_dir_name(name: &str) -> Result<(), NameError> {
    let is_id = |id: &str| id.bytes().all(|byte| byte.is_ascii_digit()) && id.parse::<u64>().is_ok();
    match name.rsplit_once(".aside-") {
        Some((volume, id)) if is_id(id) => check_volume_name(volume),
        Some(_) | None => check_volume_name(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_that_was_set_aside_has_a_volume_name_and_a_number() {
        for good in ["db", "db.aside-17"] {
            assert_eq!(check_volume_dir_name(good), Ok(()), "{good}");
        }
        for bad in [".aside-1", "db.aside-", "db.aside-+1", "db.aside-1/..", "../db.aside-1", "db.held-1"] {
            assert!(check_volume_dir_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn secrets_can_have_file_names() {
        for good in ["a", "db.password", "tls-1_key.pem", &"x".repeat(64)] {
            assert_eq!(check_file_name(good), Ok(()), "{good}");
        }
        for bad in ["", ".a", "a/b", "a b"] {
            assert!(check_file_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn volume_names_follow_docker_and_exclude_reserved_markers() {
        for good in ["shop.data", "web-1", "a.b_c-", "a.held", "held-1", &"x".repeat(100)] {
            assert_eq!(check_volume_name(good), Ok(()), "{good}");
        }
        for bad in
            ["", ".", "..", ".hidden", "a/b", "../a", "a b", &"x".repeat(101), "a.held-1", "a.incoming-2.c"]
        {
            assert!(check_volume_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_names_of_docker_swarm_are_valid() {
        for good in ["a", "web", "a--b", "a_b-c9", &"x".repeat(63)] {
            assert_eq!(check_service_name(good), Ok(()), "{good}");
        }
    }

    #[test]
    fn names_follow_dockers_rule_for_containers() {
        for good in ["app_web.test", "app__", "app_db-", "a.", &"x".repeat(128)] {
            assert_eq!((check_service_name(good), check_file_name(good)), (Ok(()), Ok(())), "{good}");
        }
        for bad in ["", "-a", ".", "..", "a/b", "a b", "a:b", "é", &"x".repeat(129)] {
            assert!(check_service_name(bad).is_err() && check_file_name(bad).is_err(), "{bad}");
        }
    }
}
