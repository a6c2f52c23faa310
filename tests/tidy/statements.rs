//! One statement does one thing: a tuple is not built only to bind or assign several values at once.

use syn::visit::{self, Visit};
use syn::{Expr, Pat};

use crate::{Finding, Source};

fn is_tuple_pattern(pattern: &Pat) -> bool {
    match pattern {
        Pat::Type(typed) => is_tuple_pattern(&typed.pat),
        _ => matches!(pattern, Pat::Tuple(_)),
    }
}

/// Whether the expression lists the parts of a tuple, or makes each of them by default.
fn is_packed(value: &Expr) -> bool {
    match value {
        Expr::Call(call) => matches!(&*call.func, Expr::Path(function)
            if function.path.segments.iter().map(|segment| &segment.ident).eq(["Default", "default"])),
        _ => matches!(value, Expr::Tuple(_)),
    }
}

struct PackedLines(Vec<usize>);

impl<'ast> Visit<'ast> for PackedLines {
    fn visit_local(&mut self, local: &'ast syn::Local) {
        // With `else`, the tuple is one condition on several values.
        let init = local.init.as_ref().filter(|init| init.diverge.is_none());
        if is_tuple_pattern(&local.pat) && init.is_some_and(|init| is_packed(&init.expr)) {
            self.0.push(local.let_token.span.start().line);
        }
        visit::visit_local(self, local);
    }

    fn visit_expr_assign(&mut self, assignment: &'ast syn::ExprAssign) {
        if matches!(*assignment.left, Expr::Tuple(_)) && is_packed(&assignment.right) {
            self.0.push(assignment.eq_token.span.start().line);
        }
        visit::visit_expr_assign(self, assignment);
    }
}

fn packed_statements(source: &Source) -> Vec<Finding> {
    let mut lines = PackedLines(Vec::new());
    if source.module().is_some() {
        lines.visit_file(&source.tree);
    }
    lines.0.into_iter().map(|line| source.finding(line, "give each of these values its own statement")).collect()
}

#[test]
fn a_statement_binds_or_assigns_one_value() {
    crate::assert_holds(packed_statements);
}

#[test]
fn a_packed_statement_is_detected_but_not_the_unpacking_of_a_result() {
    let code = "fn f() {
        let (a, b) = (x, y);
        let (c, d): (u8, u8) = Default::default();
        (a, b) = (1, 2);
        let (e, f) = channel();
        let (Some(g), Some(h)) = (x, y) else { return };
        let pair = (x, y);
    }";
    let found = packed_statements(&Source::new("src/raft/a.rs", code));
    assert_eq!(found.iter().map(|finding| finding.line).collect::<Vec<_>>(), [2, 3, 4]);
}
