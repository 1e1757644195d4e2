//! Chooses a member of the URL.
//!
//! Separate clusters would each grant the same lock, and an address that does not answer may be such a cluster. So a client only uses
//! a cluster that accounts for more than half of the URL's addresses: by those that it advertises, or by those that answer.
//!
//! A client that connects again has to pass the same test, unless it recognises its cluster. An address or an id alone proves nothing:
//! a member may come back as a separate, empty cluster, and the first member of a cluster then even has the cluster's id.

use std::collections::HashSet;
use std::time::Duration;

use etcd_client::LeaseGrantOptions;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;

use super::member::{Identity, Login, Member, login, name_of};
use crate::base::env::Env;
use crate::base::error::{Cause, Error, ErrorKind, Result, invalid};
use crate::store::builtin::etcd::errors::{explain, says, silent};
use crate::store::builtin::etcd::url::Config;
use crate::store::shared::net::server::KnownServer;
use crate::store::shared::url::Address;

/// The lease that tests whether two members are of one cluster outlasts the `connect_timeout` by so many seconds.
const TEST_LEASE_MARGIN: i64 = 10;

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

/// Asks all members at once, and chooses the first one of a cluster that may grant locks.
///
/// Once it has such a cluster, it waits up to `wait_for_others` for each further answer. All members that answer must be of one
/// cluster. But a client that connects again takes the cluster that it had `before` as soon as it recognises it.
pub(crate) fn connect<'a>(
    config: &'a Config,
    before: Option<&'a Cluster>,
    wait_for_others: Duration,
) -> BoxFuture<'a, Result<Chosen>> {
    Box::pin(choose(config, before, wait_for_others))
}

async fn choose(config: &Config, before: Option<&Cluster>, wait_for_others: Duration) -> Result<Chosen> {
    let env = Env::system();
    let login = match env.timeout(config.connect_timeout, login(config)).await {
        Some(login) => login?,
        None => return Err(silent("the password provider", config.connect_timeout)),
    };
    let mut attempts = FuturesUnordered::new();
    for address in &config.members {
        attempts.push(attempt(config.clone(), address.clone(), login.clone()));
    }
    let mut groups: Vec<Group> = Vec::new();
    let mut failures = Vec::new();
    loop {
        if let Some(before) = before
            && let Some(index) = groups.iter().position(|group| before.recognises(config, group))
        {
            let known_addresses = before.addresses.clone();
            return Ok(groups.swap_remove(index).into_chosen(known_addresses, failures));
        }
        let has_usable_group = groups.iter().any(|group| group.may_grant(config, before));
        let next_answer = if !has_usable_group {
            attempts.next().await
        } else if wait_for_others.is_zero() {
            break;
        } else {
            env.timeout(wait_for_others, attempts.next()).await.flatten()
        };
        // There is none if all attempts have ended, or if the wait is over.
        let Some(answer) = next_answer else { break };
        let added = match answer {
            Ok(member) => add_to_its_group(config, &mut groups, member).await,
            Err(error) => Err(error),
        };
        if let Err(error) = added {
            failures.push(error);
        }
        // At the first connection, a second cluster means that the URL is wrong.
        if before.is_none()
            && let [one, other, ..] = &groups[..]
        {
            return Err(invalid(message_on_separate_clusters(one, other)));
        }
    }
    if groups.len() == 1 && groups[0].may_grant(config, before) {
        let known_addresses = HashSet::new();
        return Ok(groups.swap_remove(0).into_chosen(known_addresses, failures));
    }
    Err(why_none_was_chosen(config, &groups, failures))
}

/// Connects to the member at one address, within the time that this server is allowed.
async fn attempt(config: Config, address: Address, login: Option<Login>) -> Result<Member> {
    let name = name_of(&address);
    let limit = config.connect_timeout;
    let connecting = Box::pin(async move { Member::connect(&config, &address, login).await });
    let connected_in_time = KnownServer::named(&name).connect(limit, connecting).await;
    connected_in_time.unwrap_or_else(|| Err(silent(&name, limit)))
}

/// Ends the attempts that only go on to learn how slow a member is.
pub(super) fn end_overdue_attempts(config: &Config) {
    for address in &config.members {
        KnownServer::named(&name_of(address)).straggler.give_up();
    }
}

impl Cluster {
    /// Whether the group is of this cluster: it has its id, and either most addresses of the URL or its list of members.
    fn recognises(&self, config: &Config, group: &Group) -> bool {
        let ours = &self.identity;
        let theirs = &group.first.identity;
        if ours.cluster_id != theirs.cluster_id {
            return false;
        }
        if is_majority(config, group.len()) {
            return true;
        }
        let has_same_members = ours.members.is_some() && ours.members == theirs.members;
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

    /// Whether this cluster accounts for most addresses of the URL. Then no other cluster can, and so grant the same locks.
    ///
    /// A cluster that was restored from a snapshot has a new id, and passes when most of its addresses answer.
    fn may_grant(&self, config: &Config, before: Option<&Cluster>) -> bool {
        let identity = &self.first.identity;
        let majority_has_answered = is_majority(config, self.len());
        let advertises_majority = is_majority(config, identity.advertised);
        let has_new_id = before.is_some_and(|before| before.identity.cluster_id != identity.cluster_id);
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

/// Whether so many addresses are more than half of those in the URL.
fn is_majority(config: &Config, addresses: usize) -> bool {
    2 * addresses > config.members.len()
}

fn message_on_separate_clusters(one: &Group, other: &Group) -> String {
    format!(
        "{} and {} are of different clusters, which would each grant the same lock. Name the members of one cluster",
        one.first.name, other.first.name
    )
}

fn why_none_was_chosen(config: &Config, groups: &[Group], failures: Vec<Error>) -> Error {
    // Only a client that connects again gets here with several clusters. It keeps trying, because somebody may stop the wrong one.
    if let [one, other, ..] = groups {
        return Error::new(ErrorKind::Unavailable, message_on_separate_clusters(one, other));
    }
    let mut reasons = Vec::new();
    for group in groups {
        reasons.push(format!(
            "{} is not used: its cluster has {} of the {} members that the URL names, and another address may be a separate etcd, \
             which would grant the same locks. Name only the members of one cluster, as `etcdctl member list` shows them",
            group.first.name,
            group.len(),
            config.members.len()
        ));
    }
    reasons.extend(failures.iter().map(Error::to_string));
    let cause = Cause::of_all(&failures);
    // An error that waiting does not mend, such as a wrong password, is reported alone.
    if let Some(lasting) = failures.into_iter().find(|error| !error.is_transient()) {
        return lasting;
    }
    Error::new(ErrorKind::Unavailable, reasons.join("; ")).because(cause)
}

/// Adds a member to the group of its cluster, or begins a new group with it.
async fn add_to_its_group(config: &Config, groups: &mut Vec<Group>, member: Member) -> Result<()> {
    let limit = KnownServer::named(&member.name).limit(config.connect_timeout);
    for group in groups.iter_mut() {
        let compared_in_time = Env::system().timeout(limit, is_one_cluster(config, &group.first, &member)).await;
        let is_same_cluster = match compared_in_time {
            Some(compared) => compared?,
            None => return Err(silent(&format!("{} or {}", group.first.name, member.name), limit)),
        };
        if is_same_cluster {
            group.others.push(member);
            return Ok(());
        }
    }
    groups.push(Group { first: member, others: Vec::new() });
    Ok(())
}

async fn is_one_cluster(config: &Config, one: &Member, other: &Member) -> Result<bool> {
    if one.identity.cluster_id != other.identity.cluster_id {
        return Ok(false);
    }
    // Separate clusters can have the same id. It is only enough if two different members each advertise all addresses of the URL.
    let are_different_members = one.identity.member_id != other.identity.member_id;
    let advertises_all = |member: &Member| member.identity.advertised >= config.members.len();
    if are_different_members && advertises_all(one) && advertises_all(other) {
        return Ok(true);
    }
    share_their_leases(config, one, other).await
}

/// Whether the `other` member can revoke a lease that `one` has granted. This test takes no right and changes no key.
async fn share_their_leases(config: &Config, one: &Member, other: &Member) -> Result<bool> {
    let failed = |member: &Member, error| explain(&member.name, &config.prefix, error, ErrorKind::Unavailable);
    // The id is random, because an id that etcd chooses could also be that of a lease in the other cluster.
    let random = Env::system().bits() as i64;
    // Without its sign bit and with its lowest bit set, it is above zero.
    let lease = (random & i64::MAX) | 1;
    let ttl = config.connect_timeout.as_secs() as i64 + TEST_LEASE_MARGIN;
    match one.client.lease_client().grant(ttl, Some(LeaseGrantOptions::new().with_id(lease))).await {
        Ok(_) => {}
        // Two full members count as one cluster. Neither grants a lock, but holders must still be able to renew and release.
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
