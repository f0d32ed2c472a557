//! Pins the names that serde reads and writes, so that a Rust rename cannot change a file format or a protocol.
//!
//! Each line of `data/serialized-names.txt` lists the field or variant names of one type. A type may gain names, move
//! or be renamed.

use std::collections::BTreeSet;
use std::path::Path;

use heck::{ToKebabCase, ToLowerCamelCase, ToShoutySnakeCase, ToSnakeCase, ToUpperCamelCase};
use syn::visit::{self, Visit};
use syn::{Attribute, Fields, Ident, Meta};

const PINNED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/serialized-names.txt");
/// With this variable set, the test rewrites the pinned names.
const RECORD: &str = "RECORD_SERIALIZED_NAMES";

/// The serialized names of each struct, enum and struct variant.
#[derive(Default)]
struct Types(BTreeSet<BTreeSet<String>>);

impl Types {
    fn add<'a>(&mut self, members: impl Iterator<Item = (&'a Ident, &'a [Attribute])>, case: Option<&str>) {
        let is_named = |attributes| !arguments(attributes, "serde").any(|it| it == "skip" || it == "flatten");
        let names = members.filter(|(_, attributes)| is_named(attributes)).map(|(name, attributes)| {
            serde_value(attributes, "rename").unwrap_or_else(|| convert_case(&name.to_string(), case))
        });
        self.0.extend(Some(names.collect::<BTreeSet<_>>()).filter(|names| !names.is_empty()));
    }

    fn add_fields(&mut self, fields: &Fields, case: Option<&str>) {
        self.add(fields.iter().filter_map(|field| Some((field.ident.as_ref()?, &field.attrs[..]))), case);
    }
}

impl Visit<'_> for Types {
    fn visit_item_mod(&mut self, item: &syn::ItemMod) {
        if item.ident != "tests" {
            visit::visit_item_mod(self, item);
        }
    }

    fn visit_item_struct(&mut self, item: &syn::ItemStruct) {
        if derives_serde(&item.attrs) {
            self.add_fields(&item.fields, serde_value(&item.attrs, "rename_all").as_deref());
        }
    }

    fn visit_item_enum(&mut self, item: &syn::ItemEnum) {
        if !derives_serde(&item.attrs) {
            return;
        }
        if !arguments(&item.attrs, "serde").any(|argument| argument == "untagged") {
            let variants = item.variants.iter().map(|variant| (&variant.ident, &variant.attrs[..]));
            self.add(variants, serde_value(&item.attrs, "rename_all").as_deref());
        }
        for variant in &item.variants {
            let case = serde_value(&variant.attrs, "rename_all");
            self.add_fields(
                &variant.fields,
                case.or(serde_value(&item.attrs, "rename_all_fields")).as_deref(),
            );
        }
    }
}

/// The comma-separated arguments of all attributes with this name, without spaces.
fn arguments(attributes: &[Attribute], name: &str) -> impl Iterator<Item = String> {
    let lists = attributes.iter().filter_map(move |attribute| match &attribute.meta {
        Meta::List(list) if list.path.is_ident(name) => Some(list.tokens.to_string().replace(' ', "")),
        _ => None,
    });
    lists.flat_map(|list| list.split(',').map(str::to_owned).collect::<Vec<_>>())
}

fn derives_serde(attributes: &[Attribute]) -> bool {
    arguments(attributes, "derive").any(|name| name.ends_with("Serialize") || name.ends_with("Deserialize"))
}

fn serde_value(attributes: &[Attribute], key: &str) -> Option<String> {
    arguments(attributes, "serde").find_map(|argument| {
        Some(argument.strip_prefix(key)?.strip_prefix('=')?.trim_matches('"').to_owned())
    })
}

fn convert_case(name: &str, case: Option<&str>) -> String {
    let name = name.trim_start_matches("r#");
    match case {
        None => name.to_owned(),
        Some("lowercase") => name.to_lowercase(),
        Some("UPPERCASE") => name.to_uppercase(),
        Some("snake_case") => name.to_snake_case(),
        Some("kebab-case") => name.to_kebab_case(),
        Some("camelCase") => name.to_lower_camel_case(),
        Some("PascalCase") => name.to_upper_camel_case(),
        Some("SCREAMING_SNAKE_CASE") => name.to_shouty_snake_case(),
        Some(other) => panic!("unknown rename_all rule {other}"),
    }
}

pub(crate) fn is_test_file(path: &Path) -> bool {
    path.iter().any(|part| part.to_string_lossy().trim_end_matches(".rs").ends_with("tests"))
}

#[test]
fn serialized_names_are_unchanged() {
    let mut types = Types::default();
    for (path, source) in crate::rust_files() {
        if !is_test_file(&path) && (source.contains("Serialize") || source.contains("Deserialize")) {
            types.visit_file(&syn::parse_file(&source).unwrap());
        }
    }
    if std::env::var_os(RECORD).is_some() {
        let lines = types.0.iter().map(|names| Vec::from_iter(names.iter().cloned()).join(" ") + "\n");
        std::fs::write(PINNED, lines.collect::<String>()).unwrap();
    }
    let pinned = std::fs::read_to_string(PINNED).unwrap();
    let exists = |line: &str| types.0.iter().any(|names| line.split(' ').all(|name| names.contains(name)));
    let lost: Vec<_> = pinned.lines().filter(|line| !exists(line)).collect();
    assert!(
        lost.is_empty(),
        "no type has these serialized names any more: {lost:#?}\n\
         Keep the old name with #[serde(rename)]. If no release has used it, run this test with {RECORD}=1."
    );
}

#[test]
fn serde_attributes_decide_the_names() {
    let source = r#"
        #[derive(Serialize)] #[serde(rename_all = "camelCase")]
        struct A { max_bytes: u8, #[serde(default, rename = "old")] new: u8, #[serde(skip)] cache: u8 }
        #[derive(serde::Deserialize)] enum B { Unit, Pair { left: u8 } }
        struct C { plain: u8 }
    "#;
    let mut types = Types::default();
    types.visit_file(&syn::parse_file(source).unwrap());
    let names: Vec<_> = types.0.into_iter().map(|names| Vec::from_iter(names).join(" ")).collect();
    assert_eq!(names, ["Pair Unit", "left", "maxBytes old"]);
}
