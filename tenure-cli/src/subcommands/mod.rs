//! The subcommands. Each has one folder or file, with its options and its help. The comments on options are their help texts.
//!
//! A subcommand uses `shared/`, and never another subcommand. `cargo xtask ci layers` checks that.

mod acquire;
mod break_lock;
pub(crate) mod completions;
mod cron;
mod doctor;
mod exporter;
mod extend;
mod jobs;
mod lead;
mod ls;
mod manual;
mod migrate;
mod quorum;
mod release;
mod run;
mod show;
mod tx;
mod ui;
mod watch;

use clap::Command;

use crate::shared::exit::{End, Result};
use crate::shared::output::Output;
use crate::shared::store::Choice;

// The help lists them in this order.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Subcommand {
    Run(run::Run),
    Try(run::Try),
    Cron(cron::Cron),
    Jobs(jobs::Jobs),
    Lead(lead::Lead),
    Acquire(acquire::Acquire),
    Extend(extend::Extend),
    Release(release::Release),
    Ls(ls::Ls),
    Show(show::Show),
    Break(break_lock::Break),
    Watch(watch::Watch),
    Doctor(doctor::Options),
    Exporter(exporter::Exporter),
    Ui(ui::Ui),
    Migrate(migrate::Migrate),
    #[command(subcommand)]
    Quorum(quorum::Action),
    Tx(tx::Tx),
    Completions(completions::Completions),
    Manual(manual::Manual),
}

impl Subcommand {
    /// Runs the subcommand and returns the exit code. `url` is the value of `--store`, and `root` defines the whole command.
    pub(crate) async fn run(self, url: Option<&str>, root: fn() -> Command, out: Output) -> Result<u8> {
        // Some subcommands need no store, and must not fail if its configuration is wrong.
        let store = || -> Result<Choice> {
            let store = Choice::of(url)?;
            store.warn_of_other_settings(out);
            Ok(store)
        };
        // `End::imitate` returns the exit code, or lets us die of the signal that has ended the command or the wait.
        match self {
            Self::Run(options) => run::run(&store()?, &options, out).await.map(End::imitate),
            Self::Try(options) => run::try_run(&store()?, options, out).await.map(End::imitate),
            Self::Cron(options) => cron::cron(url, &options, root, out).await,
            Self::Jobs(options) => jobs::jobs(&store()?, &options, out).await,
            Self::Lead(options) => lead::lead(&store()?, &options, out).await.map(End::imitate),
            Self::Acquire(options) => acquire::acquire(&store()?, options, out).await.map(End::imitate),
            Self::Extend(options) => extend::extend(&store()?, &options, out).await,
            Self::Release(options) => release::release(&store()?, &options, out).await,
            Self::Ls(_) => ls::ls(&store()?, out).await,
            Self::Show(options) => show::show(&store()?, &options, out).await,
            Self::Break(options) => break_lock::break_lock(&store()?, &options, out).await,
            Self::Watch(options) => watch::watch(&store()?, &options, out).await,
            Self::Doctor(options) => doctor::doctor(&store()?, &options, out).await,
            Self::Exporter(options) => exporter::exporter(&store()?, &options, out).await,
            Self::Ui(options) => ui::ui(&store()?, &options, out).await,
            Self::Migrate(options) => migrate::migrate(store, &options, out).await,
            Self::Quorum(action) => quorum::quorum(&store()?, &action, out).await,
            Self::Tx(options) => tx::tx(&options, out).await,
            Self::Completions(options) => completions::completions(&options),
            Self::Manual(options) => manual::manual(root(), &options),
        }
    }
}
