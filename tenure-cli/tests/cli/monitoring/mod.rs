//! The subcommands that serve a store over HTTP, and the alerts on their metrics.

mod alerts;
mod exporter;
mod ui;
