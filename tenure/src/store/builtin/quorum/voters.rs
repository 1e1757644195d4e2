//! Whose agreement decides about a lock, and which node a key prefers. Pure functions, which the crate `models` checks too.
//!
//! Any two majorities have a node in common. A node does not grant a lock beside a hold that excludes the request, nor
//! under a fence that is not later than its last one. So two holds never overlap, and of two fences that a majority granted
//! the later fence belongs to the later grant.

#![cfg_attr(not(feature = "internals"), expect(unreachable_pub, reason = "`internals` exports some of this"))]

use std::hash::Hasher;

use siphasher::sip::SipHasher13;

use crate::record::Permits;

/// Nodes, by number, and how many of them have to agree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The nodes.
    pub members: Vec<usize>,
    /// How many have to agree.
    pub votes: usize,
}

/// The nodes that decide. Each group has to agree: there are two groups while the members change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voters(pub Vec<Group>);

impl Voters {
    /// Whether enough nodes of each group agree.
    pub fn agree(&self, agrees: impl Fn(usize) -> bool) -> bool {
        self.0.iter().all(|group| group.members.iter().filter(|node| agrees(**node)).count() >= group.votes)
    }

    /// The largest value that enough nodes of each group have at least; `None` where too few have one.
    pub fn agreed_value(&self, value: impl Fn(usize) -> Option<u64>) -> Option<u64> {
        let mut values: Vec<u64> = self.nodes().into_iter().filter_map(&value).collect();
        values.sort_unstable_by(|a, b| b.cmp(a));
        values.into_iter().find(|least| self.agree(|node| value(node) >= Some(*least)))
    }

    /// Every node, once.
    pub fn nodes(&self) -> Vec<usize> {
        let mut nodes: Vec<usize> = self.0.iter().flat_map(|group| group.members.iter().copied()).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// The first group alone. While the members change, only that one knows all holds.
    pub(super) fn before_change(&self) -> Self {
        Self(self.0[..1].to_vec())
    }

    /// Whether these nodes have one in common with every set of nodes that could have agreed on something.
    pub fn overlap_with(&self, is_among: impl Fn(usize) -> bool) -> bool {
        let overlaps = |group: &Group| {
            let count = group.members.iter().filter(|node| is_among(**node)).count();
            count + group.votes > group.members.len()
        };
        self.0.iter().all(overlaps)
    }
}

/// How many of `nodes` have to agree on a request for a lock with `limit` permits.
///
/// For a mutex it is the majority. For `limit` permits, `limit + 1` requests must not all get `v` votes out of the
/// `nodes · limit` votes that there are: so `(limit + 1) · v` has to be more than that.
pub fn votes_needed(nodes: usize, limit: u32) -> usize {
    let limit = if limit == Permits::ALL { 1 } else { limit as usize };
    nodes * limit / (limit + 1) + 1
}

/// How much a key prefers a node. The node with the highest number has the key, for all clients and in every version.
///
/// This is rendezvous hashing (Thaler and Ravishankar, 1998): all nodes have the same share of the keys, and a node that comes
/// or goes moves no key between the others.
pub(super) fn preference(key: &str, node: &str) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(node.as_bytes());
    hasher.write_u8(0xff);
    hasher.write(key.as_bytes());
    hasher.finish()
}

/// The [`preference`] for a node whose share of the keys is `weight`. Equal weights keep the order of the nodes.
pub(super) fn weighted(preference: u64, weight: u32) -> u64 {
    // Between 0 and 1, with as many bits as a double has.
    let draw = ((preference >> 11) as f64 + 0.5) / (1_u64 << 53) as f64;
    // Positive doubles have the order of their bits.
    (-f64::from(weight) / draw.ln()).to_bits()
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
        assert_eq!(
            (votes_needed(5, Permits::ALL), votes_needed(5, 1), votes_needed(5, 2), votes_needed(4, 1)),
            (3, 3, 4, 3)
        );
    }

    #[test]
    fn two_majorities_have_a_node_in_common_also_while_the_members_change() {
        let joint =
            Voters(vec![Group { members: vec![0, 1, 2], votes: 2 }, Group { members: vec![1, 2, 3, 4, 5], votes: 3 }]);
        let agree = |set: u32, voters: &Voters| voters.agree(|node| set >> node & 1 == 1);
        let (old, new) = (Voters(joint.0[..1].to_vec()), Voters(joint.0[1..].to_vec()));
        for a in 0..64 {
            for b in (0..64).filter(|b| a & b == 0) {
                assert!(!(agree(a, &joint) && agree(b, &joint)));
                assert!(!(agree(a, &joint) && agree(b, &old)), "before the change");
                assert!(!(agree(a, &joint) && agree(b, &new)), "after the change");
            }
        }
    }

    #[test]
    fn an_agreed_value_is_one_that_enough_nodes_have() {
        let group = |members: &[usize]| Group { members: members.to_vec(), votes: votes_needed(members.len(), 1) };
        let (one, joint) = (Voters(vec![group(&[0, 1, 2])]), Voters(vec![group(&[0, 1, 2]), group(&[2, 3, 4])]));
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
            for asked in 0..1 << nodes {
                let overlap = voters.overlap_with(|node| asked >> node & 1 == 1);
                let missed =
                    (0..1 << nodes).any(|set: u32| set & asked == 0 && voters.agree(|node| set >> node & 1 == 1));
                assert_eq!(overlap, !missed);
            }
        }
    }
}
