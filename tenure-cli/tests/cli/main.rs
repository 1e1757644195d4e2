//! Tests of the command `tenure`, each as a user would run it: with real processes, stores, terminals and signals.

#![allow(clippy::disallowed_methods, reason = "tests run in real time")]

mod alerts;
mod compat;
mod doctor;
mod environment;
#[cfg(feature = "etcd")]
mod etcd;
mod exporter;
mod inspect;
mod jobs;
mod leases;
mod loss;
mod outages;
mod pipelines;
mod postgres;
mod quorum;
mod root;
mod run;
mod secrets;
mod signals;
mod support;
mod terminal;
mod tx;
mod ui;
