//! Gathers the licenses of the code in the static binary or a wheel. Most of them demand that their text comes with it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::run::{cargo, output, read};

/// Where Debian has the license of musl.
const MUSL: &str = "/usr/share/doc/musl/copyright";

/// Lists the crates that cargo links with the arguments `selection`, and then the texts of their licenses, each once.
pub(crate) fn text(selection: &str, target: &str) -> Result<String, String> {
    let ask = |args: String| output(cargo(&args).arg("--quiet")).ok_or(format!("`cargo {args}` failed"));
    let linked = ask(format!("tree {selection} --target {target} --edges normal,no-proc-macro --prefix none"))?;
    let all = ask(format!("metadata --locked --all-features --format-version 1 --filter-platform {target}"))?;
    let all: Value = serde_json::from_str(&all).map_err(|error| format!("cannot read cargo's metadata: {error}"))?;
    let mut list = "tenure contains this code.\n\n".to_owned();
    list += "tenure: MIT OR Apache-2.0\nthe standard library of Rust: MIT OR Apache-2.0\n";
    let mut texts = BTreeMap::<String, Vec<String>>::new();
    for file in ["LICENSE-MIT", "LICENSE-APACHE"] {
        texts.insert(read(file)?, vec!["tenure".to_owned()]);
    }
    if target.ends_with("musl") {
        list += "musl: MIT\n";
        let musl = read(MUSL).unwrap_or_else(|_| "See the file COPYRIGHT in the sources of musl.".to_owned());
        texts.insert(musl, vec!["musl".to_owned()]);
    }
    for package in all["packages"].as_array().into_iter().flatten() {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        let name = format!("{} v{}", field("name"), field("version"));
        // cargo names no `source` for this workspace's crates, whose licenses were added above.
        if !field("source").is_empty() && linked.lines().any(|line| line.split(" (").next() == Some(&name)) {
            list += &format!("{name}: {} {}\n", field("license"), field("repository"));
            for text in texts_in(&Path::new(field("manifest_path")).with_file_name("")) {
                texts.entry(text).or_default().push(name.clone());
            }
        }
    }
    Ok(texts.iter().fold(list, |all, (text, names)| format!("{all}\n==== {}\n\n{text}\n", names.join(", "))))
}

/// Also searches the subfolders, where crates keep the licenses of code that they have taken from others.
fn texts_in(folder: &Path) -> BTreeSet<String> {
    let mut texts = BTreeSet::new();
    for file in fs::read_dir(folder).into_iter().flatten().flatten() {
        let name = file.file_name().to_string_lossy().to_uppercase();
        if file.path().is_dir() {
            texts.extend(texts_in(&file.path()));
        } else if ["LICEN", "COPYING", "COPYRIGHT", "NOTICE"].iter().any(|start| name.starts_with(start)) {
            texts.extend(fs::read(file.path()).map(|text| String::from_utf8_lossy(&text).into_owned()));
        }
    }
    texts
}

#[cfg(test)]
mod tests {
    use std::fs;

    #[test]
    fn the_licenses_of_subfolders_are_found_once_each() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("src")).unwrap();
        for (file, text) in [("LICENSE", "a"), ("src/COPYING", "a"), ("src/License.txt", "b"), ("src/lib.rs", "c")] {
            fs::write(folder.path().join(file), text).unwrap();
        }
        assert_eq!(Vec::from_iter(super::texts_in(folder.path())), ["a", "b"]);
    }
}
