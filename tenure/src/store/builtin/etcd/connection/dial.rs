//! Chooses a member of the URL.
//!
//! Separate clusters would each grant the same lock, and an address that does not answer may be such a cluster. So a
//! cluster *may grant* locks only if it accounts for more than half of the URL's addresses: either so many answer as
//! its members, or it *advertises* so many, which means that its list of members has them.
//!
//! A client that connects again has to pass the same test, unless it recognises its cluster. An address or an id alone
//! proves nothing: a member may come back as a separate, empty cluster, and the first member of a cluster then even has
//! the cluster's id.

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

/// The lease that tests whether two members are of one cluster outlasts the `connect_timeout` by so many seconds.
const TEST_LEASE_MARGIN: i64 = 10;
/// How long a client that has found a usable cluster waits for each further address. Such an answer could show a second
/// cluster.
pub(super) const WAIT_FOR_OTHER_MEMBERS: Duration = HEAD_START;

/// The cluster that a client has chosen.
#[derive(Clone)]
pub(crate) struct Cluster {
    identity: Identity,
    /// The addresses that have answered as its members.
    addresses: HashSet<Address>,
}

pub(crate) struct Chosen {
    pub(crate) member: Member,
    pub(super) cluster: Cluster,
    /// The errors of other addresses.
    #[cfg_attr(not(feature = "internals"), allow(dead_code, reason = "only the doctor reports them"))]
    pub(crate) failures: Vec<Error>,
}

/// The members of one cluster that have answered.
struct Group {
    /// The member that has answered first. It speaks for the group.
    first: Member,
    others: Vec<Member>,
}

/// Connects to all addresses at once, and chooses a member of a cluster that may grant locks. See [`choose`].
pub(crate) fn connect<'a>(
    config: &'a Config,
    cluster_before: Option<&'a Cluster>,
    further_answer_timeout: Duration,
) -> BoxFuture<'a, Result<Chosen>> {
    Box::pin(choose(config, cluster_before, further_answer_timeout))
}

/// Connects to all addresses at once, and sorts the members into groups as they answer. It returns the first member of
/// one group.
///
/// A client that connects again passes its `cluster_before`, and takes a group as soon as it recognises that cluster in
/// it. Otherwise there must be exactly one group in the end, and that group must be one that may grant locks. Once
/// there is such a group, this waits only up to `further_answer_timeout` for each further answer.
async fn choose(config: &Config, cluster_before: Option<&Cluster>, further_answer_timeout: Duration) -> Result<Chosen> {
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
        if let Some(cluster_before) = cluster_before
            && let Some(index) = groups.iter().position(|group| cluster_before.recognises(config, group))
        {
            let known_addresses = cluster_before.addresses.clone();
            return Ok(groups.swap_remove(index).into_chosen(known_addresses, failures));
        }

        let has_usable_group = groups.iter().any(|group| group.may_grant(config, cluster_before));
        if has_usable_group && further_answer_timeout.is_zero() {
            break;
        }
        let next_answer = if has_usable_group {
            // Further answers could still show a second cluster, so we wait a little for them.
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

        // At the first connection, a second cluster means that the URL is wrong.
        if cluster_before.is_none()
            && let [one, other, ..] = &groups[..]
        {
            return Err(invalid(message_on_separate_clusters(one, other)));
        }
    }

    if groups.len() == 1 && groups[0].may_grant(config, cluster_before) {
        // We have not recognised this cluster, so no addresses of an earlier connection count for it.
        let known_addresses = HashSet::new();
        return Ok(groups.swap_remove(0).into_chosen(known_addresses, failures));
    }
    Err(why_none_was_chosen(config, &groups, failures))
}

/// Connects to the member at one address, within the `connect_timeout`. `KnownServer` extends that limit for a server
/// that it knows to be slow.
async fn attempt(config: Config, address: Address, credentials: Option<Credentials>) -> Result<Member> {
    let name = name_of(&address);
    let limit = config.connect_timeout;
    let connecting = Box::pin(async move { Member::connect(&config, &address, credentials).await });
    let result_if_in_time = KnownServer::find_or_create(&name).connect(limit, connecting).await;
    result_if_in_time.unwrap_or_else(|| Err(timeout_error(&name, limit)))
}

/// Ends the attempts that have passed their time limit. They go on in the background, only to measure how slow a member
/// is.
pub(super) fn end_overdue_attempts(config: &Config) {
    for address in &config.addresses {
        KnownServer::find_or_create(&name_of(address)).late_answer_waiter.give_up();
    }
}

impl Cluster {
    /// Whether the group belongs to this cluster, which the client has used before. The group must have the cluster's
    /// id. But separate clusters can have the same id, so that is not enough.
    fn recognises(&self, config: &Config, group: &Group) -> bool {
        let ours = &self.identity;
        let theirs = &group.first.identity;
        if ours.cluster_id != theirs.cluster_id {
            return false;
        }
        if is_majority(config, group.len()) {
            return true;
        }

        // Without a majority, we need two other signs. Two missing lists of members do not count as the same list.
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

    /// Whether this cluster accounts for most addresses of the URL. Then no other cluster can do so too, and grant the
    /// same locks.
    ///
    /// If the cluster has another id than the one that the client used before, as after a restore from a snapshot, it
    /// is not enough that it advertises the addresses. Most of them must answer.
    fn may_grant(&self, config: &Config, cluster_before: Option<&Cluster>) -> bool {
        let identity = &self.first.identity;
        let majority_has_answered = is_majority(config, self.len());
        let advertises_majority = is_majority(config, identity.advertised);
        let has_new_id =
            cluster_before.is_some_and(|cluster_before| cluster_before.identity.cluster_id != identity.cluster_id);
        majority_has_answered || (advertises_majority && !has_new_id)
    }

    /// Chooses the first member. `known_addresses` have answered for the same cluster at earlier connections.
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
        "{} and {} are of different clusters, which would each grant the same lock. Name the members of one cluster",
        one.first.name, other.first.name
    )
}

/// The error for a call of [`choose`] that has found several clusters, only a cluster that may not grant locks, or
/// none.
fn why_none_was_chosen(config: &Config, groups: &[Group], mut failures: Vec<Error>) -> Error {
    // Only a client that connects again gets here with several clusters. Its error is transient, because an operator
    // may stop the wrong cluster.
    if let [one, other, ..] = groups {
        return Error::new(ErrorKind::Unavailable, message_on_separate_clusters(one, other));
    }
    // A lasting error, such as a wrong password, is reported alone.
    if let Some(index) = failures.iter().position(|error| !error.is_transient()) {
        return failures.swap_remove(index);
    }

    let mut reasons = Vec::new();
    if let [group] = groups {
        reasons.push(format!(
            "{} is not used: its cluster has {} of the {} members that the URL names, and another address may be a separate etcd, \
             which would grant the same locks. Name only the members of one cluster, as `etcdctl member list` shows them",
            group.first.name,
            group.len(),
            config.addresses.len()
        ));
    }
    reasons.extend(failures.iter().map(Error::to_string));

    let cause = Cause::most_hopeful_of(&failures);
    Error::new(ErrorKind::Unavailable, reasons.join("; ")).with_cause(cause)
}

/// Adds a member to the group of its cluster, or begins a new group with it.
async fn add_to_its_group(config: &Config, groups: &mut Vec<Group>, member: Member) -> Result<()> {
    let limit = KnownServer::find_or_create(&member.name).grown_limit(config.connect_timeout);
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

/// Whether two members belong to the same cluster. If their identities leave that open, this tests it with a lease.
async fn is_one_cluster(config: &Config, one: &Member, other: &Member) -> Result<bool> {
    if one.identity.cluster_id != other.identity.cluster_id {
        return Ok(false);
    }

    // Separate clusters can have the same id. But two different members whose clusters each advertise all addresses of
    // the URL are proof enough.
    let are_different_members = one.identity.member_id != other.identity.member_id;
    let advertises_all = |member: &Member| member.identity.advertised >= config.addresses.len();
    if are_different_members && advertises_all(one) && advertises_all(other) {
        return Ok(true);
    }

    share_their_leases(config, one, other).await
}

/// Tests whether two members are of one cluster: `one` grants a lease, and `other` tries to revoke it, which only works
/// within a cluster. The test needs no permission and changes no key.
async fn share_their_leases(config: &Config, one: &Member, other: &Member) -> Result<bool> {
    let failed = |member: &Member, error| explain(&member.name, &config.prefix, error, ErrorKind::Unavailable);

    // We choose a random id for the lease. If etcd chose the id, a separate cluster could have a lease with the same
    // id. `other` would then revoke that lease, and we would see one cluster where there are two.
    let random = Env::system().random_bits() as i64;
    // The id must be above zero.
    let lease = (random & i64::MAX) | 1;
    let ttl = config.connect_timeout.as_secs() as i64 + TEST_LEASE_MARGIN;
    match one.client.lease_client().grant(ttl, Some(LeaseGrantOptions::new().with_id(lease))).await {
        Ok(_) => {}
        // `one` has reached its quota and grants no lease, so the test cannot run. If `other` is full too, we count
        // them as one cluster: neither grants a lock, and holders must still be able to connect, to renew and release.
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
