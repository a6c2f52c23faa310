//! `src/compat/` exists only for programs of earlier releases: its items are deprecated, and the product uses none.
//!
//! The compiler reports the use of a deprecated item. It ignores that attribute on a re-export, so paths are checked here.

use syn::Item;

use crate::names::{Names, declaration, has_attribute, is_public};
use crate::surface::public_members;
use crate::{Finding, Mention, Source};

/// The files that need an item which a library has deprecated, and how many times (docs/internals/upstream.md).
const LIBRARY_DEPRECATIONS: [(&str, usize); 2] = [("src/backup/format/seal.rs", 2), ("src/tls/crypto.rs", 1)];

impl Source {
    /// Whether the mention is a glob re-export from `compat`, which only keeps old public paths working.
    pub(crate) fn re_exports_compat(&self, mention: &Mention) -> bool {
        let line = || self.text.lines().nth(mention.line - 1).unwrap_or_default();
        mention.starts_with("crate::compat") && line().starts_with("pub use ") && line().ends_with("::*;")
    }
}

fn uses(sources: &[Source]) -> Vec<Finding> {
    let (names, mut findings) = (Names::new(sources), Vec::new());
    for source in sources.iter().filter(|source| source.is_library() && source.module() != Some("compat")) {
        let mut excused = LIBRARY_DEPRECATIONS.iter().find(|(path, _)| source.path == *path).map_or(0, |(_, n)| *n);
        for mention in source.mentions.iter().filter(|mention| !mention.in_test && !source.re_exports_compat(mention)) {
            let is_compat = || names.resolve_mention(source, mention).iter().any(|definition| definition.is_compat);
            if mention.segments == ["deprecated"] && excused > 0 {
                excused -= 1;
            } else if mention.segments == ["deprecated"] {
                findings.push(source.finding(mention.line, "only src/compat/ may define or allow deprecated items"));
            } else if mention.segments.len() > 1 && is_compat() {
                let path = mention.segments.join("::");
                findings
                    .push(source.finding(mention.line, format!("`{path}` is in src/compat/: use the current name")));
            }
        }
    }
    findings
}

fn not_deprecated(sources: &[Source]) -> Vec<Finding> {
    let (names, mut findings) = (Names::new(sources), Vec::new());
    for (module, scope) in names.0.iter().filter(|(_, scope)| scope.file.starts_with("src/compat/")) {
        // The methods of a deprecated type need no attribute of their own.
        let is_old_type = |owner: &syn::Type| {
            let syn::Type::Path(owner) = owner else { return false };
            let path: Vec<_> = owner.path.segments.iter().map(|segment| segment.ident.to_string()).collect();
            names.resolve(module, &path).iter().any(|definition| definition.path[0] == "compat")
        };
        for item in &scope.items {
            let public = match (item, declaration(item)) {
                (Item::Impl(block), _) if !is_old_type(&block.self_ty) => public_members(block).collect(),
                (_, Some((ident, visibility, attributes))) if is_public(visibility) => vec![(ident, attributes)],
                _ => Vec::new(),
            };
            for (ident, _) in public.into_iter().filter(|(_, attributes)| !has_attribute(attributes, "deprecated")) {
                let what = format!("`{ident}` needs #[deprecated], with the name of its replacement");
                findings.push(Finding { file: scope.file.to_owned(), line: ident.span().start().line, what });
            }
        }
    }
    findings
}

#[test]
fn the_items_of_earlier_releases_are_deprecated_and_unused() {
    crate::assert_clean([uses, not_deprecated].into_iter().flat_map(crate::with_sources));
}

#[test]
fn the_use_of_an_old_name_and_a_missing_deprecation_are_detected() {
    let sources = [
        Source::new("src/lib.rs", "mod compat; mod node; mod cli;"),
        Source::new("src/node.rs", "pub struct New;\npub use crate::compat::*;"),
        Source::new(
            "src/cli.rs",
            "use crate::node::{self, New};\nfn f(_: node::Old) {}\n#[allow(deprecated)] fn g() {}",
        ),
        Source::new(
            "src/compat/mod.rs",
            "pub use crate::node::New as Old;\npub fn f() {}\nimpl Old { #[deprecated] pub fn g() {}\npub fn h() {} }",
        ),
    ];
    let lines = |findings: Vec<Finding>| findings.iter().map(|finding| finding.line).collect::<Vec<_>>();
    assert_eq!((lines(uses(&sources)), lines(not_deprecated(&sources))), (vec![2, 3], vec![2, 4]));
}
