//! Chooses which of the URL's members to connect to.
//!
//! Separate clusters would each grant the same lock, and any unresponsive address could belong to one. So a cluster
//! *may grant* locks only if it accounts for a majority of the URL's addresses: either they respond as its members, or
//! it *advertises* them in its member list.
//!
//! A reconnecting client has to pass the same check, unless it recognises its cluster. Neither an address nor an ID
//! proves that by itself, because a member can come back as a separate, empty cluster. If it was the original cluster's
//! first member, it even has the same cluster ID.

use std::collections::HashSet;
use std::time::Duration;

use etcd_client::LeaseGrantOptions;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;

use super::member::{Credentials, Identity, Member, fetch_credentials, name_of};
use crate::base::env::Env;
use crate::base::error::{Cause, Error, ErrorKind, Result, invalid};
use crate::store::builtin::etcd::errors::{explain, says, timeout_error};
use crate::store::builtin::etcd::url::Config;
use crate::store::shared::net::dial::HEAD_START;
use crate::store::shared::net::server::KnownServer;
use crate::store::shared::url::Address;

/// How many seconds the probe lease in [`share_their_leases`] outlives the `connect_timeout`.
const TEST_LEASE_MARGIN: i64 = 10;
/// How long to wait for each remaining address after finding a usable cluster, in case it reveals a second cluster.
pub(super) const WAIT_FOR_OTHER_MEMBERS: Duration = HEAD_START;

#[derive(Clone)]
pub(crate) struct Cluster {
    identity: Identity,
    /// The addresses that have responded as its members.
    addresses: HashSet<Address>,
}

pub(crate) struct Chosen {
    pub(crate) member: Member,
    pub(super) cluster: Cluster,
    /// The errors from the other addresses.
    pub(crate) failures: Vec<Error>,
}

/// The members of one cluster that have responded.
struct Group {
    /// The first member to respond, which represents the group.
    first: Member,
    others: Vec<Member>,
}

/// A boxed version of [`choose`].
pub(crate) fn connect<'a>(
    config: &'a Config,
    previous_cluster: Option<&'a Cluster>,
    further_answer_timeout: Duration,
) -> BoxFuture<'a, Result<Chosen>> {
    Box::pin(choose(config, previous_cluster, further_answer_timeout))
}

/// Connects to all addresses concurrently, groups the members by cluster as they respond, and returns the first member
/// of the chosen group.
///
/// A reconnecting client passes `previous_cluster`, and takes a group as soon as it recognises that cluster. Otherwise,
/// there must end up being exactly one group, and it must be allowed to grant locks. Once we have such a group, we only
/// wait up to `further_answer_timeout` for each remaining response.
async fn choose(
    config: &Config,
    previous_cluster: Option<&Cluster>,
    further_answer_timeout: Duration,
) -> Result<Chosen> {
    let env = Env::system();
    let credentials = match env.timeout(config.connect_timeout, fetch_credentials(config)).await {
        Some(fetched) => fetched?,
        None => return Err(timeout_error("the password provider", config.connect_timeout)),
    };

    let mut attempts = FuturesUnordered::new();
    for address in &config.addresses {
        attempts.push(attempt(config.clone(), address.clone(), credentials.clone()));
    }

    let mut groups: Vec<Group> = Vec::new();
    let mut failures = Vec::new();
    loop {
        if let Some(previous_cluster) = previous_cluster
            && let Some(index) = groups.iter().position(|group| previous_cluster.recognises(config, group))
        {
            let known_addresses = previous_cluster.addresses.clone();
            return Ok(groups.swap_remove(index).into_chosen(known_addresses, failures));
        }

        let has_usable_group = groups.iter().any(|group| group.may_grant(config, previous_cluster));
        if has_usable_group && further_answer_timeout.is_zero() {
            break;
        }
        let next_answer = if has_usable_group {
            env.timeout(further_answer_timeout, attempts.next()).await.flatten()
        } else {
            attempts.next().await
        };
        let Some(answer) = next_answer else { break };

        let added = match answer {
            Ok(member) => add_to_its_group(config, &mut groups, member).await,
            Err(error) => Err(error),
        };
        if let Err(error) = added {
            failures.push(error);
        }

        // On the first connection, a second cluster means that the URL is wrong.
        if previous_cluster.is_none()
            && let [one, other, ..] = &groups[..]
        {
            return Err(invalid(message_on_separate_clusters(one, other)));
        }
    }

    if groups.len() == 1 && groups[0].may_grant(config, previous_cluster) {
        // We didn't recognise this cluster, so addresses from earlier connections don't carry over.
        let known_addresses = HashSet::new();
        return Ok(groups.swap_remove(0).into_chosen(known_addresses, failures));
    }
    Err(no_cluster_error(config, &groups, failures))
}

/// Connects to one member within the `connect_timeout`, which `KnownServer` extends if it's known to be slow.
async fn attempt(config: Config, address: Address, credentials: Option<Credentials>) -> Result<Member> {
    let name = name_of(&address);
    let limit = config.connect_timeout;
    let connecting = Box::pin(async move { Member::connect(&config, &address, credentials).await });
    let result_if_in_time = KnownServer::find_or_create(&name).connect(limit, connecting).await;
    result_if_in_time.unwrap_or_else(|| Err(timeout_error(&name, limit)))
}

/// Cancels timed-out connection attempts, which otherwise keep running in the background to measure a member's latency.
pub(super) fn end_overdue_attempts(config: &Config) {
    for address in &config.addresses {
        KnownServer::find_or_create(&name_of(address)).late_answer_waiter.give_up();
    }
}

impl Cluster {
    /// Returns `true` if `group` belongs to this cluster, which the client has used before. A matching cluster ID is
    /// necessary but not sufficient, because separate clusters can share one.
    fn recognises(&self, config: &Config, group: &Group) -> bool {
        let ours = &self.identity;
        let theirs = &group.first.identity;
        if ours.cluster_id != theirs.cluster_id {
            return false;
        }
        if is_majority(config, group.len()) {
            return true;
        }

        // Without a majority, we need two other pieces of evidence. Two missing member lists don't count as a match.
        let has_same_members = ours.member_ids.is_some() && ours.member_ids == theirs.member_ids;
        let advertises_majority = is_majority(config, theirs.advertised);
        let has_known_address = group.members().any(|member| self.addresses.contains(&member.address));
        has_same_members && (advertises_majority || has_known_address)
    }
}

impl Group {
    fn len(&self) -> usize {
        1 + self.others.len()
    }

    fn members(&self) -> impl Iterator<Item = &Member> {
        std::iter::once(&self.first).chain(&self.others)
    }

    /// Returns `true` if this cluster accounts for a majority of the URL's addresses, which rules out another cluster
    /// doing the same and granting the same locks.
    ///
    /// If the cluster ID has changed since the last connection, as it does after a snapshot restore, advertising the
    /// addresses isn't enough. A majority of them must respond.
    fn may_grant(&self, config: &Config, previous_cluster: Option<&Cluster>) -> bool {
        let identity = &self.first.identity;
        let majority_has_answered = is_majority(config, self.len());
        let advertises_majority = is_majority(config, identity.advertised);
        let has_new_id = previous_cluster
            .is_some_and(|previous_cluster| previous_cluster.identity.cluster_id != identity.cluster_id);
        majority_has_answered || (advertises_majority && !has_new_id)
    }

    /// Chooses the first member. `known_addresses` responded for the same cluster on earlier connections.
    fn into_chosen(self, known_addresses: HashSet<Address>, failures: Vec<Error>) -> Chosen {
        let mut addresses = known_addresses;
        addresses.extend(self.members().map(|member| member.address.clone()));
        let cluster = Cluster { identity: self.first.identity.clone(), addresses };
        Chosen { member: self.first, cluster, failures }
    }
}

fn is_majority(config: &Config, addresses: usize) -> bool {
    2 * addresses > config.addresses.len()
}

fn message_on_separate_clusters(one: &Group, other: &Group) -> String {
    format!(
        "{} and {} belong to different clusters, which would each grant the same lock. List the members of a single \
         cluster",
        one.first.name, other.first.name
    )
}

/// Builds the error for when [`choose`] finds no cluster, several, or only one that may not grant locks.
fn no_cluster_error(config: &Config, groups: &[Group], mut failures: Vec<Error>) -> Error {
    // Only a reconnecting client gets here with several clusters. The error is transient, because an operator may yet
    // stop the stray one.
    if let [one, other, ..] = groups {
        return Error::new(ErrorKind::Unavailable, message_on_separate_clusters(one, other));
    }
    // Report a permanent error, such as a wrong password, on its own.
    if let Some(index) = failures.iter().position(|error| !error.is_transient()) {
        return failures.swap_remove(index);
    }

    let mut reasons = Vec::new();
    if let [group] = groups {
        reasons.push(format!(
            "{} is not used: its cluster has {} of the {} members in the URL, and another address may be a separate \
             etcd, which would grant the same locks. List only one cluster's members, as `etcdctl member list` shows \
             them",
            group.first.name,
            group.len(),
            config.addresses.len()
        ));
    }
    reasons.extend(failures.iter().map(Error::to_string));

    let cause = Cause::most_hopeful_of(&failures);
    Error::new(ErrorKind::Unavailable, reasons.join("; ")).with_cause(cause)
}

async fn add_to_its_group(config: &Config, groups: &mut Vec<Group>, member: Member) -> Result<()> {
    let limit = KnownServer::find_or_create(&member.name).adaptive_timeout(config.connect_timeout);
    for group in groups.iter_mut() {
        let result_if_in_time = Env::system().timeout(limit, is_one_cluster(config, &group.first, &member)).await;
        let is_same_cluster = match result_if_in_time {
            Some(result) => result?,
            None => return Err(timeout_error(&format!("{} or {}", group.first.name, member.name), limit)),
        };
        if is_same_cluster {
            group.others.push(member);
            return Ok(());
        }
    }

    groups.push(Group { first: member, others: Vec::new() });
    Ok(())
}

/// Returns `true` if both members belong to the same cluster, probing with a lease if their IDs are inconclusive.
async fn is_one_cluster(config: &Config, one: &Member, other: &Member) -> Result<bool> {
    if one.identity.cluster_id != other.identity.cluster_id {
        return Ok(false);
    }

    // Separate clusters can share an ID, but two distinct members that each advertise all of the URL's addresses are
    // proof enough.
    let are_different_members = one.identity.member_id != other.identity.member_id;
    let advertises_all = |member: &Member| member.identity.advertised >= config.addresses.len();
    if are_different_members && advertises_all(one) && advertises_all(other) {
        return Ok(true);
    }

    share_their_leases(config, one, other).await
}

/// Has `one` grant a lease and `other` revoke it, which only works within a single cluster. This probe needs no
/// permissions and doesn't modify any keys.
async fn share_their_leases(config: &Config, one: &Member, other: &Member) -> Result<bool> {
    let failed = |member: &Member, error| explain(&member.name, &config.prefix, error, ErrorKind::Unavailable);

    // Pick a random lease ID. If etcd picked it, a separate cluster could have a lease with the same ID. `other` would
    // then revoke that lease, and we'd mistake two clusters for one.
    let random = Env::system().random_bits() as i64;
    // The ID must be positive.
    let lease = (random & i64::MAX) | 1;
    let ttl = config.connect_timeout.as_secs() as i64 + TEST_LEASE_MARGIN;
    match one.client.lease_client().grant(ttl, Some(LeaseGrantOptions::new().with_id(lease))).await {
        Ok(_) => {}
        // `one` is out of space and can't grant the probe lease. If `other` is full too, treat them as one cluster:
        // neither can grant a lock, and holders still need to connect in order to renew and release.
        Err(error) if says(&error, "space exceeded") => {
            let granted_by_other = other.client.lease_client().grant(ttl, None).await;
            return Ok(granted_by_other.is_err_and(|error| says(&error, "space exceeded")));
        }
        Err(error) => return Err(failed(one, error)),
    }

    match other.client.lease_client().revoke(lease).await {
        Ok(_) => Ok(true),
        Err(error) if says(&error, "lease not found") => Ok(false),
        Err(error) => Err(failed(other, error)),
    }
}
