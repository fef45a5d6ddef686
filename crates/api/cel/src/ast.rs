//! The syntax tree. Macros are nodes of their own and are not expanded; [`Fold::cost`] has their costs.

use crate::types::Type;

/// A node of the syntax tree, with its position in the source.
#[derive(Clone, Debug)]
pub struct Expr {
    pub offset: u32,
    /// The height of the subtree, counting this node.
    pub depth: u32,
    pub node: Node,
    /// The kind of its type: set by the checker.
    pub class: CostClass,
    /// Whether cel-go computes it in advance, so that it has no price: set by the checker.
    pub is_constant: bool,
}

/// The part of a type that the cost estimate depends on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CostClass {
    /// A number, boolean, timestamp or duration, or an optional one.
    Scalar,
    /// A list of strings or of bytes.
    TextList,
    List,
    Map,
    Object,
    Optional,
    /// A library's type, such as `net.IP`.
    Opaque,
    /// Anything else, including `dyn`.
    #[default]
    Other,
}

impl CostClass {
    pub fn of(ty: &Type) -> CostClass {
        match ty {
            scalar if scalar.is_scalar() => CostClass::Scalar,
            Type::Optional(inner) if CostClass::of(inner) == CostClass::Scalar => CostClass::Scalar,
            Type::Optional(_) => CostClass::Optional,
            Type::List(items) if matches!(**items, Type::String | Type::Bytes) => CostClass::TextList,
            Type::List(_) => CostClass::List,
            Type::Map(..) => CostClass::Map,
            Type::Object(_) => CostClass::Object,
            Type::Opaque(_) => CostClass::Opaque,
            _ => CostClass::Other,
        }
    }
}

/// The kind of an expression node.
#[derive(Clone, Debug)]
pub enum Node {
    Literal(Literal),
    Ident(String),
    /// `operand.field`, `operand.?field`.
    Select(Box<Select>),
    Call(Box<Call>),
    /// `[a, ?b]`.
    List(Vec<ListItem>),
    /// `{k: v, ?k: v}`.
    Map(Vec<Entry>),
    /// `Name{field: value, ?field: value}`.
    Message(Box<Message>),
    Fold(Box<Comprehension>),
    /// `cel.bind(name, value, body)`.
    Bind(Box<Bind>),
    /// `value.optMap(name, body)`; `flat` for `optFlatMap`.
    OptionalMap {
        bind: Box<Bind>,
        flat: bool,
    },
}

/// An item of a list literal.
#[derive(Clone, Debug)]
pub struct ListItem {
    /// `?value`.
    pub optional: bool,
    pub value: Expr,
}

/// A constant.
#[derive(Clone, Debug, PartialEq)]
pub enum Literal {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(String),
    Bytes(Vec<u8>),
}

/// `operand.field`.
#[derive(Clone, Debug)]
pub struct Select {
    pub operand: Expr,
    pub field: String,
    /// `has(operand.field)`.
    pub test_only: bool,
    /// `operand.?field`.
    pub optional: bool,
    /// The whole chain is the name of a variable, such as `variables.x`: set by the checker.
    pub variable: Option<String>,
}

/// A call. Operators have names such as `_+_`.
#[derive(Clone, Debug)]
pub struct Call {
    /// The receiver of a method.
    pub target: Option<Expr>,
    /// The name; a namespaced one in full once it is checked.
    pub function: String,
    /// Without the target.
    pub arguments: Vec<Expr>,
    /// Candidates among the overloads of the function: set by the checker.
    pub resolved: Resolved,
}

/// The overloads that the type checker found for a call.
#[derive(Clone, Debug, Default)]
pub struct Resolved {
    pub function: Option<&'static crate::library::Function>,
    /// Indices of its overloads that fit.
    pub overloads: Vec<usize>,
}

/// `key: value`.
#[derive(Clone, Debug)]
pub struct Entry {
    /// `?key: value`.
    pub optional: bool,
    pub key: Expr,
    pub value: Expr,
}

/// `Name{field: value}`.
#[derive(Clone, Debug)]
pub struct Message {
    pub name: String,
    pub fields: Vec<Member>,
    /// The type: set by the checker.
    pub ty: Option<std::sync::Arc<crate::types::Object>>,
}

/// `field: value`.
#[derive(Clone, Debug)]
pub struct Member {
    /// `?field: value`.
    pub optional: bool,
    pub name: String,
    pub value: Expr,
}

/// `cel.bind` and similar macros.
#[derive(Clone, Debug)]
pub struct Bind {
    pub name: String,
    pub value: Expr,
    /// The scope of the binding.
    pub body: Expr,
}

/// A comprehension macro.
#[derive(Clone, Debug)]
pub struct Comprehension {
    pub fold: Fold,
    pub range: Expr,
    /// The variable; with two of them the index or key.
    pub first: String,
    /// The value, with two variables.
    pub second: Option<String>,
    /// The optional filter argument of `map` and of the `transform*` macros.
    pub filter: Option<Expr>,
    /// The predicate or transformation.
    pub body: Expr,
}

/// The comprehension macros.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fold {
    All,
    Exists,
    ExistsOne,
    Map,
    Filter,
    TransformList,
    TransformMap,
    TransformMapEntry,
    SortBy,
}

/// The cost of a comprehension besides its range and body.
#[derive(Clone, Copy, Debug)]
pub struct ComprehensionCost {
    /// The cost of initializing the accumulator and reading the result.
    pub once: u64,
    /// The cost of every iteration.
    pub each: u64,
    /// The additional cost of an item that satisfies the predicate or filter.
    pub taken: u64,
    /// The additional cost of any other item.
    pub skipped: u64,
}

impl Fold {
    /// The estimated cost of the macro's expansion in cel-go, where a variable or operator costs 1 and a new list 10.
    pub fn cost(self) -> ComprehensionCost {
        match self {
            Fold::All => ComprehensionCost { once: 1, each: 3, taken: 0, skipped: 0 },
            Fold::Exists => ComprehensionCost { once: 1, each: 4, taken: 0, skipped: 0 },
            Fold::ExistsOne => ComprehensionCost { once: 2, each: 0, taken: 2, skipped: 1 },
            Fold::Map | Fold::TransformList => ComprehensionCost { once: 11, each: 0, taken: 12, skipped: 1 },
            Fold::Filter => ComprehensionCost { once: 11, each: 0, taken: 13, skipped: 1 },
            Fold::TransformMap => ComprehensionCost { once: 31, each: 0, taken: 3, skipped: 1 },
            Fold::TransformMapEntry => ComprehensionCost { once: 31, each: 0, taken: 2, skipped: 1 },
            Fold::SortBy => ComprehensionCost { once: 34, each: 0, taken: 12, skipped: 1 },
        }
    }

    /// The price at run time, where the empty accumulator is a constant and a skipped item is free.
    pub fn price(self) -> ComprehensionCost {
        let once = match self {
            Fold::ExistsOne => 2,
            Fold::SortBy => 14,
            _ => 1,
        };
        ComprehensionCost { once, skipped: 0, ..self.cost() }
    }

    /// Whether its body is a condition.
    pub fn has_predicate_body(self) -> bool {
        matches!(self, Fold::All | Fold::Exists | Fold::ExistsOne | Fold::Filter)
    }
}

impl Expr {
    /// The expressions directly below this one, in source order.
    pub fn children(&self) -> Vec<&Expr> {
        match &self.node {
            Node::Literal(_) | Node::Ident(_) => Vec::new(),
            Node::Select(select) => vec![&select.operand],
            Node::Call(call) => call.target.iter().chain(&call.arguments).collect(),
            Node::List(items) => items.iter().map(|item| &item.value).collect(),
            Node::Map(entries) => entries.iter().flat_map(|entry| [&entry.key, &entry.value]).collect(),
            Node::Message(message) => message.fields.iter().map(|member| &member.value).collect(),
            Node::Fold(fold) => [&fold.range].into_iter().chain(&fold.filter).chain([&fold.body]).collect(),
            Node::Bind(bind) | Node::OptionalMap { bind, .. } => vec![&bind.value, &bind.body],
        }
    }

    /// Whether this is a type conversion of a literal, or of another such conversion.
    pub fn converts_constant(&self) -> bool {
        self.converted()
            .is_some_and(|argument| matches!(argument.node, Node::Literal(_)) || argument.converts_constant())
    }

    /// The argument, if this is a type conversion.
    pub fn converted(&self) -> Option<&Expr> {
        const CONVERSIONS: [&str; 10] =
            ["bool", "bytes", "double", "duration", "dyn", "int", "string", "timestamp", "type", "uint"];

        let Node::Call(call) = &self.node else { return None };
        let (None, [argument]) = (&call.target, &call.arguments[..]) else { return None };
        CONVERSIONS.contains(&call.function.as_str()).then_some(argument)
    }

    /// Whether this is a variable, followed by any fields and indices.
    pub fn is_attribute(&self) -> bool {
        match &self.node {
            _ if self.is_constant => false,
            Node::Ident(_) => true,
            Node::Select(select) => !select.test_only && select.operand.is_attribute(),
            Node::Call(call) => {
                matches!(call.function.as_str(), "_[_]" | "_[?_]") && call.arguments[0].is_attribute()
            }
            _ => false,
        }
    }

    /// The name that a chain of selections spells, such as `a.b.c`.
    pub fn dotted_name(&self) -> Option<String> {
        match &self.node {
            Node::Ident(name) => Some(name.clone()),
            Node::Select(select) if !select.test_only && !select.optional => {
                Some(format!("{}.{}", select.operand.dotted_name()?, select.field))
            }
            _ => None,
        }
    }
}

impl Literal {
    /// Its type.
    pub fn ty(&self) -> Type {
        match self {
            Literal::Null => Type::Null,
            Literal::Bool(_) => Type::Bool,
            Literal::Int(_) => Type::Int,
            Literal::Uint(_) => Type::Uint,
            Literal::Double(_) => Type::Double,
            Literal::String(_) => Type::String,
            Literal::Bytes(_) => Type::Bytes,
        }
    }
}
