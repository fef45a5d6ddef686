//! Object schemas, in a compact arena of nodes that all kinds share.
//!
//! It is serializable so that a build script can generate it. [`Descriptions`] are separate, since only OpenAPI
//! documents need them. [`crate::structural`] validates values.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock, OnceLock};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use small_code::StableSort;

/// A node of an [`Arena`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(pub u32);

/// All nodes of a set of schemas. Build with [`Arena::add`] and [`Arena::define`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Arena {
    nodes: Vec<Node>,
    definitions: BTreeMap<String, NodeId>,
    #[serde(skip)]
    derived: Derived,
}

/// What traversals would otherwise compute for each value, by node. It is filled on first use.
#[derive(Clone, Debug, Default)]
struct Derived {
    /// Whether the node or a descendant has a default, which lets defaulting skip most of an object.
    defaulted: OnceLock<Box<[bool]>>,
    /// How many of its fields Go always writes.
    written: OnceLock<Box<[u32]>>,
}

/// The cache is derived from the nodes.
impl PartialEq for Derived {
    fn eq(&self, _: &Derived) -> bool {
        true
    }
}

impl Derived {
    fn count_written(arena: &Arena) -> Box<[u32]> {
        let is_written = |field: &Field| u32::from(arena.node(field.node).presence.is_written());
        (0..arena.len() as u32)
            .map(|id| arena.view(NodeId(id)).fields().iter().map(is_written).sum())
            .collect()
    }

    fn find_defaulted(nodes: &[Node]) -> Box<[bool]> {
        let mut found = vec![false; nodes.len()];
        let mut changed = true;

        // Schemas can be recursive, so this repeats until it reaches a fixed point.
        while changed {
            changed = false;
            for (at, node) in nodes.iter().enumerate().rev() {
                let is_defaulted = |id: &NodeId| found[id.0 as usize];
                let below = match &node.kind {
                    Kind::Object(fields) => fields.iter().any(|field| is_defaulted(&field.node)),
                    Kind::Map(id) | Kind::Array(id) | Kind::Ref(id) => is_defaulted(id),
                    _ => false,
                };
                let own = node.extra.as_ref().is_some_and(|extra| extra.default.is_some());

                if !found[at] && (below || own) {
                    found[at] = true;
                    changed = true;
                }
            }
        }
        found.into()
    }
}

/// The JSON type of a value, with the schemas of its contents.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Kind {
    /// Anything at all; nothing in it is unknown or pruned.
    #[default]
    Any,
    /// An object with named fields, sorted by name.
    Object(Vec<Field>),
    /// An object with arbitrary keys.
    Map(NodeId),
    /// A list.
    Array(NodeId),
    /// A string.
    String,
    /// A whole number.
    Integer,
    /// A number.
    Number,
    /// `true` or `false`.
    Boolean,
    /// A whole number or a string, such as a port.
    IntOrString,
    /// A quantity, as a string or a number.
    Quantity,
    /// A reference to another node, usually a definition. This node's attributes add to the target's.
    Ref(NodeId),
}

/// The OpenAPI `format` of a string or number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names are OpenAPI's own")]
pub enum Format {
    #[default]
    None,
    Int32,
    Int64,
    Double,
    Byte,
    DateTime,
    MicroTime,
    Duration,
}

impl Format {
    /// Its name in OpenAPI.
    pub fn as_str(self) -> &'static str {
        match self {
            Format::None => "",
            Format::Int32 => "int32",
            Format::Int64 => "int64",
            Format::Double => "double",
            Format::Byte => "byte",
            Format::DateTime | Format::MicroTime => "date-time",
            Format::Duration => "duration",
        }
    }
}

/// `x-kubernetes-list-type`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListType {
    /// Replaced as a whole.
    #[default]
    Atomic,
    /// A set of scalars.
    Set,
    /// Items are identified by `map_keys`.
    Map,
}

/// How upstream's Go type holds a field, which decides what [`crate::normalize`] does with absent and zero values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presence {
    /// A pointer with `omitempty`, or no Go field at all: a zero value is kept, and an absent one stays absent.
    #[default]
    Optional,
    /// A pointer without `omitempty`: written as `null` when absent.
    Nullable,
    /// A scalar, list or map with `omitempty`: dropped when it is zero or empty.
    OmitEmpty,
    /// A struct, the value of a map entry, or anything else without `omitempty`: written as its zero value when absent.
    Always,
}

impl Presence {
    /// Whether Go writes the field even when it is not set.
    pub fn is_written(self) -> bool {
        matches!(self, Presence::Nullable | Presence::Always)
    }
}

/// `x-kubernetes-patch-strategy` and its merge key. The default is `replace`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PatchStrategy {
    /// Lists are merged (by `merge_key`, or as a set of scalars) rather than replaced.
    #[serde(default, skip_serializing_if = "is_false")]
    pub merge: bool,
    /// Keys that a patch does not name are cleared first.
    #[serde(default, skip_serializing_if = "is_false")]
    pub retain_keys: bool,
    /// The merge key; empty for scalars.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub merge_key: String,
}

/// One schema. Most have a kind and nothing else.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Node {
    /// The type.
    pub kind: Kind,
    /// The OpenAPI format.
    #[serde(default, skip_serializing_if = "is_default")]
    pub format: Format,
    /// Whether `null` is a value rather than absence.
    #[serde(default, skip_serializing_if = "is_false")]
    pub nullable: bool,
    /// Whether fields that the schema does not know are kept and not unknown.
    #[serde(default, skip_serializing_if = "is_false")]
    pub preserve_unknown: bool,
    /// Whether this is part of the metadata of a custom resource, or of a resource embedded in one.
    #[serde(default, skip_serializing_if = "is_false")]
    pub is_custom_metadata: bool,
    /// How Go holds the field that this node describes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub presence: Presence,
    /// Rarely used attributes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extra: Option<Box<Extra>>,
}

/// The rarer attributes of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Extra {
    /// The default value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default: Option<Value>,
    /// The allowed values (`enum`).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub enumeration: Vec<Value>,
    /// `x-kubernetes-list-type`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub list_type: ListType,
    /// The key fields of a [`ListType::Map`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub map_keys: Vec<String>,
    /// The strategic merge patch strategy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub patch: Option<PatchStrategy>,
    /// An object or map that is owned and applied as a whole: `x-kubernetes-map-type: atomic`.
    #[serde(default, skip_serializing_if = "is_false")]
    pub map_atomic: bool,
    /// The opposite, for a field whose type is atomic elsewhere: `x-kubernetes-map-type: granular`.
    #[serde(default, skip_serializing_if = "is_false")]
    pub map_granular: bool,
    /// For a free-form value: the struct that Go decodes an object here as, or each object of a list here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decoded_as: Option<NodeId>,
}

/// A named field of an object.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Field {
    /// The JSON name.
    pub name: String,
    /// Its schema.
    pub node: NodeId,
    /// Whether it is required.
    #[serde(default, skip_serializing_if = "is_false")]
    pub required: bool,
}

/// The field with this name. Every traversal of an object does this for every key, so where a name was last found is
/// tried before the binary search. That is only a hint: names that share a slot cost time, and change no result.
pub(crate) fn find_field<'a>(fields: &'a [Field], name: &str) -> Option<&'a Field> {
    const SLOT_BITS: u32 = 14;
    static POSITIONS: [AtomicU8; 1 << SLOT_BITS] = [const { AtomicU8::new(0) }; 1 << SLOT_BITS];

    // A cheap hash of the struct's address, and of the name's length and three of its bytes.
    let bytes = name.as_bytes();
    let byte = |at: usize| u64::from(bytes.get(at).copied().unwrap_or(0));
    let sample = byte(0) | (byte(bytes.len() / 2) << 8) | (byte(bytes.len().wrapping_sub(1)) << 16);
    let key = ((fields.as_ptr().addr() as u64) << 29) ^ ((bytes.len() as u64) << 24) ^ sample;
    let position = &POSITIONS[(key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - SLOT_BITS)) as usize];

    if let Some(field) = fields.get(usize::from(position.load(Relaxed)))
        && field.name == name
    {
        return Some(field);
    }

    let at = fields.binary_search_by(|field| field.name.as_str().cmp(name)).ok()?;
    position.store(u8::try_from(at).unwrap_or(0), Relaxed);
    Some(&fields[at])
}

fn is_false(flag: &bool) -> bool {
    !flag
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Node {
    /// A node of this kind and no attributes.
    pub fn of(kind: Kind) -> Node {
        Node { kind, ..Node::default() }
    }

    /// The rarer attributes, for setting.
    pub fn extra_mut(&mut self) -> &mut Extra {
        self.extra.get_or_insert_default()
    }
}

impl Arena {
    /// An empty arena.
    pub fn new() -> Arena {
        Arena::default()
    }

    /// Adds a node; the fields of objects are sorted.
    pub fn add(&mut self, mut node: Node) -> NodeId {
        if let Kind::Object(fields) = &mut node.kind {
            fields.stable_sort_by(|a, b| a.name.cmp(&b.name));
        }
        self.derived = Derived::default();
        self.nodes.push(node);
        NodeId(u32::try_from(self.nodes.len() - 1).expect("an arena holds fewer than 2^32 nodes"))
    }

    /// Replaces a node, for schemas that mention each other: add a placeholder, then set it.
    pub fn set(&mut self, id: NodeId, mut node: Node) {
        if let Kind::Object(fields) = &mut node.kind {
            fields.stable_sort_by(|a, b| a.name.cmp(&b.name));
        }
        self.derived = Derived::default();
        self.nodes[id.0 as usize] = node;
    }

    /// Changes a node in place, for facts that are known later.
    pub fn node_mut(&mut self, id: NodeId) -> &mut Node {
        self.derived = Derived::default();
        &mut self.nodes[id.0 as usize]
    }

    /// Names a node, such as `io.k8s.api.apps.v1.Deployment`.
    pub fn define(&mut self, name: impl Into<String>, id: NodeId) {
        self.definitions.insert(name.into(), id);
    }

    /// A node by its name.
    pub fn definition(&self, name: &str) -> Option<NodeId> {
        self.definitions.get(name).copied()
    }

    /// All names, in order.
    pub fn definitions(&self) -> impl Iterator<Item = (&str, NodeId)> {
        self.definitions.iter().map(|(name, id)| (name.as_str(), *id))
    }

    /// The node itself, references not followed.
    pub fn node(&self, id: NodeId) -> &Node {
        &self.nodes[id.0 as usize]
    }

    /// How many nodes there are.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// A view of a node.
    pub fn view(&self, id: NodeId) -> View<'_> {
        View { arena: self, id }
    }

    /// Whether all references resolve and none is cyclic, which makes an arena from outside safe to traverse.
    pub fn is_sound(&self) -> bool {
        let known = |id: &NodeId| (id.0 as usize) < self.nodes.len();
        let links_resolve = self.nodes.iter().all(|node| match &node.kind {
            Kind::Object(fields) => fields.iter().all(|field| known(&field.node)),
            Kind::Map(id) | Kind::Array(id) | Kind::Ref(id) => known(id),
            _ => true,
        });

        links_resolve
            && self.definitions.values().all(known)
            && (0..self.nodes.len()).all(|start| self.is_reference_acyclic(start))
    }

    fn is_reference_acyclic(&self, start: usize) -> bool {
        let mut at = start;
        for _ in 0..=self.nodes.len() {
            match &self.nodes[at].kind {
                Kind::Ref(next) => at = next.0 as usize,
                _ => return true,
            }
        }
        false
    }
}

/// A node with its arena, which traversals pass around.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The node's arena.
    pub arena: &'a Arena,
    /// The node.
    pub id: NodeId,
}

impl<'a> View<'a> {
    /// The node itself, references not followed.
    pub fn node(self) -> &'a Node {
        self.arena.node(self.id)
    }

    /// The first node that is not a reference.
    pub fn resolve(self) -> &'a Node {
        let mut node = self.node();
        while let Kind::Ref(id) = node.kind {
            node = self.arena.node(id);
        }
        node
    }

    /// The type, references followed.
    pub fn kind(self) -> &'a Kind {
        &self.resolve().kind
    }

    /// The nodes from this one along the references to the last: attributes of earlier ones win.
    fn chain(self) -> impl Iterator<Item = &'a Node> {
        let arena = self.arena;
        std::iter::successors(Some(self.node()), move |node| match node.kind {
            Kind::Ref(id) => Some(arena.node(id)),
            _ => None,
        })
    }

    /// The attributes of the first node in the chain for which `is_set` holds.
    fn find_extra(self, is_set: impl Fn(&Extra) -> bool) -> Option<&'a Extra> {
        self.chain().filter_map(|node| node.extra.as_deref()).find(|extra| is_set(extra))
    }

    /// Whether this node or a descendant has a default.
    pub fn is_defaulted(self) -> bool {
        let all = self.arena.derived.defaulted.get_or_init(|| Derived::find_defaulted(&self.arena.nodes));
        all[self.id.0 as usize]
    }

    /// How many of its fields Go always writes.
    pub(crate) fn written_count(self) -> u32 {
        self.arena.derived.written.get_or_init(|| Derived::count_written(self.arena))[self.id.0 as usize]
    }

    /// The default value.
    pub fn default(self) -> Option<&'a Value> {
        self.find_extra(|extra| extra.default.is_some())?.default.as_ref()
    }

    /// The allowed values; empty if there is no `enum`.
    pub fn enumeration(self) -> &'a [Value] {
        self.find_extra(|extra| !extra.enumeration.is_empty()).map_or(&[], |extra| &extra.enumeration)
    }

    /// The strategic merge patch strategy.
    pub fn patch(self) -> Option<&'a PatchStrategy> {
        self.find_extra(|extra| extra.patch.is_some())?.patch.as_ref()
    }

    /// `x-kubernetes-list-type`.
    pub fn list_type(self) -> ListType {
        let declared = self.find_extra(|extra| extra.list_type != ListType::Atomic);
        declared.map_or(ListType::Atomic, |extra| extra.list_type)
    }

    /// `x-kubernetes-list-map-keys`.
    pub fn map_keys(self) -> &'a [String] {
        self.find_extra(|extra| !extra.map_keys.is_empty()).map_or(&[], |extra| &extra.map_keys)
    }

    /// Whether an object or map is owned and applied as a whole.
    pub fn map_atomic(self) -> bool {
        self.find_extra(|extra| extra.map_atomic || extra.map_granular).is_some_and(|extra| extra.map_atomic)
    }

    /// How Go holds this field.
    pub fn presence(self) -> Presence {
        self.node().presence
    }

    /// The struct that Go decodes a free-form value as, if there is one.
    pub fn decoded_as(self) -> Option<View<'a>> {
        let id = self.find_extra(|extra| extra.decoded_as.is_some())?.decoded_as?;
        Some(self.arena.view(id))
    }

    /// The OpenAPI format.
    pub fn format(self) -> Format {
        self.chain().map(|node| node.format).find(|format| *format != Format::None).unwrap_or_default()
    }

    /// Whether `null` is a value, or stands for a zero value that Go writes.
    pub fn nullable(self) -> bool {
        self.presence().is_written() || self.chain().any(|node| node.nullable)
    }

    /// Whether unknown fields are kept.
    pub fn preserve_unknown(self) -> bool {
        self.chain().any(|node| node.preserve_unknown)
    }

    /// The named fields, if it is an object that has some.
    pub fn fields(self) -> &'a [Field] {
        match self.kind() {
            Kind::Object(fields) => fields,
            _ => &[],
        }
    }

    /// The schema of a field or of a map's entry.
    pub fn field(self, name: &str) -> Option<View<'a>> {
        match self.kind() {
            Kind::Object(fields) => find_field(fields, name).map(|field| self.arena.view(field.node)),
            Kind::Map(values) => Some(self.arena.view(*values)),
            _ => None,
        }
    }

    /// The schema of a list's items.
    pub fn items(self) -> Option<View<'a>> {
        match self.kind() {
            Kind::Array(items) => Some(self.arena.view(*items)),
            _ => None,
        }
    }
}

/// A shared arena that can be built lazily: a cluster may have many CRDs and use few of them.
#[derive(Clone)]
pub struct SharedArena(MaybeLazy);

type Build = Box<dyn FnOnce() -> Box<Arena> + Send>;

#[derive(Clone)]
enum MaybeLazy {
    Built(Arc<Arena>),
    /// Boxed, so that an arena that is never built takes little memory.
    Lazy(Arc<LazyLock<Box<Arena>, Build>>),
}

impl SharedArena {
    /// An arena that is built on first use.
    pub fn lazy(build: impl FnOnce() -> Arena + Send + 'static) -> SharedArena {
        let build: Build = Box::new(move || Box::new(build()));
        SharedArena(MaybeLazy::Lazy(Arc::new(LazyLock::new(build))))
    }

    /// Whether the arena has been built.
    pub fn is_built(&self) -> bool {
        match &self.0 {
            MaybeLazy::Built(_) => true,
            MaybeLazy::Lazy(arena) => LazyLock::get(arena).is_some(),
        }
    }
}

impl From<Arc<Arena>> for SharedArena {
    fn from(arena: Arc<Arena>) -> SharedArena {
        SharedArena(MaybeLazy::Built(arena))
    }
}

impl From<Arena> for SharedArena {
    fn from(arena: Arena) -> SharedArena {
        Arc::new(arena).into()
    }
}

impl Deref for SharedArena {
    type Target = Arena;

    fn deref(&self) -> &Arena {
        match &self.0 {
            MaybeLazy::Built(arena) => arena,
            MaybeLazy::Lazy(arena) => arena,
        }
    }
}

impl fmt::Debug for SharedArena {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = if self.is_built() { self.len() } else { 0 };
        out.debug_struct("SharedArena").field("nodes", &nodes).finish()
    }
}

/// A root in a shared arena: the schema of one kind.
#[derive(Clone, Debug)]
pub struct SchemaRef {
    /// The arena of the nodes.
    pub arena: SharedArena,
    /// The kind's own node.
    pub root: NodeId,
}

impl SchemaRef {
    /// A kind's schema by its definition's name.
    pub fn of(arena: &Arc<Arena>, definition: &str) -> Option<SchemaRef> {
        arena.definition(definition).map(|root| SchemaRef { arena: Arc::clone(arena).into(), root })
    }

    /// A schema that allows anything.
    pub fn any() -> SchemaRef {
        let mut arena = Arena::new();
        let root = arena.add(Node::of(Kind::Any));
        SchemaRef { arena: arena.into(), root }
    }

    /// A view of the root.
    pub fn view(&self) -> View<'_> {
        self.arena.view(self.root)
    }
}

/// Descriptions of nodes, for OpenAPI documents only.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Descriptions(pub BTreeMap<NodeId, Cow<'static, str>>);

impl Descriptions {
    /// The description of a node, or nothing.
    pub fn get(&self, id: NodeId) -> &str {
        self.0.get(&id).map_or("", |text| text)
    }
}
