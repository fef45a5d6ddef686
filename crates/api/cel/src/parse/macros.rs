//! Macro expansion: calls whose arguments are variable names and expressions over them.

use super::{Parsed, new_call, new_node};
use crate::ast::{Bind, Comprehension, Expr, Fold, Node};
use crate::source::Issue;

/// The node of a call, or of the macro that has this name and number of arguments.
pub(super) fn expand(target: Option<Expr>, name: &str, mut arguments: Vec<Expr>, offset: u32) -> Parsed {
    let Some(target) = target else {
        if name == "has" && arguments.len() == 1 {
            return expand_has(arguments.remove(0), offset);
        }
        return new_call(offset, name, None, arguments);
    };

    if let Some(fold) = fold_by_name(name, arguments.len()) {
        return expand_comprehension(fold, target, arguments, offset);
    }

    let is_cel_namespace = matches!(&target.node, Node::Ident(name) if name == "cel");
    match (name, arguments.len()) {
        ("bind", 3) if is_cel_namespace => expand_bind(arguments, offset),
        ("optMap" | "optFlatMap", 2) => expand_optional_map(target, arguments, name == "optFlatMap", offset),
        _ => new_call(offset, name, Some(target), arguments),
    }
}

fn expand_optional_map(value: Expr, mut arguments: Vec<Expr>, flat: bool, offset: u32) -> Parsed {
    let body = arguments.remove(1);
    let name = variable_name(&arguments[0], "")?;
    let child_depth = value.depth.max(body.depth);
    new_node(offset, Node::OptionalMap { bind: Box::new(Bind { name, value, body }), flat }, child_depth)
}

/// A macro by its name and how many arguments it is given.
fn fold_by_name(name: &str, arguments: usize) -> Option<Fold> {
    Some(match (name, arguments) {
        ("all", 2 | 3) => Fold::All,
        ("exists", 2 | 3) => Fold::Exists,
        ("exists_one", 2 | 3) | ("existsOne", 2 | 3) => Fold::ExistsOne,
        ("map", 2 | 3) => Fold::Map,
        ("filter", 2) => Fold::Filter,
        ("sortBy", 2) => Fold::SortBy,
        ("transformList", 3 | 4) => Fold::TransformList,
        ("transformMap", 3 | 4) => Fold::TransformMap,
        ("transformMapEntry", 3 | 4) => Fold::TransformMapEntry,
        _ => return None,
    })
}

fn expand_comprehension(fold: Fold, range: Expr, mut arguments: Vec<Expr>, offset: u32) -> Parsed {
    let body = arguments.pop().ok_or_else(|| Issue { offset, message: "macro needs a body".to_owned() })?;
    // `map` has one variable and perhaps a filter; the others with more than a body have two variables.
    let has_two_variables = fold != Fold::Map && arguments.len() >= 2;
    let filter = if arguments.len() > 1 + usize::from(has_two_variables) { arguments.pop() } else { None };

    let first = variable_name(&arguments[0], "")?;
    let second = if has_two_variables { Some(variable_name(&arguments[1], "")?) } else { None };
    if second.as_ref() == Some(&first) {
        let message = format!("duplicate variable name: {first}");
        return Err(Issue { offset: arguments[1].offset, message });
    }

    let filter_depth = filter.as_ref().map_or(0, |filter| filter.depth);
    let child_depth = range.depth.max(body.depth).max(filter_depth);
    let node = Comprehension { fold, range, first, second, filter, body };
    new_node(offset, Node::Fold(Box::new(node)), child_depth)
}

fn variable_name(expr: &Expr, prefix: &str) -> Result<String, Issue> {
    match &expr.node {
        Node::Ident(name) => Ok(name.clone()),
        _ => {
            let message = format!("{prefix}argument must be a simple name");
            Err(Issue { offset: expr.offset, message })
        }
    }
}

fn expand_has(argument: Expr, call_offset: u32) -> Parsed {
    let Expr { offset, depth, node, class, is_constant } = argument;
    match node {
        Node::Select(mut select) if !select.test_only => {
            select.test_only = true;
            Ok(Expr { offset: call_offset, depth, node: Node::Select(select), class, is_constant })
        }
        _ => Err(Issue { offset, message: "invalid argument to has() macro".to_owned() }),
    }
}

fn expand_bind(mut arguments: Vec<Expr>, offset: u32) -> Parsed {
    let body = arguments.remove(2);
    let value = arguments.remove(1);
    let name = variable_name(&arguments[0], "cel.bind() variable ")?;
    let child_depth = value.depth.max(body.depth);
    new_node(offset, Node::Bind(Box::new(Bind { name, value, body })), child_depth)
}
