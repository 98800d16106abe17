//! The sources of the core and the node follow the layers that this file lists.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Returns the code of a file, without comments and tests.
fn code_of(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap();
    let lines = text.lines().take_while(|line| *line != "mod tests {");
    Vec::from_iter(lines.map(str::trim).filter(|line| !line.starts_with("//"))).join(" ")
}

/// Returns the code of each file of a module. The path has no extension.
fn files_of(module: &Path) -> Vec<(PathBuf, String)> {
    let (mut paths, mut files) = (
        vec![module.with_extension("rs"), module.to_owned()],
        Vec::new(),
    );
    while let Some(path) = paths.pop() {
        if let Ok(entries) = path.read_dir() {
            paths.extend(entries.map(|entry| entry.unwrap().path()));
        } else if path.exists()
            && path.extension().is_some_and(|it| it == "rs")
            && !path.ends_with("tests.rs")
        {
            files.push((path.clone(), code_of(&path)));
        }
    }
    assert!(!files.is_empty(), "{} does not exist", module.display());
    files
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    words.filter(|word| !word.is_empty())
}

/// Returns the names that follow `prefix` in a path, or in the braces of a `use`.
fn names_after<'a>(code: &'a str, prefix: &str) -> Vec<&'a str> {
    let mut names = Vec::new();
    // Public paths of earlier releases and links in the documentation may lead upwards.
    let is_exempt = |statement: &&str| {
        [
            "#[doc(hidden)] pub use",
            "#[doc(inline)] pub use",
            "#[cfg(doc)] use",
        ]
        .iter()
        .any(|it| statement.contains(it))
    };
    for statement in code.split(';').filter(|statement| !is_exempt(statement)) {
        for rest in statement.split(prefix).skip(1) {
            match rest.strip_prefix('{') {
                Some(group) => names.extend(group.split(',').filter_map(|path| words(path).next())),
                None => names.extend(words(rest).next()),
            }
        }
    }
    names
}

/// Returns the position of the module that defines a name. `root` has the modules, and can export the name from one of them.
fn layer_of(name: &str, layers: &[&str], root: &str) -> Option<usize> {
    layers.iter().position(|layer| *layer == name).or_else(|| {
        let exports = root.split(';').filter_map(|it| it.split_once("use self::"));
        let mut paths = exports.map(|(_, path)| Vec::from_iter(words(path)));
        let path = paths.find(|path| path[1..].contains(&name))?;
        layer_of(path[0], layers, root)
    })
}

/// Checks that each module of a root file uses only those that are declared before it.
#[track_caller]
fn assert_layered(root_file: &str, prefix: &str) {
    let (path, mut count) = (source(root_file), 0);
    let root = code_of(&path);
    let declarations = root
        .split(';')
        .filter_map(|it| Some(it.rsplit_once("mod ")?.1));
    let layers = Vec::from_iter(declarations);
    for (index, layer) in layers.iter().enumerate() {
        for (file, code) in files_of(&path.with_file_name(layer)) {
            for name in names_after(&code, prefix) {
                let used = layer_of(name, &layers, &root);
                assert!(
                    used <= Some(index),
                    "{} uses {name}, which is above it",
                    file.display()
                );
                count += usize::from(used.is_some());
            }
        }
    }
    assert!(count > 100, "only {count} uses were found");
}

#[test]
fn no_directory_of_the_core_uses_one_above_it() {
    assert_layered("src/lib.rs", "crate::");
}

#[test]
fn no_part_of_the_cluster_uses_one_above_it() {
    assert_layered("src/cluster/mod.rs", "crate::cluster::");
    // These paths would hide a use from the check.
    for (file, code) in files_of(&source("src/cluster")) {
        assert!(
            !code.contains("super::super") && !names_after(&code, "crate::").contains(&"Cluster"),
            "{}",
            file.display()
        );
    }
}

#[test]
fn no_directory_of_the_node_uses_one_above_it() {
    assert_layered("../arpanet-node/src/lib.rs", "crate::");
}

#[test]
fn only_the_cluster_has_methods_in_more_than_five_files() {
    let mut files_by_type = BTreeMap::<String, Vec<PathBuf>>::new();
    for (file, code) in files_of(&source("src")) {
        let heads = code
            .split("impl")
            .skip(1)
            .filter_map(|rest| Some(rest.split_once(" {")?.0));
        let heads = heads.map(|head| Vec::from_iter(words(head).filter(|word| word.len() > 1)));
        for head in heads.filter(|head| head.len() == 1 && head[0] != "Cluster") {
            let files = files_by_type.entry(head[0].to_owned()).or_default();
            files.extend((!files.contains(&file)).then(|| file.clone()));
        }
    }
    assert!(files_by_type["Allocator"].len() > 1);
    files_by_type.retain(|_, files| files.len() > 5);
    assert_eq!(files_by_type, BTreeMap::new());
}

#[test]
fn the_cluster_logic_knows_no_conventions_of_the_endpoint() {
    for (file, code) in files_of(&source("src/cluster")) {
        for text in ["conventions", "Suffix", "compose", "INVENTORY"] {
            assert!(!code.contains(text), "{} has {text}", file.display());
        }
    }
}
