//! Finds a recovery's participants in the journal, the environment and the options, and connects to them.

use std::collections::{BTreeMap, BTreeSet};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tenure::internals::Layout;
use tenure_transactions::coordinator::TransactionRecord;
use tenure_transactions::participant::{Participant, PostgresParticipant, PostgresTenants, RedisParticipant, Tenants};
use tenure_transactions::{Coordinator, TransactionId};

use super::{option_of, warn_about_replicas};
use crate::shared::exit::{Failure, Result};
use crate::shared::output::Output;

/// The participants that we could reach.
pub(super) struct Connected {
    pub(super) coordinator: Coordinator,
    pub(super) has_participants: bool,
    /// Whether a participant that the operator asked for is unreachable.
    pub(super) has_failed: bool,
    pub(super) unreachable: BTreeSet<String>,
}

/// What we know about the participants that share a name.
#[derive(Default)]
struct Known {
    /// Each recorded location, with all its hosts if it has several.
    locations: BTreeMap<String, Vec<(String, u16)>>,
    search_paths: BTreeSet<Option<Vec<String>>>,
    ids: BTreeSet<TransactionId>,
    given_url: Option<String>,
    is_given_by_option: bool,
}

pub(super) fn name_and_url<'a>(text: &'a str, option: &str) -> Result<(&'a str, &'a str)> {
    match text.split_once('=') {
        // If the name was omitted, the first `=` may be in the URL's query. Messages would then show the password as
        // part of the name.
        Some((name, url)) if !name.contains("://") => Ok((name, url)),
        _ => Err(Failure::usage(format!("{option} needs NAME=URL"))),
    }
}

impl Connected {
    /// Connects to the participants in `records` and those `given` by `--participant`. If `id` is set, only that
    /// transaction is being settled. Participants that are unreachable or have several locations are reported and
    /// skipped.
    pub(super) async fn to(
        coordinator: Coordinator,
        records: &[TransactionRecord],
        id: Option<TransactionId>,
        given: &[String],
        out: Output,
    ) -> Result<Self> {
        let mut connected =
            Self { coordinator, has_participants: false, has_failed: false, unreachable: BTreeSet::new() };
        for (name, known) in collect(records, given)? {
            let url = match (&known.given_url, Vec::from_iter(&known.locations).as_slice()) {
                (Some(url), _) => url.clone(),
                (None, []) => continue,
                (None, [(location, hosts)]) => recorded_url(location, hosts),
                (None, [(url, _), (other_url, _), ..]) => {
                    out.error(&format!(
                        "{name} is at {url} in one record and at {other_url} in another, so none of them was asked: settle \
                         each transaction with `tenure tx recover ID`, or choose one with --participant"
                    ));
                    continue;
                }
            };

            // `connect` would silently skip a quoted URL, as it does unknown schemes.
            if url.starts_with(['"', '\''])
                && let Err(error) = Layout::of(&url)
            {
                out.error(&format!("cannot reach {name}: {error}"));
                continue;
            }

            warn_about_replicas(&name, &url, out);
            if let Err(error) = connected.connect(&name, &url, known.tenants(id)).await {
                out.error(&format!("cannot reach {name}: {error}"));
                // Any other unreachable participant shows up as pending in an outcome, is named by a note, or needs no
                // recovery.
                connected.has_failed |= id.is_some() || known.given_url.is_some();
                connected.unreachable.insert(name);
            }
        }
        Ok(connected)
    }

    async fn connect(&mut self, name: &str, url: &str, tenants: Tenants) -> tenure::Result<()> {
        let has_known_scheme = ["redis", "valkey", "postgres"].iter().any(|scheme| url.starts_with(scheme));
        match Layout::of(url) {
            Ok(Layout::Server(_)) => self.add(RedisParticipant::connect(name, url).await?),
            Ok(Layout::Postgres(_)) => {
                self.add(PostgresTenants::new(PostgresParticipant::connect(name, url).await?, tenants))
            }
            Err(error) if has_known_scheme => Err(error),
            // Other kinds of participant can only be reached by the user's own program.
            _ => Ok(()),
        }
    }

    fn add(&mut self, participant: impl Participant) -> tenure::Result<()> {
        self.coordinator = self.coordinator.clone().participant(participant)?;
        self.has_participants = true;
        Ok(())
    }
}

impl Known {
    fn tenants(&self, id: Option<TransactionId>) -> Tenants {
        // A URL without a schema doesn't imply `public`, since it may only have been given for its password.
        let url = self.given_url.as_deref().unwrap_or_default();
        let names_schema = ["schema", "search_path", "currentSchema"].iter().any(|name| option_of(url, name).is_some())
            || option_of(url, "options").is_some_and(|options| options.replace('-', "_").contains("search_path"));
        if names_schema {
            // An environment variable, or a recovery of all records, would also vouch for other tenants' transactions.
            return Tenants::OfUrl(id.filter(|_| self.is_given_by_option));
        }

        let paths = if self.search_paths.is_empty() { [None].into() } else { self.search_paths.clone() };
        Tenants::OfRecords { paths, ids: self.ids.iter().copied().chain(id).collect() }
    }
}

/// A participant's environment variable overrides its recorded locations, and a URL in `given` overrides both.
fn collect(records: &[TransactionRecord], given: &[String]) -> Result<BTreeMap<String, Known>> {
    let mut records = Vec::from_iter(records);
    records.sort_by_key(|record| (record.done, std::cmp::Reverse(record.since)));

    let mut all = BTreeMap::<String, Known>::new();
    for record in records {
        for (name, location) in &record.participants {
            let known = all.entry(name.clone()).or_default();
            known.ids.insert(record.branch.id);
            // A finished record's location may be stale, and a participant with two locations would be skipped.
            if record.done && !known.locations.is_empty() && !known.locations.contains_key(location) {
                continue;
            }

            let site = record.sites.get(name).cloned().unwrap_or_default();
            let hosts = known.locations.entry(location.clone()).or_default();
            if hosts.is_empty() {
                *hosts = site.hosts;
            }
            known.search_paths.insert(site.schemas);
        }
    }

    for (name, known) in &mut all {
        known.given_url = std::env::var(variable_of(name)).ok();
    }
    for text in given {
        let (name, url) = name_and_url(text, "--participant")?;
        let known = all.entry(name.to_owned()).or_default();
        known.given_url = Some(url.to_owned());
        known.is_given_by_option = true;
    }
    Ok(all)
}

/// The variable for a participant's URL, such as `TENURE_PARTICIPANT_MY_SHOP` for `my-shop`.
fn variable_of(name: &str) -> String {
    let word = name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
    format!("TENURE_PARTICIPANT_{}", word.to_ascii_uppercase())
}

fn recorded_url(location: &str, hosts: &[(String, u16)]) -> String {
    let Some((first_host, database)) = location.strip_prefix("postgres://").and_then(|rest| rest.rsplit_once('/'))
    else {
        return location.to_owned();
    };

    let hosts: Vec<_> =
        hosts.iter().map(|(name, port)| format!("{}:{port}", utf8_percent_encode(name, NON_ALPHANUMERIC))).collect();
    let hosts = if hosts.is_empty() { first_host.to_owned() } else { hosts.join(",") };
    // The location may be a pooler, and the option is harmless otherwise.
    format!("postgres://{hosts}/{database}?pgbouncer=true")
}
