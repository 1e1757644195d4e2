//! Which file of a crate uses an item of which other file. `layers.rs` checks the result.
//!
//! It reads the sources with `syn` and follows each path to the file that defines the item, through re-exports. Code for
//! tests, models and documentation is left out. It does not see items that a macro defines.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::mem::{replace, take};
use std::path::{Path, PathBuf};

use proc_macro2::{Spacing, Span, TokenStream, TokenTree};
use quote::ToTokens;
use syn::parse::{ParseStream, Parser};
use syn::punctuated::Punctuated;
use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Attribute, ImplItem, Item, ItemMod, ItemUse, LitStr, Macro, Meta, Token, UseTree};

/// The files of a crate by their module: `src/hold/guard.rs` is `hold/guard`, `src/lib.rs` is the empty path.
pub(crate) type Sources = BTreeMap<PathBuf, Source>;

pub(crate) struct Source {
    pub(crate) file: String,
    pub(crate) text: String,
}

/// One file uses an item of another. Both are named by their module.
#[derive(Debug)]
pub(crate) struct Import {
    pub(crate) from: PathBuf,
    pub(crate) to: PathBuf,
    pub(crate) line: usize,
    /// As it is written in the code.
    pub(crate) path: String,
}

/// The imports between the files of a crate, each item once for each file that uses it.
pub(crate) fn imports(sources: &Sources) -> Result<Vec<Import>, String> {
    let mut reader = Reader { unread: vec![PathBuf::new()], ..Reader::default() };
    while let Some(module) = reader.unread.pop() {
        let source = sources.get(&module).ok_or_else(|| format!("there is no file for module {}", module.display()))?;
        let file = syn::parse_file(&source.text).map_err(|error| format!("{}: {error}", source.file))?;
        reader.module = module;
        reader.names();
        reader.visit_file(&file);
    }
    // A module within a file belongs to that file.
    let file_of = |module: &Path| module.ancestors().find(|module| sources.contains_key(*module)).map(Path::to_owned);
    let (mut imports, mut seen) = (Vec::new(), HashSet::new());
    for Mention { module, path, line } in &reader.mentions {
        let Some((home, item)) = reader.definition(module, path, &mut HashSet::new()) else { continue };
        let (Some(from), Some(to)) = (file_of(module), file_of(&home)) else { continue };
        if from != to && seen.insert((from.clone(), home, item)) {
            imports.push(Import { from, to, line: *line, path: path.join("::") });
        }
    }
    imports.sort_by(|a, b| (&a.from, a.line).cmp(&(&b.from, b.line)));
    Ok(imports)
}

/// Names that a module defines, and those that it imports.
#[derive(Default)]
struct Module {
    defined: HashSet<String>,
    imported: HashMap<String, Vec<String>>,
    globs: Vec<Vec<String>>,
}

/// A path somewhere in the code of `module`.
struct Mention {
    module: PathBuf,
    path: Vec<String>,
    line: usize,
}

#[derive(Default)]
struct Reader {
    unread: Vec<PathBuf>,
    /// The module that is being read.
    module: PathBuf,
    modules: HashMap<PathBuf, Module>,
    mentions: Vec<Mention>,
}

impl Reader {
    /// The module that defines what `path` means within `module`, and the item's name there. `None` for a module, for
    /// a local name and for a path to another crate.
    fn definition(
        &self,
        module: &Path,
        path: &[String],
        seen: &mut HashSet<(PathBuf, String)>,
    ) -> Option<(PathBuf, String)> {
        let (name, rest) = path.split_first()?;
        let child = module.join(name);
        match name.as_str() {
            "crate" => return self.definition(Path::new(""), rest, seen),
            "self" => return self.definition(module, rest, seen),
            "super" => return self.definition(module.parent()?, rest, seen),
            _ if !rest.is_empty() && self.modules.contains_key(&child) => return self.definition(&child, rest, seen),
            _ => {}
        }
        let names = self.modules.get(module)?;
        let here = (module.to_owned(), name.clone());
        if name == "*" || names.defined.contains(name) {
            return Some(here);
        }
        // Two modules may import all of each other.
        if !seen.insert(here.clone()) {
            return None;
        }
        match names.imported.get(name) {
            // What comes from another crate counts as defined here.
            Some(import) => self.definition(module, &[import, rest].concat(), seen).or(Some(here)),
            None => names.globs.iter().find_map(|glob| self.definition(module, &[glob, path].concat(), seen)),
        }
    }

    fn names(&mut self) -> &mut Module {
        self.modules.entry(self.module.clone()).or_default()
    }

    fn mention(&mut self, path: Vec<String>, at: Span) {
        self.mentions.push(Mention { module: self.module.clone(), path, line: at.start().line });
    }

    fn read_use(&mut self, tree: &UseTree, mut path: Vec<String>) {
        let (item, name) = match tree {
            UseTree::Path(tree) => {
                path.push(tree.ident.to_string());
                return self.read_use(&tree.tree, path);
            }
            UseTree::Group(group) => return group.items.iter().for_each(|tree| self.read_use(tree, path.clone())),
            UseTree::Glob(glob) => {
                self.names().globs.push(path.clone());
                path.push("*".to_owned());
                return self.mention(path, glob.star_token.span());
            }
            UseTree::Name(tree) if tree.ident == "self" => (&tree.ident, path.last().cloned().unwrap_or_default()),
            UseTree::Name(tree) => (&tree.ident, tree.ident.to_string()),
            UseTree::Rename(tree) => (&tree.ident, tree.rename.to_string()),
        };
        path.push(item.to_string());
        self.names().imported.insert(name, path.clone());
        self.mention(path, item.span());
    }

    /// Finds the paths in a macro's tokens, which are not yet code.
    fn read_tokens(&mut self, tokens: TokenStream) {
        let (mut path, mut end, mut goes_on) = (Vec::new(), Span::call_site(), false);
        for token in tokens {
            match token {
                // The first colon of `::`.
                TokenTree::Punct(mark) if mark.as_char() == ':' => goes_on |= mark.spacing() == Spacing::Joint,
                TokenTree::Ident(ident) => {
                    if !goes_on {
                        self.mention(take(&mut path), end);
                    }
                    path.push(ident.to_string());
                    (end, goes_on) = (ident.span(), false);
                }
                TokenTree::Group(group) => self.read_tokens(group.stream()),
                // As in `#[serde(with = "crate::codec")]`.
                TokenTree::Literal(text) if text.to_string().starts_with("\"crate::") => {
                    let path = LitStr::new(text.to_string().trim_matches('"'), text.span());
                    self.read_tokens(path.parse().unwrap_or_default());
                }
                _ => goes_on = false,
            }
        }
        self.mention(path, end);
    }
}

impl<'ast> Visit<'ast> for Reader {
    fn visit_item(&mut self, item: &'ast Item) {
        if !is_built(item) {
            return;
        }
        if let Item::Const(syn::ItemConst { ident, .. })
        | Item::Enum(syn::ItemEnum { ident, .. })
        | Item::Fn(syn::ItemFn { sig: syn::Signature { ident, .. }, .. })
        | Item::Macro(syn::ItemMacro { ident: Some(ident), .. })
        | Item::Static(syn::ItemStatic { ident, .. })
        | Item::Struct(syn::ItemStruct { ident, .. })
        | Item::Trait(syn::ItemTrait { ident, .. })
        | Item::Type(syn::ItemType { ident, .. }) = item
        {
            self.names().defined.insert(ident.to_string());
        }
        visit::visit_item(self, item);
    }

    fn visit_impl_item(&mut self, item: &'ast ImplItem) {
        if is_built(item) {
            visit::visit_impl_item(self, item);
        }
    }

    fn visit_item_mod(&mut self, item: &'ast ItemMod) {
        let module = self.module.join(item.ident.to_string());
        if item.content.is_none() {
            return self.unread.push(module);
        }
        let outer = replace(&mut self.module, module);
        self.names();
        visit::visit_item_mod(self, item);
        self.module = outer;
    }

    fn visit_item_use(&mut self, item: &'ast ItemUse) {
        self.read_use(&item.tree, Vec::new());
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        if let (None, Some(last)) = (path.leading_colon, path.segments.last()) {
            self.mention(path.segments.iter().map(|part| part.ident.to_string()).collect(), last.ident.span());
        }
        visit::visit_path(self, path);
    }

    fn visit_macro(&mut self, call: &'ast Macro) {
        self.read_tokens(call.to_token_stream());
    }

    fn visit_attribute(&mut self, attribute: &'ast Attribute) {
        if !attribute.path().is_ident("doc") {
            self.read_tokens(attribute.meta.to_token_stream());
        }
    }
}

/// Whether an item is part of a build that is neither for tests or models nor for documentation.
fn is_built(item: &impl ToTokens) -> bool {
    let attributes = |input: ParseStream<'_>| {
        let attributes = input.call(Attribute::parse_outer)?;
        input.parse::<TokenStream>()?;
        Ok(attributes)
    };
    let attributes = attributes.parse2(item.to_token_stream()).unwrap_or_default();
    attributes.iter().filter(|attribute| attribute.path().is_ident("cfg")).all(|cfg| can_hold(&cfg.meta))
}

/// Whether a condition can hold in such a build. A `not(…)` counts as one that can.
fn can_hold(condition: &Meta) -> bool {
    let Meta::List(list) = condition else {
        return !["test", "loom", "doc", "doctest"].iter().any(|name| condition.path().is_ident(name));
    };
    let parts = list.parse_args_with(Punctuated::<Meta, Token![,]>::parse_terminated).unwrap_or_default();
    match condition.path() {
        path if path.is_ident("not") => true,
        path if path.is_ident("any") => parts.iter().any(can_hold),
        _ => parts.iter().all(can_hold),
    }
}
