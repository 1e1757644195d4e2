//! `cargo xtask compat api`: compiles the latest release's examples, and the Rust blocks of its manual and READMEs,
//! in a copy of this tree.

use std::fmt::Write;
use std::fs;
use std::path::Path;

use super::{FOLDER, failed, kept_features, mark_version, sources};
use crate::Outcome;
use crate::bugs::copy_tree;
use crate::releases::{LATEST, commit};
use crate::run::{cargo, command, run, stdout, target_folder};
use crate::workspace::LIBRARIES;

/// An upgrade step from the changelog, applied to one of the release's files.
struct Upgrade {
    file: &'static str,
    old: &'static str,
    new: &'static str,
}

/// The only changes that the release's programs may need. Empty this list after a release.
const UPGRADES: &[Upgrade] = &[Upgrade { file: "examples/Cargo.toml", old: "[\"sqlx-09\"]", new: "[\"sqlx\"]" }];

/// The blocks on these pages of a release's manual don't compile on their own. They're excerpts from the examples.
const EXCERPTS: [&str; 6] = ["orms.md", "protecting-writes.md", "recipes.md", "service.md", "sqlx.md", "testing.md"];

/// The examples that are workspaces of their own.
const WORKSPACES: [&str; 2] = ["examples", "examples/orm"];

pub(super) fn check() -> Outcome {
    let (old, copy) = (sources()?, Path::new(FOLDER).join("api"));
    let _ = fs::remove_dir_all(&copy);
    copy_tree(Path::new("."), &copy).map_err(failed)?;
    mark_version(&copy, "api")?;

    let pages = pages()?;
    for folder in LIBRARIES.map(|library| format!("{library}/examples")).into_iter().chain(["examples".to_owned()]) {
        fs::remove_dir_all(copy.join(&folder)).map_err(failed)?;
        copy_tree(&old.join(&folder), &copy.join(&folder)).map_err(failed)?;
    }
    for page in &pages {
        fs::create_dir_all(copy.join(page).with_file_name("")).map_err(failed)?;
        fs::copy(old.join(page), copy.join(page)).map_err(failed)?;
    }
    for upgrade in UPGRADES {
        upgrade.apply(&copy)?;
    }

    let mut libraries = Vec::new();
    let mut examples = 0;
    for library in LIBRARIES {
        libraries.push(format!("--package={library}"));
        libraries.extend(kept_features(library)?.iter().map(|feature| format!("--features={library}/{feature}")));
        for name in programs_in(&copy.join(library).join("examples"))? {
            libraries.push(format!("--example={name}"));
            examples += 1;
        }
    }
    let mut blocks = 0;
    for page in &pages {
        let (example, count) = write_blocks_as_example(&copy, page)?;
        libraries.push(format!("--example={example}"));
        blocks += count;
    }
    cargo_check(&copy, &libraries)?;

    for workspace in WORKSPACES.map(|workspace| copy.join(workspace)) {
        cargo_check(&workspace, &[])?;
        examples += programs_in(&workspace.join("src/bin"))?.len();
    }
    Ok(format!("{examples} examples and {blocks} blocks of {LATEST} compile, after {} upgrade steps", UPGRADES.len()))
}

impl Upgrade {
    fn apply(&self, tree: &Path) -> Result<(), String> {
        let path = tree.join(self.file);
        let text = fs::read_to_string(&path).unwrap_or_default();
        if !text.contains(self.old) {
            return Err(format!("{} of {LATEST} has no `{}`: remove that from UPGRADES", self.file, self.old));
        }
        fs::write(path, text.replace(self.old, self.new)).map_err(failed)
    }
}

fn cargo_check(workspace: &Path, args: &[String]) -> Result<(), String> {
    let mut check = cargo("check --quiet --keep-going --config profile.dev.debug=false");
    check.arg("--manifest-path").arg(workspace.join("Cargo.toml")).arg("--target-dir").arg(target_folder());
    run(check.args(args))
}

/// The names that cargo gives to the programs in a folder.
fn programs_in(folder: &Path) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        names.push(path.file_stem().unwrap_or_default().to_string_lossy().into_owned());
    }
    Ok(names)
}

/// The release's pages whose Rust blocks compile on their own.
fn pages() -> Result<Vec<String>, String> {
    let found = stdout(command("git").args(["grep", "--files-with-matches", "```rust", commit(LATEST), "--", "*.md"]))?;
    let paths = found.lines().filter_map(|line| Some(line.split_once(':')?.1));
    let has_excerpts = |path: &str| path.strip_prefix("docs/").is_some_and(|page| EXCERPTS.contains(&page));
    Ok(paths.filter(|path| !has_excerpts(path)).map(str::to_owned).collect())
}

/// Makes a page an example of the library that it belongs to. Returns the example's name and the number of blocks.
fn write_blocks_as_example(tree: &Path, page: &str) -> Result<(String, usize), String> {
    let blocks = rust_blocks(&fs::read_to_string(tree.join(page)).map_err(failed)?);
    let mut program = String::from("#![allow(warnings)]\nfn main() {}\n");
    for (number, block) in blocks.iter().enumerate() {
        // As in a doctest, a block may have both items and statements.
        let _ = writeln!(program, "fn block_{number}() {{\n{block}}}");
    }

    let library = LIBRARIES.into_iter().find(|library| Path::new(page).starts_with(library)).unwrap_or("tenure");
    let name = page.replace(['/', '.'], "-");
    fs::write(tree.join(library).join(format!("examples/{name}.rs")), program).map_err(failed)?;
    Ok((name, blocks.len()))
}

/// The code of a page's Rust blocks, including the lines that rustdoc hides.
fn rust_blocks(page: &str) -> Vec<String> {
    let mut blocks = Vec::new();
    let mut lines = page.lines().map(str::trim_start);
    while lines.any(|line| line.starts_with("```rust")) {
        let code = lines.by_ref().take_while(|line| *line != "```");
        blocks.push(code.flat_map(|line| [line.strip_prefix("# ").unwrap_or(line), "\n"]).collect());
    }
    blocks
}

#[cfg(test)]
mod tests {
    use super::rust_blocks;

    #[test]
    fn the_rust_blocks_of_a_page_are_found_with_their_hidden_lines() {
        let page = "# Title\n```rust\n#[test]\n# a();\n```\n```sh\nb\n```\n* Item\n  ```rust,no_run\n  c();\n  ```\n";
        assert_eq!(rust_blocks(page), ["#[test]\na();\n", "c();\n"]);
    }
}
