//! The rule for which tags of the image store a scoped operator may create, move or remove.
//!
//! The store takes precedence over registries, and any name may also exist in a registry or suit a future stack. A tag
//! outside the scope's image patterns is therefore private: operators of other stacks never resolve it.

use swarm_model::{Image, Scope};

use crate::store::Store;
use crate::views::{ApiError, ResourceKind, lookup};

const SEPARATORS: [char; 3] = ['-', '_', '/'];

/// Returns the stack of a tag that `scope` writes, and whether the tag is private. `requested` is the caller's choice.
pub(super) fn claim_tag(
    store: &Store,
    scope: &Scope,
    name: &str,
    requested: Option<&str>,
) -> Result<(Option<String>, bool), ApiError> {
    let (repository, tag) = Image::split_name(name);
    let denied = |problem: String| {
        ApiError::Denied(format!(
            "cannot name an image {repository}:{tag} within your scope ({scope}): {problem}"
        ))
    };
    if let Some(stack) = requested.filter(|stack| !scope.allows_stack(stack)) {
        return Err(denied(format!(
            "the scope does not include stack {stack}; ask an admin to add it with --stack"
        )));
    }
    let (existing, is_granted) = (store.image(name), scope.grants_repository_of(name));
    let current = existing.filter(|it| it.is_owned_by(scope)).and_then(|it| it.stack.as_deref());
    let stack = requested.or(current).or_else(|| infer_stack(store, scope, name));
    let example = stack.unwrap_or("STACK").to_ascii_lowercase();
    let is_own_name = |stack| current == Some(stack) || is_named_after(store, scope, name, stack);
    if !is_granted && !stack.is_some_and(is_own_name) {
        return Err(denied(format!(
            "start the name with the name of your stack, e.g. {example}/web, or omit `image:` beside `build:` in a \
             Compose file; an admin can also add {repository} to the images of your scope"
        )));
    }
    let users = || store.services().filter(|service| service.spec.task.container.image.name == name);
    // A tag from before scopes existed has no stack, and passes to the stack that uses it.
    let is_replaceable = |image: &Image| {
        image.is_owned_by(scope) || image.stack.is_none() && (is_granted || users().next().is_some())
    };
    if existing.is_some_and(|it| !is_replaceable(it)) || users().any(|it| !scope.owns(&it.spec.labels)) {
        return Err(denied(format!(
            "the name is in use outside the scope; choose another name, e.g. localhost/{example}/web, or ask an admin \
             to remove the image"
        )));
    }
    Ok((stack.map(str::to_owned), !is_granted))
}

/// Even `--force` removes no tag that the scope does not own, or that a foreign service uses.
pub(super) fn check_removal(store: &Store, scope: &Scope, name: &str) -> Result<(), ApiError> {
    let is_readable = store.images_readable_by(scope).any(|image| image.name == name);
    let Some(image) = store.image(name).filter(|_| is_readable) else {
        let query = name.chars().take(lookup::MAX_IMAGE_NAME_BYTES).collect();
        return Err(ApiError::NotFound { kind: ResourceKind::Image, query, candidates: Vec::new() });
    };
    let is_own = image.is_owned_by(scope) || image.stack.is_none() && scope.grants_repository_of(name);
    let mut users = store.services().filter(|service| service.spec.task.container.image.name == name);
    if is_own && users.all(|service| scope.owns(&service.spec.labels)) {
        return Ok(());
    }
    Err(ApiError::Denied(format!(
        "cannot remove image {name}: it is in use outside your scope ({scope}); ask an admin to remove it"
    )))
}

/// Returns the stack of the scope that a name starts with: the longest that exists, or else the shortest.
fn infer_stack<'a>(store: &Store, scope: &'a Scope, name: &'a str) -> Option<&'a str> {
    if Image::untagged_id(name).is_some() {
        return scope.stacks.iter().map(String::as_str).find(|pattern| !pattern.contains('*'));
    }
    let path = path_of(name);
    let first = path.split('/').next().unwrap_or(path);
    let prefixes = first.match_indices(SEPARATORS).map(|(at, _)| &first[..at]).chain([first]);
    let allowed: Vec<&str> = prefixes.filter(|stack| scope.allows_stack(stack)).collect();
    allowed.iter().rfind(|stack| store.stack(stack).is_some()).or(allowed.first()).copied()
}

/// Whether the repository or the tag starts with the name of `stack`, and not with a longer name of a foreign stack.
fn is_named_after(store: &Store, scope: &Scope, name: &str, stack: &str) -> bool {
    let continues = |text: &str, stack: &str| {
        let split = text.split_at_checked(stack.len());
        split.is_some_and(|(start, rest)| start.eq_ignore_ascii_case(stack) && rest.starts_with(SEPARATORS))
    };
    let fits = |text: &str| {
        let mut foreign =
            store.stacks().filter(|it| it.name.len() > stack.len() && !scope.allows_stack(&it.name));
        (text.eq_ignore_ascii_case(stack) || continues(text, stack))
            && !foreign.any(|it| continues(text, &it.name))
    };
    Image::untagged_id(name).is_some() || fits(path_of(name)) || fits(Image::split_name(name).1)
}

/// Returns the short repository without `localhost/`.
fn path_of(name: &str) -> &str {
    let (repository, _) = Image::split_name(name);
    repository.strip_prefix("localhost/").unwrap_or(repository)
}

#[cfg(test)]
mod tests;
