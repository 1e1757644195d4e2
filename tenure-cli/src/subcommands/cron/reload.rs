//! Chooses the store at startup, and rereads the crontab on each reload. A reload never changes the store.
//!
//! The store can be named in two places: by TENURE_STORE in the crontab, and by the configuration, which means
//! `--store`, our own environment or a configuration file.

use std::rc::Rc;

use serde_json::Value;
use tenure::internals::has_secrets;

use super::Cron;
use super::crontab::{self, Crontab, StoreVariable};
use super::lines::Lines;
use super::log::Log;
use super::reload_socket::Request;
use crate::shared::exit::{Failure, Result};
use crate::shared::process::folder;
use crate::shared::store::{StoreChoice, not_configured};

/// Chooses the configured store, falling back to the crontab's. `store_option` is the value of `--store`.
///
/// Fails if the two differ. Under the system's cron, the jobs would use the crontab's TENURE_STORE, so we can't just
/// ignore it.
pub(super) fn store_of(crontab: &Crontab, store_option: Option<&str>, options: &Cron) -> Result<StoreChoice> {
    let file = options.file().display();
    let configured = StoreChoice::configured(store_option)?;
    let Some(StoreVariable { url, line }) = &crontab.store else {
        return match configured {
            Some(store) => Ok(store),
            None if crontab.has_empty_store => Err(Failure::usage(format!(
                "{file}: TENURE_STORE is empty, and no store is configured. Write the store's URL there, or `local`"
            ))),
            None => Err(not_configured()),
        };
    };

    let error_at_line = |message: String| Failure::usage(format!("{file}:{line}: {message}"));
    // An explicit URL overrides the configuration, so this is the crontab's store.
    let in_crontab = StoreChoice::of(Some(url)).map_err(|failure| error_at_line(failure.message))?;
    let Some(configured) = configured else { return Ok(in_crontab) };

    let url_in_crontab = in_crontab.url_without_password();
    if url_in_crontab != configured.url_without_password() {
        // An invalid URL may have been meant as the same store.
        configured.check_url()?;
        let configured_url_and_source = configured.name();
        return Err(error_at_line(format!(
            "TENURE_STORE is {url_in_crontab}, but the store is {configured_url_and_source}. Remove one of them"
        )));
    }
    Ok(configured)
}

pub(super) struct Reloader<'a> {
    pub(super) options: &'a Cron,
    pub(super) tags: &'a [String],
    pub(super) root: &'a clap::Command,
    pub(super) log: &'a Log,
    /// The value of `--store`.
    pub(super) store_option: Option<&'a str>,
    /// The store as chosen at startup.
    pub(super) chosen_store: &'a StoreChoice,
    /// The same store as passed to jobs, with a URL that doesn't depend on the working directory.
    pub(super) resolved_store: &'a StoreChoice,
    /// TENURE_STORE in the currently loaded crontab.
    pub(super) url_in_crontab: Option<String>,
}

impl Reloader<'_> {
    /// Rereads the crontab and returns its jobs, or `None` if the old ones are kept.
    ///
    /// Any change that didn't take effect is logged, and reported to `request` if a `tenure cron --reload` is waiting.
    pub(super) fn reload(&mut self, request: Option<Request>) -> Option<Rc<Lines>> {
        let mut new_jobs = None;
        let problem = match self.read_crontab() {
            Ok(Reloaded { lines, store_problem }) => {
                self.log_success(&lines);
                new_jobs = Some(Rc::new(lines));
                if let Some(problem) = &store_problem {
                    self.log.event("store-kept", problem);
                }
                store_problem
            }
            Err(why) => {
                let problem = format!("kept the old jobs: {why}");
                self.log.event("not-reloaded", &problem);
                Some(problem)
            }
        };

        if let Some(warning) = folder::warning(self.resolved_store) {
            self.log.event("folder-kept", &warning);
        }
        if let Some(request) = request {
            request.answer(problem);
        }
        new_jobs
    }

    /// Rereads the crontab and compares its store with ours. Updates `url_in_crontab` if the jobs are accepted.
    ///
    /// The error says why the old jobs are kept.
    fn read_crontab(&mut self) -> Result<Reloaded, String> {
        let file = self.options.file().display();
        folder::check()?;
        // If the crontab is a pipe, the first read drained it, so a second would remove all jobs.
        if folder::resolve_in_current_release(self.options.file()).metadata().is_ok_and(|found| !found.is_file()) {
            return Err(format!("{file} is not a regular file, so it cannot be read again without a restart"));
        }

        let report = |event: &Value, text: &str| self.log.report(event, text);
        let read_result = crontab::read(self.options, self.store_option, self.root, &report);
        let crontab = read_result.map_err(|failure| failure.message)?;
        crontab.reject_mistakes(&report).map_err(|failure| failure.message)?;

        let has_crontab_url_changed = crontab.store_url() != self.url_in_crontab;
        let store_problem = match store_of(&crontab, self.store_option, self.options) {
            // A restart would choose the store that we use. The only possible problem is a new password in the crontab.
            Ok(store) if store.url() == self.chosen_store.url() => self.overruled_password(&crontab),
            // In all other cases, a restart would choose another store or fail. If the crontab is the cause, its jobs
            // are meant for another store, so we refuse them.
            Ok(_) if has_crontab_url_changed => {
                return Err(format!("{file}: TENURE_STORE has changed, which needs a restart"));
            }
            Err(failure) if has_crontab_url_changed => return Err(failure.message),
            // If only the configuration has changed, we accept the new jobs, keep our store, and report the problem.
            Ok(store) => Some(format!(
                "kept the old store and login: the configuration has changed, which needs a restart. It now names {}",
                store.name()
            )),
            Err(failure) => Some(format!("kept the old store, but the next start would fail: {}", failure.message)),
        };

        self.url_in_crontab = crontab.store_url();
        let lines = Lines::new(crontab, self.tags);
        Ok(Reloaded { lines, store_problem: store_problem.or_else(|| self.missing_store_file()) })
    }

    /// Reports a new password in the crontab's URL that we'd ignore because the configured URL for the same store wins.
    /// Only call this once [`store_of`] has accepted the crontab and chosen our store again.
    fn overruled_password(&self, crontab: &Crontab) -> Option<String> {
        let StoreVariable { url, line } = crontab.store.as_ref()?;
        // `url_in_crontab` is still the URL from before this reload.
        let is_new = self.url_in_crontab.as_ref() != Some(url);
        // `store_of` ignored passwords when it matched the crontab's URL to our store. Without a configured store,
        // `chosen_store` would have exactly the crontab's URL, so any difference means that we're using the configured
        // one.
        let in_crontab = StoreChoice::of(Some(url)).ok()?;
        let uses_configured_url = in_crontab.url() != self.chosen_store.url();
        let is_overruled = is_new && uses_configured_url && has_secrets(in_crontab.url());
        if !is_overruled {
            return None;
        }

        Some(format!(
            "kept the old login: the new TENURE_STORE of {}:{line} only reaches the commands, because tenure itself uses {}. \
             Change the password there too, which needs a restart",
            self.options.file().display(),
            self.chosen_store.name()
        ))
    }

    /// Reports a missing password or certificate file, as can happen in a new release.
    fn missing_store_file(&self) -> Option<String> {
        let failure = self.resolved_store.check().err()?;
        Some(format!("the jobs cannot use the store: {}", failure.message))
    }

    fn log_success(&self, lines: &Lines) {
        let mut message = format!("reloaded {}: {}", self.options.file().display(), lines.summary());
        // A symlink that we follow may point to a new release now, so log its target.
        if let Some(folder) = folder::current()
            && folder::followed_path().is_some()
        {
            message += &format!("; the working directory is {}", folder.display());
        }
        self.log.event("reloaded", &message);
    }
}

struct Reloaded {
    lines: Lines,
    /// A store change that didn't take effect, or why the jobs can't use the store.
    store_problem: Option<String>,
}
