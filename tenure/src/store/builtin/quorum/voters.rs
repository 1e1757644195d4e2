//! Pure functions for which nodes vote on a lock and which node a key prefers. The `models` crate checks them too.
//!
//! Any two majorities share a node, and a node never grants a lock that conflicts with a hold, or under a fencing token
//! that isn't later than its last. So holds never overlap, and later grants get later tokens.

use std::hash::Hasher;

use siphasher::sip::SipHasher13;

use crate::record::Permits;

/// A mutex's permit limit. It's stored as a lock with the maximum number of permits, all of which its holder takes.
pub(super) const PERMITS_OF_MUTEX: u32 = Permits::ALL;

/// A set of node indices, and how many of them must agree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The nodes.
    pub members: Vec<usize>,
    /// How many have to agree.
    pub votes: usize,
}

impl Group {
    pub(super) fn count(&self, condition: impl Fn(usize) -> bool) -> usize {
        self.members.iter().filter(|node| condition(**node)).count()
    }
}

/// The nodes that vote. Every group must agree, and there are two during a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voters(pub Vec<Group>);

impl Voters {
    pub(super) fn groups(&self) -> &[Group] {
        &self.0
    }

    /// Whether enough nodes of each group agree.
    pub fn agree(&self, agrees: impl Fn(usize) -> bool) -> bool {
        self.agree_by(&agrees)
    }

    fn agree_by(&self, agrees: &dyn Fn(usize) -> bool) -> bool {
        self.groups().iter().all(|group| group.count(agrees) >= group.votes)
    }

    /// Returns the largest value that enough nodes in each group reach, or `None` if too few have one.
    pub fn agreed_value(&self, value_at: impl Fn(usize) -> Option<u64>) -> Option<u64> {
        let values = self.groups().iter().flat_map(|group| &group.members).filter_map(|node| value_at(*node));
        let enough_have_at_least = |least: u64| self.agree(|node| value_at(node).is_some_and(|value| value >= least));
        values.filter(|value| enough_have_at_least(*value)).max()
    }

    /// Returns every node, without duplicates.
    pub fn nodes(&self) -> Vec<usize> {
        let mut nodes: Vec<usize> = self.groups().iter().flat_map(|group| group.members.iter().copied()).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// Returns just the first group, which is the only one that knows all holds during a membership change.
    pub(super) fn only_old_members(&self) -> Self {
        Self(self.groups()[..1].to_vec())
    }

    /// Returns the first group's nodes, which during a change are the old members.
    pub(super) fn old_members(&self) -> &[usize] {
        &self.groups()[0].members
    }

    /// Whether these nodes overlap with every set of nodes that could have reached agreement.
    pub fn overlap_with(&self, is_among: impl Fn(usize) -> bool) -> bool {
        self.groups().iter().all(|group| {
            // They do if the other members are too few to agree on their own.
            let others = group.members.len() - group.count(&is_among);
            others < group.votes
        })
    }
}

/// Returns how many of `nodes` must agree on a request for a lock with `limit` permits.
///
/// For a mutex, that's a majority. Otherwise there are `nodes · limit` votes in total, and `limit + 1` requests must
/// not all get `v` of them, so `(limit + 1) · v` has to exceed that total.
pub fn votes_needed(nodes: usize, limit: u32) -> usize {
    let most_holders = if limit == Permits::ALL { 1 } else { u64::from(limit) };
    // With a resizable semaphore's limit, this would overflow a 32-bit `usize`.
    let all_votes = nodes as u64 * most_holders;
    (all_votes / (most_holders + 1) + 1) as usize
}

pub(super) fn majority_of(nodes: usize) -> usize {
    votes_needed(nodes, PERMITS_OF_MUTEX)
}

/// How strongly a key prefers a node. The highest score owns the key, and must match across clients and versions.
///
/// This is rendezvous hashing (Thaler and Ravishankar, 1998): every node gets an equal share of the keys, and adding or
/// removing one moves no keys between the others.
pub(super) fn preference(key: &str, node: &str) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(node.as_bytes());
    // This byte never occurs in UTF-8, so it separates the two names.
    hasher.write_u8(0xff);
    hasher.write(key.as_bytes());
    hasher.finish()
}

/// Turns the [`preference`] for a node into a score that gives the node a share of the keys in proportion to its
/// `weight`. Nodes with equal weights keep their order.
pub(super) fn weighted(preference: u64, weight: u32) -> u64 {
    /// How many bits a double holds exactly.
    const BITS: u32 = f64::MANTISSA_DIGITS;
    let highest_bits = preference >> (u64::BITS - BITS);
    // Map the preference to between 0 and 1. Adding 0.5 avoids taking the logarithm of 0.
    let fraction = (highest_bits as f64 + 0.5) / (1_u64 << BITS) as f64;
    // The weighted rendezvous hashing formula. The logarithm is negative, so the score is positive.
    let score = -f64::from(weight) / fraction.ln();
    // Positive doubles have the same order as their bits.
    score.to_bits()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_requests_than_permits_can_get_enough_votes() {
        for nodes in 1..=9 {
            for limit in 1..=20 {
                let votes = votes_needed(nodes, limit);
                assert!(votes <= nodes, "one request can get enough votes");
                assert!((limit as usize + 1) * votes > nodes * limit as usize, "{nodes} nodes, {limit} permits");
            }
        }
        assert_eq!(votes_needed(5, Permits::ALL), 3);
        assert_eq!(votes_needed(5, 1), 3);
        assert_eq!(votes_needed(5, 2), 4);
        assert_eq!(votes_needed(4, 1), 3);
        assert_eq!(votes_needed(9, Permits::RESIZABLE), 9);
    }

    /// Whether the bit set contains `node`.
    fn contains(set: u32, node: usize) -> bool {
        set & (1 << node) != 0
    }

    fn are_disjoint(set: u32, other: u32) -> bool {
        set & other == 0
    }

    #[test]
    fn two_majorities_have_a_node_in_common_also_while_the_members_change() {
        let old_group = Group { members: vec![0, 1, 2], votes: 2 };
        let new_group = Group { members: vec![1, 2, 3, 4, 5], votes: 3 };
        let joint = Voters(vec![old_group.clone(), new_group.clone()]);
        let old = Voters(vec![old_group]);
        let new = Voters(vec![new_group]);
        let is_enough = |set: u32, voters: &Voters| voters.agree(|node| contains(set, node));
        let all_sets = || 0..1 << 6;
        for majority in all_sets().filter(|set| is_enough(*set, &joint)) {
            for others in all_sets().filter(|set| are_disjoint(*set, majority)) {
                assert!(!is_enough(others, &joint));
                assert!(!is_enough(others, &old), "before the change");
                assert!(!is_enough(others, &new), "after the change");
            }
        }
    }

    #[test]
    fn an_agreed_value_is_one_that_enough_nodes_have() {
        let group = |members: &[usize]| Group { members: members.to_vec(), votes: votes_needed(members.len(), 1) };
        let one = Voters(vec![group(&[0, 1, 2])]);
        let joint = Voters(vec![group(&[0, 1, 2]), group(&[2, 3, 4])]);
        for (voters, values, agreed) in [
            (&one, [Some(5), Some(7), Some(3), None, None], Some(5)),
            (&one, [None, Some(7), Some(3), None, None], Some(3)),
            (&one, [None, Some(7), None, Some(7), Some(7)], None),
            (&joint, [Some(5), Some(7), Some(3), Some(2), Some(9)], Some(3)),
            (&joint, [Some(5), Some(7), Some(3), Some(2), None], Some(2)),
        ] {
            assert_eq!(voters.agreed_value(|node| values[node]), agreed, "{values:?}");
        }
    }

    #[test]
    fn nodes_overlap_with_every_majority_or_miss_one() {
        for nodes in 1..=7_usize {
            let voters = Voters(vec![Group { members: (0..nodes).collect(), votes: votes_needed(nodes, 1) }]);
            let all_sets = || 0..1 << nodes;
            let is_majority = |set: u32| voters.agree(|node| contains(set, node));
            for asked in all_sets() {
                let overlaps = voters.overlap_with(|node| contains(asked, node));
                let misses_one = all_sets().any(|set| is_majority(set) && are_disjoint(set, asked));
                assert_eq!(overlaps, !misses_one);
            }
        }
    }
}
