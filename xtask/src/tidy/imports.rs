//! The import graph between the modules of a crate that have the same parent, read from its source. Test code is left out.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use proc_macro2::{TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Attribute, Item, UseTree};

/// The node for the items that `lib.rs` or `main.rs` defines itself.
pub const ROOT: &str = "crate";

/// For each module, the siblings that it imports, each with the first place that does so. A nested module is `parent::child`.
pub type Graph = BTreeMap<String, BTreeMap<String, String>>;

/// Reads a file, or returns `None` if there is none.
pub type Reader<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// Builds the graph of the crate whose root file is `root`.
pub fn graph(root: &Path, read: Reader<'_>) -> Result<Graph> {
    let mut collector = Collector { read, module: Vec::new(), file: root.into(), found: Found::default() };
    collector.visit_source(root.into())?;
    let Found { names, references, modules, nested_references, error } = collector.found;
    if let Some(error) = error {
        return Err(error);
    }
    let mut graph = Graph::new();
    for (from, name, place) in references {
        // A re-export counts as an import of the module that it comes from.
        let mut to = names.get(&name).map(String::as_str).or((name == "*").then_some(ROOT));
        if let Some(source) = to.filter(|source| *source != ROOT) {
            to = names.get(source).filter(|module| *module == source).map(String::as_str);
        }
        if let Some(to) = to.filter(|to| *to != from) {
            graph.entry(from).or_default().entry(to.to_owned()).or_insert(place);
        }
    }

    for (from, to, place) in nested_references {
        if modules.contains(&to) {
            graph.entry(from).or_default().entry(to).or_insert(place);
        }
    }
    Ok(graph)
}

#[derive(Default)]
struct Found {
    /// Names in the crate root, with the first segment of the path that they come from.
    names: BTreeMap<String, String>,
    /// Importing top-level module, name in the crate root, and file and line.
    references: Vec<(String, String, String)>,
    modules: BTreeSet<String>,
    /// Importing module, the name in its parent, and file and line.
    nested_references: Vec<(String, String, String)>,
    error: Option<anyhow::Error>,
}

struct Collector<'a> {
    read: Reader<'a>,
    module: Vec<String>,
    file: PathBuf,
    found: Found,
}

impl Collector<'_> {
    fn visit_source(&mut self, file: PathBuf) -> Result<()> {
        let text = (self.read)(&file).with_context(|| format!("cannot read {}", file.display()))?;
        let parsed = syn::parse_file(&text).with_context(|| format!("cannot parse {}", file.display()))?;
        let outer = std::mem::replace(&mut self.file, file);
        self.visit_file(&parsed);
        self.file = outer;
        Ok(())
    }

    /// The file of the module that has just been entered.
    fn module_file(&self) -> PathBuf {
        let mut path: PathBuf =
            self.file.ancestors().find(|path| path.ends_with("src")).unwrap_or(Path::new("")).into();
        path.extend(&self.module);
        let nested = path.join("mod.rs");
        if (self.read)(&nested).is_some() { nested } else { path.with_extension("rs") }
    }

    /// Records a path that leaves the current module below the top level.
    fn nested_reference(&mut self, path: &[String], supers: usize, line: usize) {
        let target = match self.module.len().checked_sub(supers) {
            _ if path.first().is_some_and(|first| first == "crate") => path[1..].to_vec(),
            Some(kept) if supers > 0 => [&self.module[..kept], &path[supers..]].concat(),
            _ => return,
        };

        let common = self.module.iter().zip(&target).take_while(|(own, other)| own == other).count();
        if common > 0 && common < self.module.len().min(target.len()) {
            let [from, to] = [&self.module, &target].map(|module| module[..=common].join("::"));
            self.found.nested_references.push((from, to, format!("{}:{line}", self.file.display())));
        }
    }

    /// Records a path if it starts in the crate root or in an enclosing module.
    fn reference(&mut self, path: &[String], line: usize) {
        let supers = path.iter().take_while(|segment| *segment == "super").count();
        self.nested_reference(path, supers, line);

        let name = match path.first().map(String::as_str) {
            Some("crate") => path.get(1),
            Some("self") if self.module.is_empty() => path.get(1),
            _ if supers == self.module.len() => path.get(supers),
            _ => None,
        };
        if let Some(name) = name {
            let from = self.module.first().map_or(ROOT, String::as_str).to_owned();
            self.found.references.push((from, name.clone(), format!("{}:{line}", self.file.display())));
        }
    }

    fn visit_use(&mut self, tree: &UseTree, path: &mut Vec<String>, line: usize) {
        let (last, name) = match tree {
            UseTree::Path(inner) => {
                path.push(inner.ident.to_string());
                self.visit_use(&inner.tree, path, line);
                path.pop();
                return;
            }
            UseTree::Group(group) => return group.items.iter().for_each(|it| self.visit_use(it, path, line)),
            UseTree::Name(leaf) => (leaf.ident.to_string(), leaf.ident.to_string()),
            UseTree::Rename(leaf) => (leaf.ident.to_string(), leaf.rename.to_string()),
            UseTree::Glob(_) => ("*".to_owned(), "*".to_owned()),
        };
        let full = [path.as_slice(), &[last]].concat();
        if !self.module.is_empty() {
            self.reference(&full, line);
        } else if let Some(source) = full.iter().find(|segment| !matches!(segment.as_str(), "crate" | "self"))
        {
            self.found.names.entry(name).or_insert(source.clone());
        }
    }

    /// Finds paths in the arguments of a macro, which syn does not parse.
    fn visit_tokens(&mut self, tokens: TokenStream) {
        let mut path = Vec::new();
        let mut colons = 0;
        for token in tokens {
            match &token {
                TokenTree::Punct(punct) if punct.as_char() == ':' => {
                    colons += 1;
                    continue;
                }
                TokenTree::Ident(ident) if colons == 2 => {
                    path.push(ident.to_string());
                    self.reference(&path, ident.span().start().line);
                }
                TokenTree::Ident(ident) => path = vec![ident.to_string()],
                TokenTree::Group(group) => self.visit_tokens(group.stream()),
                _ => path.clear(),
            }
            colons = 0;
        }
    }
}

fn is_test(attributes: &[Attribute]) -> bool {
    attributes
        .iter()
        .filter_map(|attribute| attribute.meta.require_list().ok())
        .any(|list| list.path.is_ident("cfg") && list.tokens.to_string() == "test")
}

/// An item's attributes, and its name if other modules can refer to it.
fn describe(item: &Item) -> (&[Attribute], Option<&syn::Ident>) {
    match item {
        Item::Const(item) => (&item.attrs, Some(&item.ident)),
        Item::Enum(item) => (&item.attrs, Some(&item.ident)),
        Item::Fn(item) => (&item.attrs, Some(&item.sig.ident)),
        Item::Static(item) => (&item.attrs, Some(&item.ident)),
        Item::Struct(item) => (&item.attrs, Some(&item.ident)),
        Item::Trait(item) => (&item.attrs, Some(&item.ident)),
        Item::Type(item) => (&item.attrs, Some(&item.ident)),
        Item::Impl(item) => (&item.attrs, None),
        Item::Mod(item) => (&item.attrs, None),
        Item::Use(item) => (&item.attrs, None),
        _ => (&[], None),
    }
}

impl<'ast> Visit<'ast> for Collector<'_> {
    fn visit_item(&mut self, item: &'ast Item) {
        let (attributes, name) = describe(item);
        if is_test(attributes) {
            return;
        }
        if let Some(name) = name.filter(|_| self.module.is_empty()) {
            self.found.names.entry(name.to_string()).or_insert(ROOT.to_owned());
        }
        visit::visit_item(self, item);
    }

    fn visit_impl_item_fn(&mut self, function: &'ast syn::ImplItemFn) {
        if !is_test(&function.attrs) {
            visit::visit_impl_item_fn(self, function);
        }
    }

    fn visit_item_mod(&mut self, module: &'ast syn::ItemMod) {
        let name = module.ident.to_string();
        if self.module.is_empty() {
            self.found.names.insert(name.clone(), name.clone());
        }
        self.module.push(name);
        self.found.modules.insert(self.module.join("::"));
        if module.content.is_some() {
            visit::visit_item_mod(self, module);
        } else if let Err(error) = self.visit_source(self.module_file()) {
            self.found.error.get_or_insert(error);
        }
        self.module.pop();
    }

    fn visit_item_use(&mut self, item: &'ast syn::ItemUse) {
        self.visit_use(&item.tree, &mut Vec::new(), item.use_token.span.start().line);
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        let segments: Vec<_> = path.segments.iter().map(|segment| segment.ident.to_string()).collect();
        // A lone name in the root may be a local variable that is named like a module.
        let is_local = segments.len() == 1 && segments[0].starts_with(char::is_lowercase);
        if let Some(first) = path.segments.first().filter(|_| !is_local) {
            self.reference(&segments, first.ident.span().start().line);
        }
        visit::visit_path(self, path);
    }

    fn visit_visibility(&mut self, _: &'ast syn::Visibility) {}

    fn visit_macro(&mut self, call: &'ast syn::Macro) {
        self.visit_path(&call.path);
        self.visit_tokens(call.tokens.clone());
    }
}
