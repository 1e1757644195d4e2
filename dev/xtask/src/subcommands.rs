//! A part of `cargo xtask ci layers`: no subcommand of `tenure` uses another, and the code that they share uses none.

use std::path::Path;

use crate::imports::{Sources, imports};
use crate::{Outcome, layers};

const FOLDER: &str = "tenure-cli/src";

pub(crate) fn main() -> Outcome {
    let mut sources = Sources::new();
    layers::read(FOLDER.as_ref(), "".as_ref(), &mut sources).map_err(|error| format!("{FOLDER}: {error}"))?;
    let mut faults = String::new();
    for import in imports(&sources)?.iter().filter(|import| !may_use(&import.from, &import.to)) {
        let (from, to) = (&sources[&import.from].file, &sources[&import.to].file);
        faults += &format!("{from}:{}: uses {} ({to})\n", import.line, import.path);
    }
    if !faults.is_empty() {
        return Err(
            faults + "  A subcommand and shared/ may only use their own folder and shared/. Move the code there."
        );
    }
    Ok(format!("{} files", sources.len()))
}

/// Whether one module may use another. The top of the crate and the list of subcommands may use all.
fn may_use(from: &Path, to: &Path) -> bool {
    let subcommand = from.ancestors().find(|module| module.parent() == Some("subcommands".as_ref()));
    to.starts_with("shared") || subcommand.map_or(!from.starts_with("shared"), |own| to.starts_with(own))
}

#[cfg(test)]
mod tests {
    use super::may_use;

    #[test]
    fn a_subcommand_uses_only_itself_and_the_shared_code() {
        for (from, to, is_allowed) in [
            ("subcommands/ui/view", "subcommands/ui", true),
            ("subcommands/ui", "shared/http", true),
            ("subcommands", "subcommands/ui", true),
            ("subcommands/ui/view", "subcommands/exporter/text", false),
            ("subcommands/ui", "args", false),
            ("shared/http", "subcommands/ui", false),
        ] {
            assert_eq!(may_use(from.as_ref(), to.as_ref()), is_allowed, "{from} uses {to}");
        }
    }
}
