//! Resolves the library's paths to the modules that define them, through imports, re-exports and globs.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::TokenTree;
use syn::{Item, UseTree, Visibility};

use crate::{Mention, Source};

/// The segments of a path. The crate's root has none.
pub(crate) type ItemPath = Vec<String>;

/// A module or another item, by the path of its definition.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Definition {
    pub(crate) path: ItemPath,
    pub(crate) is_module: bool,
}

pub(crate) struct Import {
    /// `None` for a glob.
    pub(crate) name: Option<String>,
    pub(crate) path: ItemPath,
    pub(crate) is_public: bool,
}

/// One module, without its tests.
#[derive(Default)]
pub(crate) struct Scope<'a> {
    pub(crate) file: &'a str,
    pub(crate) items: Vec<&'a Item>,
    pub(crate) imports: Vec<Import>,
    /// The name of each item, and whether it is a module.
    declared: BTreeSet<(String, bool)>,
    /// The identifiers in macro calls, which may define types of these names.
    generated: BTreeSet<String>,
}

/// All modules of the library.
pub(crate) struct Names<'a>(pub(crate) BTreeMap<ItemPath, Scope<'a>>);

pub(crate) fn child(module: &[String], name: &str) -> ItemPath {
    [module, &[name.to_owned()]].concat()
}

pub(crate) fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

pub(crate) fn has_attribute(attributes: &[syn::Attribute], name: &str) -> bool {
    attributes.iter().any(|attribute| attribute.path().is_ident(name))
}

pub(crate) fn is_test_only(attributes: &[syn::Attribute]) -> bool {
    let mut lists = attributes.iter().filter_map(|attribute| attribute.meta.require_list().ok());
    lists.any(|list| list.path.is_ident("cfg") && list.tokens.to_string() == "test")
}

/// The name, visibility and attributes of an item that has a name.
pub(crate) fn declaration(item: &Item) -> Option<(&syn::Ident, &Visibility, &[syn::Attribute])> {
    Some(match item {
        Item::Const(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Enum(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Fn(item) => (&item.sig.ident, &item.vis, &item.attrs),
        Item::Mod(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Static(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Struct(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Trait(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Type(item) => (&item.ident, &item.vis, &item.attrs),
        _ => return None,
    })
}

fn flatten(tree: &UseTree, prefix: &[String], is_public: bool, imports: &mut Vec<Import>) {
    let path_of =
        |ident: &syn::Ident| if ident == "self" { prefix.to_vec() } else { child(prefix, &ident.to_string()) };
    let (name, path) = match tree {
        UseTree::Path(next) => return flatten(&next.tree, &child(prefix, &next.ident.to_string()), is_public, imports),
        UseTree::Group(group) => return group.items.iter().for_each(|tree| flatten(tree, prefix, is_public, imports)),
        UseTree::Name(leaf) => (path_of(&leaf.ident).pop(), path_of(&leaf.ident)),
        UseTree::Rename(leaf) => (Some(leaf.rename.to_string()), path_of(&leaf.ident)),
        UseTree::Glob(_) => (None, prefix.to_vec()),
    };
    imports.push(Import { name, path, is_public });
}

impl Source {
    pub(crate) fn is_library(&self) -> bool {
        self.module().is_some_and(|module| !["main", "test_support"].contains(&module)) && !self.is_test_file()
    }

    pub(crate) fn module_path(&self) -> ItemPath {
        self.path["src/".len()..].trim_end_matches(".rs").split('/').take(self.depth()).map(str::to_owned).collect()
    }
}

impl<'a> Names<'a> {
    pub(crate) fn new(sources: &'a [Source]) -> Self {
        let mut names = Self(BTreeMap::new());
        for source in sources.iter().filter(|source| source.is_library()) {
            names.add(source.module_path(), &source.path, &source.tree.items);
        }
        names
    }

    fn add(&mut self, module: ItemPath, file: &'a str, items: &'a [Item]) {
        let mut scope = Scope { file, ..Scope::default() };
        for item in items.iter().filter(|item| !declaration(item).is_some_and(|(.., attrs)| is_test_only(attrs))) {
            match item {
                Item::Use(import) if !is_test_only(&import.attrs) => {
                    flatten(&import.tree, &[], is_public(&import.vis), &mut scope.imports);
                }
                Item::Mod(syn::ItemMod { ident, content: Some((_, items)), .. }) => {
                    self.add(child(&module, &ident.to_string()), file, items);
                }
                Item::Macro(call) if call.ident.is_none() => {
                    let idents =
                        call.mac.tokens.clone().into_iter().filter(|token| matches!(token, TokenTree::Ident(_)));
                    scope.generated.extend(idents.map(|ident| ident.to_string()));
                }
                _ => {}
            }
            scope
                .declared
                .extend(declaration(item).map(|(ident, ..)| (ident.to_string(), matches!(item, Item::Mod(_)))));
            scope.items.push(item);
        }
        self.0.insert(module, scope);
    }

    /// The definitions of a path that is written in `module`. A module and a function can share a name. The path of a
    /// variant or method gives its type, and a path into another crate gives nothing.
    pub(crate) fn resolve(&self, module: &[String], path: &[String]) -> Vec<Definition> {
        self.resolve_from(module, path, &[])
    }

    pub(crate) fn resolve_mention(&self, source: &Source, mention: &Mention) -> Vec<Definition> {
        let inline = mention.segments.iter().take(mention.nesting).take_while(|segment| *segment == "super").count();
        self.resolve(&source.module_path(), &mention.segments[inline..])
    }

    /// `pending` has the names that are being looked up, which ends a cycle of imports.
    fn resolve_from(&self, module: &[String], path: &[String], pending: &[ItemPath]) -> Vec<Definition> {
        let module_at = |path: &[String]| vec![Definition { path: path.to_vec(), is_module: true }];
        let mut found = module_at(module);
        for segment in path {
            let Some(parent) = found.iter().find(|definition| definition.is_module).cloned() else { break };
            found = match segment.as_str() {
                "crate" => module_at(&[]),
                "super" => module_at(&parent.path[..parent.path.len().saturating_sub(1)]),
                "self" => module_at(&parent.path),
                name => self.look_up(&parent.path, name, pending),
            };
        }
        found
    }

    fn look_up(&self, module: &[String], name: &str, pending: &[ItemPath]) -> Vec<Definition> {
        let path = child(module, name);
        let Some(scope) = self.0.get(module) else { return Vec::new() };
        let defined = |is_module| Definition { path: path.clone(), is_module };
        let declared = scope.declared.range((name.to_owned(), false)..=(name.to_owned(), true));
        let mut found: Vec<Definition> = declared.map(|(_, is_module)| defined(*is_module)).collect();
        if pending.contains(&path) {
            return found;
        }
        let pending = [pending, std::slice::from_ref(&path)].concat();
        for import in scope.imports.iter().filter(|import| import.name.as_deref() == Some(name)) {
            found.extend(self.resolve_from(module, &import.path, &pending));
        }
        if found.is_empty() && scope.generated.contains(name) && name.starts_with(char::is_uppercase) {
            found.push(defined(false));
        }
        for glob in scope.imports.iter().filter(|import| import.name.is_none()) {
            if found.is_empty() {
                found = self.resolve_from(module, &child(&glob.path, name), &pending);
            }
        }
        found
    }
}
