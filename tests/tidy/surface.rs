//! Compares the library's public names with `public-api.txt`, so that they change only on purpose.
//!
//! The list has every public path, and the fields, variants and methods of every public type. It has no signatures,
//! trait implementations or generated code, and leaves out `internals`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use syn::{ImplItem, Item, Visibility};

use crate::Source;
use crate::names::{Definition, ItemPath, Names, child, declaration, has_attribute, is_public, is_test_only};

const LIST: &str = "tests/tidy/public-api.txt";

/// The public names of a module, with their definitions. An item of another crate has none.
fn exports(names: &Names<'_>, module: &[String]) -> Vec<(String, Vec<Definition>)> {
    let (Some(scope), mut found) = (names.0.get(module), Vec::new()) else { return Vec::new() };
    for item in &scope.items {
        if let Some((ident, ..)) = declaration(item).filter(|(_, visibility, _)| is_public(visibility)) {
            let (path, is_module) = (child(module, &ident.to_string()), matches!(item, Item::Mod(_)));
            found.push((ident.to_string(), vec![Definition { path, is_module }]));
        }
    }
    for import in scope.imports.iter().filter(|import| import.is_public) {
        let definitions = names.resolve(module, &import.path);
        match &import.name {
            Some(name) => found.push((name.clone(), definitions)),
            None => found.extend(definitions.iter().flat_map(|glob| exports(names, &glob.path))),
        }
    }
    found
}

/// All public paths, and the shortest one of each definition under its own name.
fn paths(names: &Names<'_>) -> (BTreeSet<String>, BTreeMap<ItemPath, String>) {
    let (mut lines, mut shortest, mut open) = (BTreeSet::new(), BTreeMap::new(), vec![(Vec::new(), Vec::new())]);
    while let Some((public, module)) = open.pop() {
        for (name, definitions) in exports(names, &module).into_iter().filter(|(name, _)| name != "internals") {
            let path = child(&public, &name);
            lines.insert(path.join("::"));
            for definition in definitions {
                let is_renamed = definition.path.last() != Some(&name);
                if definition.is_module {
                    open.extend((!is_renamed).then(|| (path.clone(), definition.path)));
                } else {
                    let rank = (is_renamed, path.len(), path.join("::"));
                    let best = shortest.entry(definition.path).or_insert(rank.clone());
                    *best = rank.min(best.clone());
                }
            }
        }
    }
    (lines, shortest.into_iter().map(|(definition, (.., path))| (definition, path)).collect())
}

/// Formats fields or variants. An exhaustive type gets a single line, because any addition is a breaking change.
fn parts(parts: Vec<String>, is_exhaustive: bool) -> Vec<String> {
    match is_exhaustive {
        true => vec![format!(" {{ {} }}", parts.join(", "))],
        false => parts.iter().map(|part| format!(" {{ {part}, .. }}")).collect(),
    }
}

fn field_names(fields: &syn::Fields, is_listed: impl Fn(&Visibility) -> bool) -> Vec<String> {
    let listed = fields.iter().enumerate().filter(|(_, field)| is_listed(&field.vis));
    listed.map(|(at, field)| field.ident.as_ref().map_or(at.to_string(), ToString::to_string)).collect()
}

/// The type to which an item adds public members, and the text after the type's path on each line of the API list.
fn members(item: &Item) -> Option<(ItemPath, Vec<String>)> {
    let members = match item {
        Item::Struct(item) => {
            let fields = field_names(&item.fields, is_public);
            let is_exhaustive = fields.len() == item.fields.len() && !has_attribute(&item.attrs, "non_exhaustive");
            parts(fields, is_exhaustive)
        }
        Item::Enum(item) => {
            let variant = |variant: &syn::Variant| match field_names(&variant.fields, |_| true).join(" ").as_str() {
                "" => variant.ident.to_string(),
                fields => format!("{}({fields})", variant.ident),
            };
            parts(item.variants.iter().map(variant).collect(), !has_attribute(&item.attrs, "non_exhaustive"))
        }
        Item::Trait(item) => {
            let methods = item.items.iter().filter_map(|item| match item {
                syn::TraitItem::Fn(method) => Some((method.sig.ident.to_string(), method.default.is_some())),
                _ => None,
            });
            let (provided, required): (Vec<_>, Vec<_>) = methods.partition(|(_, has_default)| *has_default);
            let required = parts(required.into_iter().map(|(name, _)| name).collect(), true);
            provided.iter().map(|(name, _)| format!("::{name}")).chain(required).collect()
        }
        Item::Impl(block) if !is_test_only(&block.attrs) => {
            let syn::Type::Path(owner) = &*block.self_ty else { return None };
            let owner = owner.path.segments.iter().map(|segment| segment.ident.to_string()).collect();
            return Some((owner, public_members(block).map(|(name, _)| format!("::{name}")).collect()));
        }
        _ => return None,
    };
    Some((vec![declaration(item)?.0.to_string()], members))
}

/// The public methods and constants of an `impl` block, with their attributes.
pub(crate) fn public_members(block: &syn::ItemImpl) -> impl Iterator<Item = (&syn::Ident, &[syn::Attribute])> {
    let members = block.items.iter().filter_map(|member| match member {
        ImplItem::Fn(method) if is_public(&method.vis) => Some((&method.sig.ident, &method.attrs[..])),
        ImplItem::Const(constant) if is_public(&constant.vis) => Some((&constant.ident, &constant.attrs[..])),
        _ => None,
    });
    members.filter(|(_, attributes)| !is_test_only(attributes))
}

fn surface(sources: &[Source]) -> BTreeSet<String> {
    let names = Names::new(sources);
    let (mut lines, mut owners) = paths(&names);
    let items = || names.0.iter().flat_map(|(module, scope)| scope.items.iter().map(move |item| (module, *item)));
    // Because of the lint `unreachable_pub`, a public type without a public path appears in some public signature. In an
    // internal module, it may be public only for `internals`.
    for (module, item) in items().filter(|(module, _)| module.first().is_some_and(|top| lines.contains(top))) {
        if let Some((ident, ..)) = declaration(item).filter(|(_, visibility, _)| is_public(visibility)) {
            owners.entry(child(module, &ident.to_string())).or_insert(format!("_::{ident}"));
        }
    }
    for (module, item) in items() {
        let Some((owner, members)) = members(item) else { continue };
        for owner in names.resolve(module, &owner).iter().filter_map(|definition| owners.get(&definition.path)) {
            lines.extend(members.iter().map(|member| format!("{owner}{member}")));
        }
    }
    lines
}

#[test]
fn the_public_api_matches_the_checked_in_list() {
    let (found, path) = (crate::with_sources(surface), crate::root().join(LIST));
    let listed: BTreeSet<String> = fs::read_to_string(&path).unwrap().lines().map(str::to_owned).collect();
    let (removed, added): (Vec<_>, Vec<_>) = (listed.difference(&found).collect(), found.difference(&listed).collect());
    assert!(
        removed.is_empty(),
        "these lines of {LIST} no longer hold, which breaks programs. Delete them only if no release has them, or with \
         an upgrade step in the changelog: {removed:#?}"
    );
    if std::env::var_os("UPDATE_PUBLIC_API").is_some() {
        return fs::write(path, found.into_iter().map(|line| line + "\n").collect::<String>()).unwrap();
    }
    assert!(added.is_empty(), "make these pub(crate), or add them to {LIST} with UPDATE_PUBLIC_API=1: {added:#?}");
}

#[test]
fn the_public_api_list_follows_re_exports_and_omits_private_names() {
    let found = surface(&[
        Source::new(
            "src/lib.rs",
            "pub mod wire; mod extra { pub use crate::wire::Reply as Answer; }
             mod node { pub struct Node { pub id: u8 } } pub mod internals { pub use crate::node::Node; }",
        ),
        Source::new(
            "src/wire/mod.rs",
            "mod kv; pub use kv::{Code, Reply}; pub use crate::extra::*; pub(crate) fn f() {}",
        ),
        Source::new(
            "src/wire/kv.rs",
            "pub struct Reply { pub a: u8, pub b: Inner } impl Reply { pub fn new() {} fn check() {} }
             #[non_exhaustive] pub enum Code { Gone, Moved { to: u8 } } pub struct Inner { pub c: u8, d: u8 }",
        ),
    ]);
    let expected = [
        "_::Inner { c, .. }",
        "wire",
        "wire::Answer",
        "wire::Code",
        "wire::Code { Gone, .. }",
        "wire::Code { Moved(to), .. }",
        "wire::Reply",
        "wire::Reply { a, b }",
        "wire::Reply::new",
    ];
    assert_eq!(Vec::from_iter(found), expected);
}
