//! Finds the modules of a crate that import each other.
//!
//! A module counts as one unit with its submodules, so a cycle is always among modules that have the same parent. An
//! import counts against the module that defines the item, also if it goes through a re-export by name. The
//! names that a glob imports are not followed.

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The path of a module or an item, from the crate's root.
pub type ItemPath = Vec<String>;

/// The modules of one crate, and the paths that their code names.
#[derive(Default)]
pub struct Imports {
    modules: BTreeSet<ItemPath>,
    /// Each module's paths, made absolute. The paths of other crates are included, and lead to no module.
    paths: BTreeSet<(ItemPath, ItemPath)>,
    /// For each name that a `use` declares, the path that it stands for.
    aliases: BTreeMap<ItemPath, ItemPath>,
}

/// The code of one module imports an item of another.
pub struct Import {
    pub from: ItemPath,
    pub item: ItemPath,
}

impl Imports {
    /// Reads the crate whose root is `file`.
    pub fn read(file: &Path) -> Imports {
        let mut imports = Imports::default();
        imports.read_file(file, file.parent().unwrap(), &[]);
        imports
    }

    /// Returns each cycle, as the imports that form it. The imports of unit tests do not count.
    pub fn cycles(&self) -> Vec<Vec<Import>> {
        let mut edges: BTreeMap<(ItemPath, ItemPath), Vec<Import>> = BTreeMap::new();
        let is_in_test = |import: &Import| import.from.iter().any(|name| name.ends_with("tests"));
        for import in self.between_modules().filter(|import| !is_in_test(import)) {
            edges.entry(import.siblings().unwrap()).or_default().push(import);
        }
        let mut reaches: BTreeSet<(ItemPath, ItemPath)> = edges.keys().cloned().collect();
        for via in &self.modules {
            let sources = Vec::from_iter(reaches.iter().filter(|(_, to)| to == via).cloned());
            let targets = Vec::from_iter(reaches.iter().filter(|(from, _)| from == via).cloned());
            for (from, _) in sources {
                reaches.extend(targets.iter().map(|(_, to)| (from.clone(), to.clone())));
            }
        }
        let is_mutual = |a: &ItemPath, b: &ItemPath| {
            reaches.contains(&(a.clone(), b.clone())) && reaches.contains(&(b.clone(), a.clone()))
        };
        let mut cycles: BTreeMap<&ItemPath, Vec<Import>> = BTreeMap::new();
        for ((from, to), imports) in edges {
            if is_mutual(&from, &to) {
                let first_member = self.modules.iter().find(|module| is_mutual(module, &from)).unwrap();
                cycles.entry(first_member).or_default().extend(imports);
            }
        }
        cycles.into_values().collect()
    }

    /// Returns the imports that lead neither to an ancestor nor to a submodule of the importing module.
    pub fn between_modules(&self) -> impl Iterator<Item = Import> {
        let imports =
            self.paths.iter().map(|(from, path)| Import { from: from.clone(), item: self.resolve(path) });
        imports.filter(|import| import.siblings().is_some_and(|(_, to)| self.modules.contains(&to)))
    }

    /// Replaces each imported name in `path` with the path of its definition.
    fn resolve(&self, path: &[String]) -> ItemPath {
        let mut resolved = vec![];
        for segment in path {
            resolved.push(segment.clone());
            match self.aliases.get(&resolved) {
                Some(target) if !self.modules.contains(&resolved) && !target.starts_with(&resolved) => {
                    resolved = self.resolve(target);
                }
                _ => {}
            }
        }
        resolved
    }

    /// Reads `module` from `file`. Its submodules are in `dir`.
    fn read_file(&mut self, file: &Path, dir: &Path, module: &[String]) {
        self.read_tokens(std::fs::read_to_string(file).unwrap().parse().unwrap(), dir, module);
    }

    fn read_tokens(&mut self, tokens: TokenStream, dir: &Path, module: &[String]) {
        let tokens = Vec::from_iter(tokens);
        let mut rest = &tokens[..];
        while let [token, after @ ..] = rest {
            rest = match token {
                TokenTree::Ident(word) if word == "mod" => self.read_submodule(after, dir, module),
                TokenTree::Ident(word) if word == "use" => {
                    self.read_path(after, module.to_vec(), module, true)
                }
                TokenTree::Ident(_) if strip_separator(after).is_some() => {
                    self.read_path(rest, module.to_vec(), module, false)
                }
                TokenTree::Group(group) => {
                    self.read_tokens(group.stream(), dir, module);
                    after
                }
                _ => after,
            };
        }
    }

    /// Reads the declaration that follows `mod`, and returns the tokens after it.
    fn read_submodule<'a>(
        &mut self,
        tokens: &'a [TokenTree],
        dir: &Path,
        parent: &[String],
    ) -> &'a [TokenTree] {
        let name = tokens[0].to_string();
        let dir = dir.join(&name);
        let module = [parent, &[name]].concat();
        match &tokens[1] {
            TokenTree::Group(body) => self.read_tokens(body.stream(), &dir, &module),
            _ => {
                // A module with a `path` attribute has neither file. It belongs to another crate, or is generated.
                let files = [dir.with_extension("rs"), dir.join("mod.rs")];
                if let Some(file) = files.iter().find(|file| file.is_file()) {
                    self.read_file(file, &dir, &module);
                }
            }
        }
        self.modules.insert(module);
        &tokens[2..]
    }

    /// Reads a path, or the tree of a `use`, that continues `path`. Returns the tokens after it.
    fn read_path<'a>(
        &mut self,
        tokens: &'a [TokenTree],
        mut path: ItemPath,
        module: &[String],
        is_use: bool,
    ) -> &'a [TokenTree] {
        let mut rest = tokens;
        while let [TokenTree::Ident(segment), after @ ..] = rest {
            match segment.to_string().as_str() {
                "crate" => path.clear(),
                "super" => drop(path.pop()),
                "self" => {}
                name => path.push(name.into()),
            }
            let Some(next) = strip_separator(after) else {
                rest = after;
                break;
            };
            rest = next;
        }
        let name = match rest {
            _ if !is_use => None,
            [TokenTree::Group(group), after @ ..] if group.delimiter() == Delimiter::Brace => {
                let branches = Vec::from_iter(group.stream());
                for branch in
                    branches.split(|token| token.to_string() == ",").filter(|branch| !branch.is_empty())
                {
                    self.read_path(branch, path.clone(), module, true);
                }
                return after;
            }
            [TokenTree::Ident(word), name, ..] if word == "as" => Some(name.to_string()),
            [TokenTree::Punct(glob), ..] if glob.as_char() == '*' => None,
            _ => path.last().cloned(),
        };
        if let Some(name) = name {
            self.aliases.insert([module, &[name]].concat(), path.clone());
        }
        self.paths.insert((module.to_vec(), path));
        rest
    }
}

impl Import {
    /// Returns the importing and the imported side, each cut off just below their common ancestor.
    pub fn siblings(&self) -> Option<(ItemPath, ItemPath)> {
        let depth = self.from.iter().zip(&self.item).position(|(a, b)| a != b)?;
        Some((self.from[..=depth].to_vec(), self.item[..=depth].to_vec()))
    }
}

impl std::fmt::Display for Import {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} imports {}", self.from.join("::"), self.item.join("::"))
    }
}

/// Returns the tokens after a leading `::`.
fn strip_separator(tokens: &[TokenTree]) -> Option<&[TokenTree]> {
    match tokens {
        [TokenTree::Punct(a), TokenTree::Punct(b), rest @ ..] if a.as_char() == ':' && b.as_char() == ':' => {
            Some(rest)
        }
        _ => None,
    }
}
