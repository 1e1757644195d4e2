//! Parses a user crontab into jobs, without needing a store.
//!
//! `parser.rs` turns lines into the jobs defined in `job.rs`. `line.rs` handles line syntax, `options.rs` the comment
//! above a job, `name.rs` default names, `repeats.rs` lines that share a default name, and `label.rs` the part of a
//! command that gets stored. `placement.rs` says which machines run a line, and `pipelines.rs` which jobs it follows.
//! `mistakes.rs` finds the errors that only affect their own line, and `habits/` warns about jobs that work under cron but
//! not under tenure.

mod habits;
mod job;
mod label;
mod line;
mod line_hash;
mod mistakes;
mod name;
mod options;
mod parser;
mod pipelines;
mod placement;
mod release;
mod repeats;
mod substitutions;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use serde_json::{Value, json};
use siphasher::sip::SipHasher13;

use self::habits::shell::features::Features;
use self::job::Variable;
pub(super) use self::job::{DEFAULT_SHELL, Job, Namesake};
pub(super) use self::options::Options;
pub(super) use self::parser::StoreVariable;
use self::parser::{Parser, Warning};
pub(super) use self::placement::parse_tag;
use super::{Cron, parse_app};
use crate::shared::exit::{Failure, Result};
use crate::shared::output::{count, truncate_long_words};
use crate::shared::process::folder;

/// In bytes.
const FILE_MAX: u64 = 1 << 20;
/// With this many errors, the file probably isn't a crontab, so we give up.
const ERRORS_MAX: usize = 20;

pub(super) struct Crontab {
    pub(super) jobs: Vec<Job>,
    /// The lines with a mistake.
    pub(super) withheld: Vec<Job>,
    /// The crontab's path as it was given.
    file: String,
    pub(super) store: Option<StoreVariable>,
    /// Whether TENURE_STORE is set but empty for some job. Such a value is not in `store`.
    pub(super) has_empty_store: bool,
    /// The lines with a warning that makes `--check` fail.
    pub(super) faulty_lines: BTreeSet<usize>,
    pub(super) identity: Identity,
    /// The options for a line without a comment.
    pub(super) daemon_options: Options,
}

/// Which file was read, and where.
#[derive(Clone)]
pub(super) struct Identity {
    /// The host name that's appended to `--each-host` jobs.
    pub(super) host: String,
    pub(super) app: Option<String>,
    pub(super) digest: String,
}

impl Crontab {
    pub(super) fn store_url(&self) -> Option<String> {
        self.store.as_ref().map(|store| store.url.clone())
    }

    /// Treats the mistakes like any other errors.
    pub(super) fn reject_mistakes(&self, report: Report<'_>) -> Result<()> {
        fail_if_any(&errors_for_mistakes(&self.withheld), &self.file, report)
    }
}

fn errors_for_mistakes(jobs: &[Job]) -> Vec<String> {
    let error_of = |job: &Job| Some(format!("{}:{}: {}", job.file, job.line, job.mistake.as_ref()?.message));
    jobs.iter().filter_map(error_of).take(ERRORS_MAX).collect()
}

/// Receives a message both as a JSON event and as text.
pub(super) type Report<'a> = &'a dyn Fn(&Value, &str);

/// Parses the crontab, passing each warning to `report`. Fails if the file has any errors besides mistakes.
///
/// `root` is the CLI's clap definition, used to parse `# tenure:` comments. `store_option` is the value of `--store`.
pub(super) fn read(
    cron: &Cron,
    store_option: Option<&str>,
    root: &clap::Command,
    report: Report<'_>,
) -> Result<Crontab> {
    let file = cron.file().display();
    // If we were started in a symlink such as `current`, a deployment may have repointed it since. Our process is still
    // in the old release, so a relative path would find the old crontab.
    let path = folder::resolve_in_current_release(cron.file());
    let bytes = read_file(&path).map_err(|why| Failure::usage(format!("{file}: {why}")))?;
    let mut parser = Parser::new(cron, given_app(cron)?, root);
    let mut errors = parse(&bytes, &mut parser);
    if !errors.is_empty() {
        errors.extend(errors_for_mistakes(&parser.jobs));
        errors.truncate(ERRORS_MAX);
    }

    let warn = |line: Option<usize>, text: &str| {
        let message = match line {
            Some(line) => format!("{file}:{line}: {text}"),
            None => format!("{file}: {text}"),
        };
        report(&json!({ "event": "warning", "line": line, "message": message }), &message);
    };
    for warning in &parser.warnings {
        warn(Some(warning.line), &warning.text);
    }
    fail_if_any(&errors, &parser.file, report)?;

    // The shared list of variables is only complete now.
    let all_variables: Arc<[Variable]> = Arc::from(std::mem::take(&mut parser.variables));
    // Nothing else tells two applications apart, which may well have the same line.
    if !parser.namer.has_generic_prefix() {
        line_hash::add_to(&mut parser.jobs, &all_variables);
    }
    let mut features = Features::default();
    let mut warnings = Vec::new();
    for job in &mut parser.jobs {
        job.variables.all = all_variables.clone();
        inherit_from_daemon(&mut job.options, cron);
        if let Some(text) = habits::shell::adapt(job, &mut features) {
            warnings.push(Warning { line: job.line, text });
        }
    }

    // Warnings may quote a job's name, which a mistake may have filled with a secret.
    let sound_jobs: Vec<Job> = parser.jobs.iter().filter(|job| job.mistake.is_none()).cloned().collect();
    if parser.jobs.is_empty() {
        warn(None, "the file has no jobs");
    } else if let Some(text) = missing_app_warning(&parser, &sound_jobs) {
        warn(None, &text);
    }

    warnings.extend(habits::faults(&sound_jobs, &mut features));
    let first_generic = sound_jobs.iter().find(|job| job.has_generic_name);
    parser.faulty_lines.extend(warnings.iter().map(|fault| fault.line).chain(first_generic.map(|job| job.line)));
    warnings.extend(habits::warnings(&sound_jobs, store_option));
    if cron.check {
        warnings.extend(habits::masked_failures(&sound_jobs));
    }
    warnings.sort_by_key(|warning| warning.line);
    for warning in warnings {
        warn(Some(warning.line), &warning.text);
    }

    // This must follow the warnings, because the names they suggest have to work on every host.
    let host = cron.host();
    parser.add_host_to_names(&host).map_err(Failure::usage)?;
    let digest = format!("{:08x}", SipHasher13::new().hash(&bytes) >> 32);
    let mut daemon_options = Options::default();
    inherit_from_daemon(&mut daemon_options, cron);
    let identity = Identity { host, app: parser.app(), digest };
    let (jobs, withheld) = parser.jobs.into_iter().partition(|job| job.mistake.is_none());
    Ok(Crontab {
        identity,
        jobs,
        withheld,
        file: parser.file,
        store: parser.store,
        has_empty_store: parser.has_empty_store,
        faulty_lines: parser.faulty_lines,
        daemon_options,
    })
}

fn inherit_from_daemon(options: &mut Options, cron: &Cron) {
    options.inherit(cron.keep_output, cron.on_failure.as_deref(), cron.on_change.as_deref());
}

/// A warning if default names may differ between machines, or collide with those of another application.
fn missing_app_warning(parser: &Parser, jobs: &[Job]) -> Option<String> {
    let first_unnamed = jobs.iter().find(|job| job.options.name.is_none())?;
    let reason = if let Some(variable) = &parser.variable_in_names {
        format!(
            "because default names otherwise depend on variables such as {variable}, so that machines with different values \
             each run the job"
        )
    } else if jobs.iter().any(|job| job.has_generic_name) {
        "so that the names of these jobs cannot collide with those of another application on this store".to_owned()
    } else {
        return None;
    };
    Some(format!(
        "set --app or TENURE_APP, {reason}. In the file, TENURE_APP must come before the jobs. This renames the jobs \
         that have no name in a comment. To keep the jobs that have already run, first write the names from --check \
         above their lines, such as {} for line {}. All machines need the same names",
        habits::naming_comment(first_unnamed),
        first_unnamed.line
    ))
}

/// The application name from `--app`, falling back to our environment.
fn given_app(cron: &Cron) -> Result<Option<String>> {
    if let Some(app) = &cron.app {
        return Ok(Some(app.clone()));
    }
    let name = std::env::var("TENURE_APP").unwrap_or_default();
    if name.is_empty() {
        return Ok(None);
    }
    let app = parse_app(&name).map_err(|why| Failure::usage(format!("TENURE_APP: {why}")))?;
    Ok(Some(app))
}

/// Returns the errors.
fn parse(bytes: &[u8], parser: &mut Parser) -> Vec<String> {
    // Classic Mac OS ends lines with a bare carriage return.
    let line_end = if bytes.contains(&b'\n') { b'\n' } else { b'\r' };
    // The parser only notices a dangling `# tenure:` comment on the next line, so append an empty one.
    let empty_line: &[u8] = b"";
    let mut errors = Vec::new();
    for line in bytes.split(|byte| *byte == line_end).chain([empty_line]) {
        if let Err(why) = parser.read_line(line) {
            errors.push(format!("{}:{}: {why}", parser.file, parser.line_number));
        }
        if errors.len() == ERRORS_MAX {
            break;
        }
    }

    // The check below suggests numbered names, such as `backup-2`, for jobs that share a default name. An invalid line
    // gets no number, which would shift the later ones, so skip the check after an error.
    if !errors.is_empty() {
        return errors;
    }

    // The message quotes the job's name, which a mistake may have filled with a secret.
    let mistaken_lines: BTreeSet<usize> =
        parser.jobs.iter().filter(|job| job.mistake.is_some()).map(|job| job.line).collect();
    for repeat in parser.names.repeats(&parser.jobs) {
        if mistaken_lines.contains(&repeat.line) {
            continue;
        }
        if !repeat.is_error {
            parser.warnings.push(Warning { line: repeat.line, text: repeat.message });
        } else if errors.len() < ERRORS_MAX {
            errors.push(format!("{}:{}: {}", parser.file, repeat.line, repeat.message));
        }
    }

    let findings = pipelines::resolve(&mut parser.jobs);
    parser.warnings.extend(findings.warnings);
    errors.extend(findings.errors.iter().map(|error| format!("{}:{}: {}", parser.file, error.line, error.text)));
    errors
}

/// Returns a single error as is. Several are reported one by one, and the result only counts them.
fn fail_if_any(errors: &[String], file: &str, report: Report<'_>) -> Result<()> {
    match errors {
        [] => Ok(()),
        [only] => Err(Failure::usage(only)),
        several => {
            for error in several {
                let message = truncate_long_words(error);
                report(&json!({ "event": "error", "code": null, "message": message }), &message);
            }
            let or_more = if several.len() == ERRORS_MAX { " or more" } else { "" };
            Err(Failure::usage(format!("{file} has {}{or_more}", count(several.len(), "error"))))
        }
    }
}

fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    let cannot_read = |error: io::Error| format!("cannot read the crontab: {error}");
    let file = File::open(path).map_err(cannot_read)?;
    let mut bytes = Vec::new();
    // The extra byte shows whether the file is too large.
    file.take(FILE_MAX + 1).read_to_end(&mut bytes).map_err(cannot_read)?;

    if bytes.len() as u64 > FILE_MAX {
        return Err("the file is larger than 1 MiB. Check that it is the crontab, or split it".to_owned());
    }
    if bytes.contains(&0) {
        return Err("the file contains NUL bytes, so it may be UTF-16. Save it as UTF-8".to_owned());
    }
    Ok(bytes)
}
