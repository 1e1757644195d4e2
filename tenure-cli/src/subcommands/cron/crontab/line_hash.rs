//! Identifies a line by its work rather than by its name, so that machines notice if they name it differently.
//!
//! The hashes are stored, and only equal across versions if their inputs never change. They have 32 bits, so that they
//! reveal little about a secret in the line.

use std::collections::BTreeMap;
use std::path::Path;

use siphasher::sip::SipHasher13;

use super::job::{Job, Variable};

/// These differ between machines without changing the work.
const IGNORED_VARIABLES: [&str; 3] = ["MAILFROM", "MAILTO", "TENURE_STORE"];

/// `variables` are all those of the file.
pub(super) fn add_to(jobs: &mut [Job], variables: &[Variable]) {
    let mut of_variables = vec![0];
    for Variable { name, value } in variables {
        let above = of_variables[of_variables.len() - 1];
        let is_ignored = IGNORED_VARIABLES.contains(&name.as_str());
        of_variables.push(if is_ignored { above } else { hash(&[&above.to_string(), name, value]) });
    }

    // Nobody repeats a line within one file by mistyping its name.
    let mut repeats: BTreeMap<u64, u32> = BTreeMap::new();
    for job in jobs.iter_mut().filter(|job| !job.options.placement.is_each_host) {
        let file = Path::new(&job.file).file_name().unwrap_or_default().to_string_lossy();
        let app = job.app.as_deref().unwrap_or(&file);
        let variables = of_variables[job.variables.count_above].to_string();
        let on = job.options.placement.on.join(",");
        let line = hash(&[app, &job.when, &job.written_command, &job.input, &variables, &on]);

        let repeat = repeats.entry(line).or_default();
        *repeat += 1;
        job.line_hash = Some(hash(&[&line.to_string(), &repeat.to_string()]) as u32);
    }
}

fn hash(parts: &[&str]) -> u64 {
    SipHasher13::new().hash(parts.join("\0").as_bytes())
}
