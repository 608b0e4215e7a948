//! Finds public functions, methods, types and constants that only tests use, or nothing does.
//!
//! The compiler reports only unused private items. This test matches names across the workspace, so
//! it has no false positives, but misses an item that shares its name with a used one.
//!
//! `unused_items.txt` lists exceptions. An exception that is no longer needed also fails the test.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Attribute, Ident, Visibility};

const EXCEPTIONS: &str = "tests/unused_items.txt";
/// Tests whose references count as uses, because the lab's library exists for them.
const LAB_TESTS: [&str; 3] = ["e2e/tests/lab", "e2e/tests/released.rs", "e2e/tests/upgrade.rs"];

#[test]
#[ignore = "takes over a minute"]
fn each_public_item_is_used() {
    // Resolved at run time, because another clone that shares the cache may have built this binary.
    let here = std::env::current_dir().expect("cargo runs tests in the crate");
    let root = here.parent().expect("the crate lies in the workspace");
    let mut files = Vec::new();
    collect(root, &mut files);
    // These crates exist only for tests.
    for name in ["crates/fleet", "crates/fuzz", "crates/test-skip"] {
        files.retain(|file| !file.starts_with(root.join(name)));
    }
    let found = unused(root, &files);
    let list = fs::read_to_string(here.join(EXCEPTIONS)).expect("the list of exceptions");
    let tolerated: BTreeSet<String> =
        list.lines().filter(|l| !l.is_empty() && !l.starts_with('#')).map(str::to_owned).collect();

    let new: Vec<&str> = found.difference(&tolerated).map(String::as_str).collect();
    let needless: Vec<&str> = tolerated.difference(&found).map(String::as_str).collect();
    assert!(
        new.is_empty() && needless.is_empty(),
        "public items that nothing uses but their own definition and tests (remove them, or make \
         them private):\n{}\n\nlines of e2e/{EXCEPTIONS} that are no longer needed (remove them):\n{}\n",
        new.join("\n"),
        needless.join("\n")
    );
}

#[test]
fn uses_are_distinguished_from_definitions() {
    let dir = tempfile::tempdir().expect("a folder");
    let source = r#"
        pub struct Alone;
        impl Alone { pub fn new() -> Alone { Alone::new() } }
        pub struct Named;
        pub fn takes(_: &Named) {}
        pub const LIMIT: u32 = 1;
        pub fn recursive(n: u32) { if n < LIMIT { recursive(n) } }
        pub fn in_a_macro() {}
        pub fn in_a_test() {}
        pub fn imported() {}
        use self::imported as other;
        fn main() { takes; println!("{}", in_a_macro()); x.field; }
        impl Named { pub fn field(&self) {} pub fn called(&self) { self.called_here() } }
        #[cfg(test)] mod tests { fn test() { in_a_test(); x.called() } }
    "#;
    let path = dir.path().join("lib.rs");
    fs::write(&path, source).expect("a file");
    let expected =
        ["Alone", "Alone::new", "Named::called", "Named::field", "in_a_test", "recursive"];
    let expected = expected.map(|name| format!("lib.rs {name}"));
    assert_eq!(unused(dir.path(), &[path]), BTreeSet::from(expected));
}

/// The workspace's Rust sources.
fn collect(folder: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).expect("a readable folder").flatten() {
        let path = entry.path();
        let name = entry.file_name();
        if path.is_dir() {
            // Cargo marks only the build directories that it has created itself.
            let is_built = path.join("CACHEDIR.TAG").exists() || path.join("debug/build").exists();
            if !name.to_string_lossy().starts_with('.') && !is_built {
                collect(&path, files);
            }
        } else if path.extension().is_some_and(|e| e == "rs") {
            files.push(path);
        }
    }
}

/// `path name` of each public item that is not used.
fn unused(root: &Path, files: &[PathBuf]) -> BTreeSet<String> {
    let mut seen = Observations::default();
    for path in files {
        let text = fs::read_to_string(path).expect("a readable file");
        let file = syn::parse_file(&text).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        let mut reader = Reader { path, seen: &mut seen, within: Vec::new(), owner: None };
        reader.visit_file(&file);
    }
    let is_test = |path: &Path| {
        let inside = path.strip_prefix(root).unwrap_or(path);
        let in_tests = inside.iter().any(|part| part == "tests" || part == "tests.rs");
        (in_tests && !LAB_TESTS.iter().any(|tests| inside.starts_with(tests)))
            || seen.test_modules.iter().any(|module| path.with_extension("").starts_with(module))
    };
    let mut uses: HashMap<&str, Vec<&Use>> = HashMap::new();
    for one in seen.uses.iter().filter(|one| !is_test(&one.path)) {
        uses.entry(&one.name).or_default().push(one);
    }
    let is_used = |number: usize, item: &Item| {
        uses.get(item.name.as_str()).into_iter().flatten().any(|one| {
            let is_member = item.owner.is_some();
            !one.within.contains(&number)
                && (one.how == UseKind::Path || is_member == (one.how == UseKind::Call))
                && (is_member || one.owner.as_ref() != Some(&item.name))
        })
    };
    let items = seen.items.iter().enumerate();
    items
        .filter(|(number, item)| !is_test(&item.path) && !is_used(*number, item))
        .map(|(_, item)| {
            let path = item.path.strip_prefix(root).unwrap_or(&item.path).display();
            let owner = item.owner.as_ref().map(|o| format!("{o}::")).unwrap_or_default();
            format!("{path} {owner}{}", item.name)
        })
        .collect()
}

/// The definitions and uses found in all files.
#[derive(Default)]
struct Observations {
    items: Vec<Item>,
    uses: Vec<Use>,
    /// Files and folders, without an extension, of modules that are compiled for tests only.
    test_modules: Vec<PathBuf>,
}

/// A public item.
struct Item {
    path: PathBuf,
    name: String,
    /// For a method or associated constant, its type.
    owner: Option<String>,
}

/// An occurrence of a name outside definitions and imports.
struct Use {
    path: PathBuf,
    name: String,
    how: UseKind,
    /// Indices of the enclosing public items.
    within: Vec<usize>,
    /// The type of the enclosing `impl` block.
    owner: Option<String>,
}

/// How a used name is written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UseKind {
    /// A bare identifier, which cannot be a method.
    Alone,
    /// A method call, which can only refer to a method.
    Call,
    /// In a path, or in a macro, where it can be anything.
    Path,
}

/// Reads one file.
struct Reader<'a> {
    path: &'a Path,
    seen: &'a mut Observations,
    within: Vec<usize>,
    owner: Option<String>,
}

impl Reader<'_> {
    fn uses(&mut self, name: impl ToString, how: UseKind) {
        self.seen.uses.push(Use {
            path: self.path.to_owned(),
            name: name.to_string(),
            how,
            within: self.within.clone(),
            owner: self.owner.clone(),
        });
    }

    /// Visits an item and records it if it is public.
    fn item(&mut self, visibility: &Visibility, name: &Ident, read: impl FnOnce(&mut Self)) {
        if !matches!(visibility, Visibility::Public(_)) {
            return read(self);
        }
        let (path, name) = (self.path.to_owned(), name.to_string());
        self.within.push(self.seen.items.len());
        self.seen.items.push(Item { path, name, owner: self.owner.clone() });
        read(self);
        self.within.pop();
    }

    /// Records the names in a macro's or attribute's tokens. In strings, either all words count or
    /// only those in braces.
    fn tokens(&mut self, stream: TokenStream, all_words: bool) {
        let trees: Vec<TokenTree> = stream.into_iter().collect();
        let is_dot = |at: Option<usize>| {
            let tree = at.and_then(|at| trees.get(at));
            matches!(tree, Some(TokenTree::Punct(p)) if p.as_char() == '.')
        };
        for (at, tree) in trees.iter().enumerate() {
            match tree {
                TokenTree::Group(group) => self.tokens(group.stream(), all_words),
                // After a single dot, but not after a range's `..`.
                TokenTree::Ident(name)
                    if is_dot(at.checked_sub(1)) && !is_dot(at.checked_sub(2)) =>
                {
                    let is_call = match trees.get(at + 1) {
                        Some(TokenTree::Group(next)) => next.delimiter() == Delimiter::Parenthesis,
                        Some(TokenTree::Punct(next)) => next.as_char() == ':',
                        _ => false,
                    };
                    if is_call {
                        self.uses(name, UseKind::Call);
                    }
                }
                TokenTree::Ident(name) => self.uses(name, UseKind::Path),
                TokenTree::Literal(literal) => {
                    let text = literal.to_string();
                    let start = if all_words { &['"', ':', ' ', '.'][..] } else { &['{'][..] };
                    for part in text.split(start).skip(1) {
                        let is_word = |c: char| c.is_alphanumeric() || c == '_';
                        let end = part.find(|c| !is_word(c)).unwrap_or(part.len());
                        self.uses(&part[..end], UseKind::Path);
                    }
                }
                TokenTree::Punct(_) => {}
            }
        }
    }
}

/// Whether these attributes mark test-only code.
fn is_for_tests(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        let path = attribute.path();
        if path.is_ident("cfg") {
            let condition = attribute.meta.require_list().map(|list| list.tokens.to_string());
            return condition.is_ok_and(|text| text == "test" || text.starts_with("all (test"));
        }
        path.segments.last().is_some_and(|last| last.ident == "test")
    })
}

impl<'ast> Visit<'ast> for Reader<'_> {
    fn visit_item(&mut self, item: &'ast syn::Item) {
        let (attributes, public) = match item {
            syn::Item::Const(i) => (&i.attrs, Some((&i.vis, &i.ident))),
            syn::Item::Enum(i) => (&i.attrs, Some((&i.vis, &i.ident))),
            syn::Item::Fn(i) => (&i.attrs, Some((&i.vis, &i.sig.ident))),
            syn::Item::Static(i) => (&i.attrs, Some((&i.vis, &i.ident))),
            syn::Item::Struct(i) => (&i.attrs, Some((&i.vis, &i.ident))),
            syn::Item::Trait(i) => (&i.attrs, Some((&i.vis, &i.ident))),
            syn::Item::Type(i) => (&i.attrs, Some((&i.vis, &i.ident))),
            syn::Item::Union(i) => (&i.attrs, Some((&i.vis, &i.ident))),
            syn::Item::Impl(i) => (&i.attrs, None),
            syn::Item::Macro(i) => (&i.attrs, None),
            syn::Item::Mod(i) => (&i.attrs, None),
            _ => return visit::visit_item(self, item),
        };
        if is_for_tests(attributes) {
            if let syn::Item::Mod(module) = item {
                let stem = self.path.file_stem().unwrap_or_default();
                let is_root = stem == "lib" || stem == "main" || stem == "mod";
                let folder = if is_root {
                    self.path.with_file_name("")
                } else {
                    self.path.with_extension("")
                };
                self.seen.test_modules.push(folder.join(module.ident.to_string()));
            }
            return;
        }
        match public {
            Some((visibility, name)) => {
                self.item(visibility, name, |reader| visit::visit_item(reader, item));
            }
            None => visit::visit_item(self, item),
        }
    }

    fn visit_item_impl(&mut self, item: &'ast syn::ItemImpl) {
        let owner = match &*item.self_ty {
            syn::Type::Path(path) => path.path.segments.last().map(|last| last.ident.to_string()),
            _ => None,
        };
        let outer = std::mem::replace(&mut self.owner, owner);
        visit::visit_item_impl(self, item);
        self.owner = outer;
    }

    fn visit_impl_item(&mut self, item: &'ast syn::ImplItem) {
        let (attributes, visibility, name) = match item {
            syn::ImplItem::Fn(i) => (&i.attrs, &i.vis, &i.sig.ident),
            syn::ImplItem::Const(i) => (&i.attrs, &i.vis, &i.ident),
            _ => return visit::visit_impl_item(self, item),
        };
        if !is_for_tests(attributes) {
            self.item(visibility, name, |reader| visit::visit_impl_item(reader, item));
        }
    }

    /// An import counts as a use only if it renames the item.
    fn visit_item_use(&mut self, item: &'ast syn::ItemUse) {
        let mut trees = vec![&item.tree];
        while let Some(tree) = trees.pop() {
            match tree {
                syn::UseTree::Path(path) => trees.push(&path.tree),
                syn::UseTree::Group(group) => trees.extend(&group.items),
                syn::UseTree::Rename(rename) => self.uses(&rename.ident, UseKind::Path),
                syn::UseTree::Name(_) | syn::UseTree::Glob(_) => {}
            }
        }
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        let how = if path.segments.len() == 1 { UseKind::Alone } else { UseKind::Path };
        for segment in &path.segments {
            self.uses(&segment.ident, how);
        }
        visit::visit_path(self, path);
    }

    fn visit_expr_method_call(&mut self, call: &'ast syn::ExprMethodCall) {
        self.uses(&call.method, UseKind::Call);
        visit::visit_expr_method_call(self, call);
    }

    /// In a pattern a constant looks like a new variable.
    fn visit_pat_ident(&mut self, pattern: &'ast syn::PatIdent) {
        if pattern.ident.to_string().starts_with(char::is_uppercase) {
            self.uses(&pattern.ident, UseKind::Alone);
        }
        visit::visit_pat_ident(self, pattern);
    }

    fn visit_macro(&mut self, call: &'ast syn::Macro) {
        self.tokens(call.tokens.clone(), false);
        visit::visit_macro(self, call);
    }

    fn visit_attribute(&mut self, attribute: &'ast Attribute) {
        if let syn::Meta::List(list) = &attribute.meta {
            self.tokens(list.tokens.clone(), true);
        }
    }
}
