//! The type checker.
//!
//! It resolves overloaded and generic functions by unification. A checked expression that involves no `dyn` never fails
//! with a missing overload.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::ast::{
    Bind, Call, Comprehension, CostClass, Entry, Expr, Fold, ListItem, Literal, Message, Node, Select,
};
use crate::library::{self, Function};
use crate::mutation;
use crate::pattern::Pattern;
use crate::source::Issue;
use crate::types::{Schema, Type};

/// The budget for compiling an expression's constant regular expressions, in the unit of [`Pattern::compile_measured`].
const PATTERN_COMPILE_BUDGET: u64 = 250_000;

pub(crate) struct Checked {
    pub result: Type,
    pub issues: Vec<Issue>,
    /// The compiled constant regular expressions, by their source.
    pub patterns: BTreeMap<String, Arc<Pattern>>,
    /// Declared variables that are used.
    pub variables: BTreeSet<String>,
}

/// Type-checks an expression, and annotates its tree with the resolved overloads and variables.
pub(crate) fn check(
    expr: &mut Expr,
    variables: &BTreeMap<String, Arc<Schema>>,
    may_construct: bool,
) -> Checked {
    let mut checker = Checker {
        variables,
        may_construct,
        in_format: false,
        scopes: Vec::new(),
        bindings: Vec::new(),
        issues: Vec::new(),
        patterns: BTreeMap::new(),
        pattern_effort: 0,
        used: BTreeSet::new(),
    };

    let found = checker.check_expr(expr);
    let result = checker.resolved_or_dyn(&found);
    Checked { result, issues: checker.issues, patterns: checker.patterns, variables: checker.used }
}

pub(crate) fn type_named(name: &str) -> Option<Type> {
    Some(match name {
        "bool" => Type::Bool,
        "int" => Type::Int,
        "uint" => Type::Uint,
        "double" => Type::Double,
        "string" => Type::String,
        "bytes" => Type::Bytes,
        "null_type" => Type::Null,
        "google.protobuf.Timestamp" => Type::Timestamp,
        "google.protobuf.Duration" => Type::Duration,
        "list" => Type::list(Type::Dyn),
        "map" => Type::map(Type::Dyn, Type::Dyn),
        "type" => Type::Type(Arc::new(Type::Dyn)),
        "optional_type" => Type::optional(Type::Dyn),
        "net.IP" => Type::Opaque(crate::opaque::IP),
        "net.CIDR" => Type::Opaque(crate::opaque::CIDR),
        _ => return None,
    })
}

/// Of two types that are assignable to each other, whether the first allows more.
fn is_wider(one: &Type, other: &Type) -> bool {
    match (one, other) {
        (_, Type::Dyn) => false,
        (Type::Dyn, _) | (_, Type::Null) => true,
        (Type::List(a), Type::List(b)) | (Type::Optional(a), Type::Optional(b)) => is_wider(a, b),
        (Type::Map(a, b), Type::Map(c, d)) => is_wider(a, c) || is_wider(b, d),
        _ => false,
    }
}

/// The type of `a.f`, `a.?f` or `has(a.f)`, given the type of the field.
fn selection_type(select: &Select, field: Type, is_optional: bool) -> Type {
    if select.test_only {
        Type::Bool
    } else if is_optional {
        Type::optional(field)
    } else {
        field
    }
}

fn string_literal(expr: &Expr) -> Option<&str> {
    match &expr.node {
        Node::Literal(Literal::String(text)) => Some(text),
        _ => None,
    }
}

struct Checker<'e> {
    variables: &'e BTreeMap<String, Arc<Schema>>,
    /// Whether objects and JSON patches may be constructed.
    may_construct: bool,
    /// Inside a call of `format`, where literals may mix types.
    in_format: bool,
    /// The variables of the enclosing macros, innermost last.
    scopes: Vec<(String, Type)>,
    /// What each type parameter is bound to, by its number.
    bindings: Vec<Option<Type>>,
    issues: Vec<Issue>,
    patterns: BTreeMap<String, Arc<Pattern>>,
    /// The work spent on compiling patterns so far.
    pattern_effort: u64,
    used: BTreeSet<String>,
}

impl Checker<'_> {
    fn report(&mut self, offset: u32, message: String) -> Type {
        self.issues.push(Issue { offset, message });
        Type::Dyn
    }

    fn undeclared(&mut self, offset: u32, name: &str) -> Type {
        self.report(offset, format!("undeclared reference to '{name}' (in container '')"))
    }

    fn new_type_param(&mut self) -> Type {
        self.bindings.push(None);
        Type::Param(u32::try_from(self.bindings.len() - 1).unwrap_or(u32::MAX))
    }

    /// Substitutes the bound type parameters, and leaves the unbound ones.
    fn resolved(&self, ty: &Type) -> Type {
        match ty {
            Type::Param(number) => match self.bindings.get(*number as usize) {
                Some(Some(bound)) => self.resolved(bound),
                _ => ty.clone(),
            },
            Type::List(inner) => Type::list(self.resolved(inner)),
            Type::Optional(inner) => Type::optional(self.resolved(inner)),
            Type::Type(inner) => Type::Type(Arc::new(self.resolved(inner))),
            Type::Map(key, value) => Type::map(self.resolved(key), self.resolved(value)),
            other => other.clone(),
        }
    }

    /// Like [`Self::resolved`], but unbound parameters become `dyn`.
    fn resolved_or_dyn(&self, ty: &Type) -> Type {
        match self.resolved(ty) {
            Type::Param(_) => Type::Dyn,
            Type::List(inner) => Type::list(self.resolved_or_dyn(&inner)),
            Type::Optional(inner) => Type::optional(self.resolved_or_dyn(&inner)),
            Type::Type(inner) => Type::Type(Arc::new(self.resolved_or_dyn(&inner))),
            Type::Map(key, value) => Type::map(self.resolved_or_dyn(&key), self.resolved_or_dyn(&value)),
            other => other,
        }
    }

    /// Whether `from` is assignable to `to`. Binds type parameters as a side effect.
    fn assignable(&mut self, from: &Type, to: &Type) -> bool {
        match (from, to) {
            (Type::Param(a), Type::Param(b)) if a == b => true,
            (other, Type::Param(number)) | (Type::Param(number), other) => self.unify(*number, other),
            (Type::Dyn, _) | (_, Type::Dyn) => true,
            (Type::Null, other) | (other, Type::Null) => {
                use Type::{Duration, Null, Object, Opaque, Optional, Timestamp};
                matches!(other, Null | Timestamp | Duration | Object(_) | Opaque(_) | Optional(_))
            }
            (Type::List(a), Type::List(b)) | (Type::Optional(a), Type::Optional(b)) => self.assignable(a, b),
            (Type::Map(a, b), Type::Map(c, d)) => self.assignable(a, c) && self.assignable(b, d),
            (Type::Type(_), Type::Type(_)) => true,
            (a, b) => a == b,
        }
    }

    /// Unifies a type parameter with `ty`. A bound one is widened to the more general type.
    fn unify(&mut self, number: u32, ty: &Type) -> bool {
        let bound = self.resolved(&Type::Param(number));
        let ty = self.resolved(ty);
        match (&bound, &ty) {
            (Type::Param(a), Type::Param(b)) if a == b => true,
            (Type::Param(free), other) | (other, Type::Param(free)) => self.bind(*free, other),
            _ => {
                let fits = self.assignable(&ty, &bound);
                if fits && is_wider(&ty, &bound) {
                    self.bind(number, &self.resolved(&ty));
                }
                fits
            }
        }
    }

    /// Binds a type parameter. Returns false if that would create an infinite type.
    fn bind(&mut self, number: u32, ty: &Type) -> bool {
        if self.mentions(ty, number) {
            return false;
        }
        self.bindings[number as usize] = Some(ty.clone());
        true
    }

    fn mentions(&self, ty: &Type, number: u32) -> bool {
        match ty {
            Type::Param(other) => *other == number,
            Type::List(inner) | Type::Optional(inner) | Type::Type(inner) => self.mentions(inner, number),
            Type::Map(key, value) => self.mentions(key, number) || self.mentions(value, number),
            _ => false,
        }
    }

    /// The more general of two types, if they are compatible.
    fn common_type(&mut self, so_far: &Type, next: &Type) -> Option<Type> {
        let saved = self.bindings.clone();
        if !self.assignable(next, so_far) {
            self.bindings = saved;
            return self.in_format.then_some(Type::Dyn);
        }

        let so_far = self.resolved(so_far);
        let next = self.resolved(next);
        Some(if is_wider(&next, &so_far) { next } else { so_far })
    }

    fn check_expr(&mut self, expr: &mut Expr) -> Type {
        let offset = expr.offset;
        let ty = match &mut expr.node {
            Node::Literal(literal) => literal.ty(),
            Node::Ident(name) => self.lookup_name(name).unwrap_or_else(|| self.undeclared(offset, name)),
            Node::Select(_) => self.check_select(expr),
            Node::Call(call) => self.check_call(call, offset),
            Node::List(items) => self.check_list(items),
            Node::Map(entries) => self.check_map(entries),
            Node::Message(message) => self.check_message(message, offset),
            Node::Fold(fold) => self.check_comprehension(fold, offset),
            Node::Bind(bind) => {
                let value = self.check_expr(&mut bind.value);
                self.check_in_scope(vec![(bind.name.clone(), value)], &mut bind.body)
            }
            Node::OptionalMap { bind, flat } => self.check_optional_map(bind, *flat, offset),
        };

        expr.class = CostClass::of(&self.resolved(&ty));
        expr.is_constant = self.is_constant(expr);
        ty
    }

    /// Follows cel-go's `decOptimize`. The children have been checked.
    fn is_constant(&self, expr: &Expr) -> bool {
        let names_type = |name: &str| type_named(name).is_some() && !self.starts_with_local(name);
        match &expr.node {
            Node::Literal(_) => true,
            Node::Ident(name) => names_type(name),
            Node::Select(select) => select.variable.as_deref().is_some_and(names_type),
            Node::List(_) | Node::Map(_) => expr.children().iter().all(|child| child.is_constant),
            _ => expr.converted().is_some_and(|argument| argument.is_constant),
        }
    }

    fn check_in_scope(&mut self, names: Vec<(String, Type)>, body: &mut Expr) -> Type {
        let depth = self.scopes.len();
        self.scopes.extend(names);
        let ty = self.check_expr(body);
        self.scopes.truncate(depth);
        ty
    }

    /// Whether a dotted name starts with the variable of an enclosing macro.
    fn starts_with_local(&self, name: &str) -> bool {
        let root = name.split('.').next().unwrap_or(name);
        self.scopes.iter().any(|(known, _)| known == root)
    }

    fn lookup_name(&mut self, name: &str) -> Option<Type> {
        if let Some((_, ty)) = self.scopes.iter().rev().find(|(known, _)| known == name) {
            return Some(ty.clone());
        }

        if let Some(schema) = self.variables.get(name) {
            self.used.insert(name.to_owned());
            return Some(schema.ty.clone());
        }
        type_named(name).map(|ty| Type::Type(Arc::new(ty)))
    }

    fn check_select(&mut self, expr: &mut Expr) -> Type {
        let offset = expr.offset;
        let Node::Select(select) = &mut expr.node else { return Type::Dyn };

        // A variable with a dotted name, such as `variables.x`, takes precedence over field selection.
        let dotted = select.operand.dotted_name().map(|operand| format!("{operand}.{}", select.field));
        if let Some(name) = dotted
            && !self.starts_with_local(&name)
            && let Some(ty) = self.lookup_name(&name)
        {
            select.variable = Some(name);
            return selection_type(select, ty, select.optional);
        }

        self.select_field(select, offset)
    }

    fn select_field(&mut self, select: &mut Select, offset: u32) -> Type {
        let operand = self.check_expr(&mut select.operand);
        let mut target = self.resolved(&operand);
        let mut optional = select.optional;
        if let Type::Optional(inner) = &target {
            optional = true;
            target = self.resolved(&inner.clone());
        }

        let found = match &target {
            Type::Dyn | Type::Param(_) => Type::Dyn,
            Type::Map(_, value) => Type::clone(value),
            Type::Object(object) if self.may_construct && mutation::is_open(&object.name) => Type::Dyn,
            Type::Object(object) => match object.field(&select.field) {
                Some(field) => field.schema.ty.clone(),
                None => self.report(offset, format!("undefined field '{}'", select.field)),
            },
            other => self.report(offset, format!("type '{other}' does not support field selection")),
        };

        selection_type(select, found, optional)
    }

    fn check_call(&mut self, call: &mut Call, offset: u32) -> Type {
        // The parser reads a namespaced function, such as `sets.contains`, as a method of `sets`.
        if let Some(namespace) = call.target.as_ref().and_then(Expr::dotted_name) {
            let name = format!("{namespace}.{}", call.function);
            if self.function(&name).is_some() {
                call.target = None;
                call.function = name;
            }
        }

        let mut types = Vec::new();
        let was_in_format = self.in_format;
        self.in_format |= call.function == "format";
        for operand in call.target.iter_mut().chain(&mut call.arguments) {
            types.push(self.check_expr(operand));
        }
        self.in_format = was_in_format;

        let Some(function) = self.function(&call.function) else {
            return self.undeclared(offset, &call.function);
        };

        if matches!(call.function.as_str(), "_&&_" | "_||_") {
            let issues = self.issues.len();
            for (operand, ty) in call.arguments.iter().zip(&types) {
                self.check_logical_operand(ty, operand.offset);
            }
            if self.issues.len() > issues {
                return Type::Dyn;
            }
        }

        let Some((overloads, result)) = self.resolve_overloads(function, call.target.is_some(), &types)
        else {
            return self.report_missing_overload(call, &types, offset);
        };
        call.resolved.function = Some(function);
        call.resolved.overloads = overloads;
        self.check_literal_arguments(call);
        result
    }

    fn report_missing_overload(&mut self, call: &Call, types: &[Type], offset: u32) -> Type {
        let names: Vec<String> = types.iter().map(|ty| self.resolved_or_dyn(ty).to_string()).collect();
        let signature = if call.target.is_some() {
            format!("{}.({})", names[0], names[1..].join(", "))
        } else {
            format!("({})", names.join(", "))
        };

        let name = &call.function;
        self.report(offset, format!("found no matching overload for '{name}' applied to '{signature}'"))
    }

    fn function(&self, name: &str) -> Option<&'static Function> {
        if name == mutation::ESCAPE && !self.may_construct {
            return None;
        }
        library::function(name)
    }

    /// The indices of the overloads that accept `types`, and the type of the call.
    fn resolve_overloads(
        &mut self,
        function: &Function,
        method: bool,
        types: &[Type],
    ) -> Option<(Vec<usize>, Type)> {
        let mut found = Vec::new();
        let mut result = None;
        let mut first_match_bindings = None;
        for (index, overload) in function.overloads.iter().enumerate() {
            if overload.method != method || overload.params.len() != types.len() {
                continue;
            }

            let saved = self.bindings.clone();
            let mut names = BTreeMap::new();
            let params: Vec<Type> =
                overload.params.iter().map(|ty| self.instantiate(ty, &mut names)).collect();
            let result_type = self.instantiate(&overload.result, &mut names);

            let fits = types.iter().zip(&params).all(|(ty, param)| self.assignable(ty, param));
            if fits {
                found.push(index);
                let result_type = self.resolved(&result_type);
                result = Some(match result {
                    None => result_type,
                    Some(earlier) => self.same_type_or_dyn(&earlier, &result_type),
                });
                first_match_bindings.get_or_insert(std::mem::take(&mut self.bindings));
            }

            // Numbers of parameters must stay unique, whether the overload fits or not.
            let used = first_match_bindings.as_ref().map_or(0, Vec::len).max(self.bindings.len());
            self.bindings = saved;
            self.bindings.resize(used.max(self.bindings.len()), None);
        }

        // Type parameters stay bound only if the call is unambiguous.
        if found.len() == 1
            && let Some(mut first_match_bindings) = first_match_bindings
        {
            first_match_bindings.resize(self.bindings.len().max(first_match_bindings.len()), None);
            self.bindings = first_match_bindings;
        }
        result.map(|result| (found, result))
    }

    fn same_type_or_dyn(&self, one: &Type, other: &Type) -> Type {
        let one = self.resolved_or_dyn(one);
        if one == self.resolved_or_dyn(other) { one } else { Type::Dyn }
    }

    /// Replaces the type parameters of a signature with fresh ones.
    fn instantiate(&mut self, ty: &Type, names: &mut BTreeMap<u32, Type>) -> Type {
        match ty {
            Type::Param(number) => match names.get(number) {
                Some(known) => known.clone(),
                None => {
                    let fresh = self.new_type_param();
                    names.insert(*number, fresh.clone());
                    fresh
                }
            },
            Type::List(inner) => Type::list(self.instantiate(inner, names)),
            Type::Optional(inner) => Type::optional(self.instantiate(inner, names)),
            Type::Type(inner) => Type::Type(Arc::new(self.instantiate(inner, names))),
            Type::Map(key, value) => Type::map(self.instantiate(key, names), self.instantiate(value, names)),
            other => other.clone(),
        }
    }

    /// Reports constant regular expressions, durations and timestamps that would fail to parse during evaluation.
    fn check_literal_arguments(&mut self, call: &Call) {
        let function = call.function.as_str();
        let Some(argument) = call.arguments.last() else { return };

        let pattern = match function {
            "matches" => Some(argument),
            "find" | "findAll" => call.arguments.first(),
            _ => None,
        };
        if let Some(pattern) = pattern
            && let Some(source) = string_literal(pattern)
        {
            self.compile_constant_pattern(function, source, pattern.offset);
        }

        let is_invalid = match (function, string_literal(argument)) {
            ("duration", Some(source)) => crate::time::Duration::parse(source).is_none(),
            ("timestamp", Some(source)) => crate::time::Timestamp::parse(source).is_none(),
            _ => false,
        };
        if is_invalid {
            self.report(argument.offset, format!("invalid {function} argument"));
        }
    }

    fn compile_constant_pattern(&mut self, function: &str, source: &str, offset: u32) {
        if self.pattern_effort > PATTERN_COMPILE_BUDGET {
            self.report(offset, format!("too many large patterns before this {function} argument"));
            return;
        }
        if self.patterns.contains_key(source) {
            return;
        }

        let (pattern, effort) = Pattern::compile_measured(source);
        self.pattern_effort += effort;
        if let Ok(pattern) = pattern {
            self.patterns.insert(source.to_owned(), Arc::new(pattern));
        } else {
            self.report(offset, format!("invalid {function} argument"));
        }
    }

    /// The type of the element that `?item` adds to a literal.
    fn unwrap_optional(&mut self, ty: Type, offset: u32) -> Type {
        let inner = self.new_type_param();
        if self.assignable(&ty, &Type::optional(inner.clone())) {
            return self.resolved(&inner);
        }
        let shown = self.resolved_or_dyn(&ty);
        self.report(offset, format!("expected type 'optional_type({shown})' but found '{shown}'"))
    }

    fn join_element_type(&mut self, so_far: Option<Type>, next: Type, offset: u32) -> Option<Type> {
        let Some(so_far) = so_far else { return Some(next) };
        Some(match self.common_type(&so_far, &next) {
            Some(joined) => joined,
            None => {
                let expected = self.resolved_or_dyn(&so_far);
                let found = self.resolved_or_dyn(&next);
                self.report(offset, format!("expected type '{expected}' but found '{found}'"))
            }
        })
    }

    fn check_list(&mut self, items: &mut [ListItem]) -> Type {
        let mut inner = None;
        for ListItem { optional, value: item } in items {
            let mut ty = self.check_expr(item);
            if *optional {
                ty = self.unwrap_optional(ty, item.offset);
            }
            inner = self.join_element_type(inner, ty, item.offset);
        }

        let inner = inner.unwrap_or_else(|| self.new_type_param());
        Type::list(inner)
    }

    fn check_map(&mut self, entries: &mut [Entry]) -> Type {
        let mut keys = None;
        let mut values = None;
        for entry in entries {
            let key = self.check_expr(&mut entry.key);
            keys = self.join_element_type(keys, key, entry.key.offset);

            let mut value = self.check_expr(&mut entry.value);
            if entry.optional {
                value = self.unwrap_optional(value, entry.value.offset);
            }
            values = self.join_element_type(values, value, entry.value.offset);
        }

        let keys = keys.unwrap_or_else(|| self.new_type_param());
        let values = values.unwrap_or_else(|| self.new_type_param());
        Type::map(keys, values)
    }

    fn check_message(&mut self, message: &mut Message, offset: u32) -> Type {
        let ty = if self.may_construct { mutation::constructible_type(&message.name) } else { None };

        for field in &mut message.fields {
            let mut given = self.check_expr(&mut field.value);
            if field.optional {
                given = self.unwrap_optional(given, field.value.offset);
            }

            let Some(ty) = ty.as_ref().filter(|ty| !mutation::is_open(&ty.name)) else { continue };
            let at = field.value.offset;
            let name = &field.name;
            let Some(known) = ty.fields.get(name) else {
                self.report(at, format!("undefined field '{name}'"));
                continue;
            };
            if !self.assignable(&given, &known.schema.ty) {
                let wanted = known.schema.ty.clone();
                let given = self.resolved_or_dyn(&given);
                let types = format!("is '{wanted}' but provided type is '{given}'");
                self.report(at, format!("expected type of field '{name}' {types}"));
            }
        }

        message.ty = ty.clone();
        match ty {
            Some(ty) => Type::Object(ty),
            None => self.undeclared(offset, &message.name),
        }
    }

    fn check_optional_map(&mut self, bind: &mut Bind, flat: bool, offset: u32) -> Type {
        let value = self.check_expr(&mut bind.value);
        let inner = self.new_type_param();
        if !self.assignable(&value, &Type::optional(inner.clone())) {
            let name = if flat { "optFlatMap" } else { "optMap" };
            let shown = self.resolved_or_dyn(&value);
            return self
                .report(offset, format!("found no matching overload for '{name}' applied to '{shown}.()'"));
        }

        let body = self.check_in_scope(vec![(bind.name.clone(), inner)], &mut bind.body);
        if !flat {
            return Type::optional(body);
        }

        let result = self.new_type_param();
        if !self.assignable(&body, &Type::optional(result.clone())) {
            let shown = self.resolved_or_dyn(&body);
            return self
                .report(offset, format!("expected type 'optional_type({shown})' but found '{shown}'"));
        }
        Type::optional(self.resolved(&result))
    }

    fn check_comprehension(&mut self, fold: &mut Comprehension, offset: u32) -> Type {
        let range = self.check_expr(&mut fold.range);
        let (key, value) = match self.resolved(&range) {
            Type::List(items) => (Type::Int, Type::clone(&items)),
            Type::Map(key, value) => (Type::clone(&key), Type::clone(&value)),
            Type::Dyn | Type::Param(_) => (Type::Dyn, Type::Dyn),
            other => {
                let what = "cannot be range of a comprehension (must be list, map, or dynamic)";
                self.report(fold.range.offset, format!("expression of type '{other}' {what}"));
                (Type::Dyn, Type::Dyn)
            }
        };

        let is_list = matches!(self.resolved(&range), Type::List(_));
        // A single variable ranges over the items of a list, but over the keys of a map.
        let single_variable = if is_list { value.clone() } else { key.clone() };
        let names = match &fold.second {
            Some(second) => vec![(fold.first.clone(), key.clone()), (second.clone(), value)],
            None => vec![(fold.first.clone(), single_variable.clone())],
        };

        if let Some(filter) = &mut fold.filter {
            let ty = self.check_in_scope(names.clone(), filter);
            self.check_condition(&ty, offset);
        }
        let body = self.check_in_scope(names, &mut fold.body);
        match fold.fold {
            Fold::All | Fold::Exists => self.check_logical_operand(&body, fold.body.offset),
            Fold::ExistsOne | Fold::Filter => self.check_condition(&body, offset),
            _ => {}
        }

        match fold.fold {
            Fold::All | Fold::Exists | Fold::ExistsOne => Type::Bool,
            Fold::Map | Fold::TransformList => Type::list(body),
            Fold::Filter => Type::list(single_variable),
            Fold::SortBy => self.check_sort_by(range, &body, offset),
            Fold::TransformMap => Type::map(key, body),
            Fold::TransformMapEntry => match self.resolved(&body) {
                Type::Map(..) | Type::Dyn => body,
                other => self.report(offset, format!("expected type 'map(dyn, dyn)' but found '{other}'")),
            },
        }
    }

    /// The result of `sortBy`, whose range must be a list and whose keys must be comparable.
    fn check_sort_by(&mut self, range: Type, key: &Type, offset: u32) -> Type {
        let list = self.resolved_or_dyn(&range);
        let key = self.resolved_or_dyn(key);
        let comparable = key.is_scalar() || matches!(key, Type::String | Type::Bytes | Type::Dyn);

        match list {
            Type::List(_) if comparable => range,
            Type::Dyn if comparable => Type::list(Type::Dyn),
            _ => {
                let applied = format!("applied to '{list}.(list({key}))'");
                self.report(
                    offset,
                    format!("found no matching overload for '@sortByAssociatedKeys' {applied}"),
                )
            }
        }
    }

    /// An operand of `&&` or `||`, also of those that macros expand to.
    fn check_logical_operand(&mut self, ty: &Type, offset: u32) {
        if !self.assignable(ty, &Type::Bool) {
            let shown = self.resolved_or_dyn(ty);
            self.report(offset, format!("expected type 'bool' but found '{shown}'"));
        }
    }

    /// The condition of the `?:` that a macro expands to.
    fn check_condition(&mut self, ty: &Type, offset: u32) {
        if !self.assignable(ty, &Type::Bool) {
            let applied = format!("({}, list(dyn), list(dyn))", self.resolved_or_dyn(ty));
            self.report(offset, format!("found no matching overload for '_?_:_' applied to '{applied}'"));
        }
    }
}
