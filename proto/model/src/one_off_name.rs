//! The two spellings of the name of a `compose run` service, both of which name filters match.

/// For a name such as `shop_web-run-1a2b`, returns `shop-web-run-1a2b`, which releases before 0.2.0 used.
pub fn one_off_alias(name: &str) -> Option<String> {
    let (_, suffix) = name.rsplit_once("-run-")?;
    let is_generated = (1..=8).contains(&suffix.len()) && suffix.chars().all(|it| it.is_ascii_hexdigit());
    is_generated.then(|| name.replace('_', "-").replace('.', ""))
}
