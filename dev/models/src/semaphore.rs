//! A semaphore on a quorum: the number of votes that a permit needs.
//!
//! | action | code in `tenure/src/store/builtin/quorum/` |
//! | --- | --- |
//! | `acquire` | `Inner::acquire` in `locks/acquire.rs` |
//! | `proposal_arrives` | `Round::agreed_grant` in `locks/votes.rs`, `votes_needed` in `voters.rs` |
//! | `propose_later_fence` | `Inner::vote` in `locks/acquire.rs`, after `Decision::Outbid` |
//! | `release` | `Inner::release` in `locks/release.rs` |
//!
//! **What it models.** Three clients each want one of two permits. Each node grants both permits, so two requests can
//! meet at a node without excluding each other. Only the number of votes limits the holders.
//!
//! A fence promises less than for a mutex: either of two concurrent holders may have the later one. But no two have the
//! same fence, and a request that begins after a grant gets a later one.
//!
//! **What it leaves out.** Drawn fences. Late messages, renewals and restarts: `ballot.rs` and `restart.rs` have them,
//! and only need any two sets of votes to overlap.
//!
//! **Bounds.** Three nodes, one request each, and a second round for one client: 240,000 states. The planted bugs are
//! found after 8 and 12 steps.

use stateright::{Model, Property};
use tenure::internals::Voters;

use crate::mutex_record::Id;
use crate::semaphore_record::{Answer, SemaphoreRecord};
use crate::{must_fail, must_hold, voters};

const CLIENTS: usize = 3;
const PERMITS: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// A majority is enough, as for a mutex.
    Majority,
    /// Grants under different fences count together.
    MixedVotes,
}

#[derive(Clone, Debug)]
struct Semaphore<const N: usize> {
    bug: Option<Bug>,
    /// How many rounds each client has.
    rounds: [u8; CLIENTS],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct State<const N: usize> {
    nodes: [Node; N],
    clients: [Client; CLIENTS],
    /// The latest fence of a hold.
    last_fence: u8,
    was_fence_stale: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Node {
    record: SemaphoreRecord,
    /// Whether each client's proposal is in flight to this node.
    in_flight: [bool; CLIENTS],
    /// The fence that it has granted to each client in this round, or zero.
    votes: [u8; CLIENTS],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Client {
    phase: Phase,
    round: u8,
    fence: u8,
    /// `State::last_fence` when the request began.
    last_fence_at_start: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Idle,
    Voting,
    Held,
    Released,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Acquire(usize),
    ProposalArrives { client: usize, node: usize },
    ProposeLaterFence(usize),
    Release(usize),
    Expire { client: usize, node: usize },
}

/// The actions.
impl<const N: usize> Semaphore<N> {
    fn acquire(&self, state: &mut State<N>, client: usize) {
        state.clients[client].last_fence_at_start = state.last_fence;
        self.propose(state, client, 1);
    }

    fn proposal_arrives(&self, state: &mut State<N>, client: usize, node: usize) {
        let me = state.clients[client];
        let node = &mut state.nodes[node];
        node.in_flight[client] = false;
        let answer = node.record.acquire(PERMITS, client as Id, me.fence, false);

        if let (Answer::Held(fence), Phase::Voting) = (answer, me.phase) {
            node.votes[client] = fence;
            self.decide(state, client);
        }
    }

    fn propose_later_fence(&self, state: &mut State<N>, client: usize) -> Option<()> {
        let latest_fence = state.nodes.iter().map(|node| node.votes[client]).max()?;
        self.propose(state, client, latest_fence + 1);
        Some(())
    }

    /// The client releases, gives up, or reaches its deadline.
    fn release(&self, state: &mut State<N>, client: usize) {
        state.clients[client] = Client { phase: Phase::Released, ..Client::default() };
        for node in &mut state.nodes {
            node.in_flight[client] = false;
            node.votes[client] = 0;
        }
    }

    /// An entry expires, or its release arrives.
    fn expire(&self, state: &mut State<N>, client: usize, node: usize) {
        state.nodes[node].record.release(PERMITS, client as Id);
    }
}

impl<const N: usize> Semaphore<N> {
    fn voters(&self) -> Voters {
        voters(N, if self.bug == Some(Bug::Majority) { 1 } else { PERMITS })
    }

    fn is_held_under_any_fence(&self, state: &State<N>, client: usize) -> bool {
        self.voters().agree(|node| state.nodes[node].votes[client] > 0)
    }

    /// Begins a round.
    fn propose(&self, state: &mut State<N>, client: usize, fence: u8) {
        let me = &mut state.clients[client];
        me.phase = Phase::Voting;
        me.round += 1;
        me.fence = fence;

        for node in &mut state.nodes {
            node.in_flight[client] = true;
            node.votes[client] = 0;
        }
    }

    /// Begins the hold if enough nodes have granted one fence.
    fn decide(&self, state: &mut State<N>, client: usize) {
        let vote = |node: usize| state.nodes[node].votes[client];
        let is_agreed = |fence: &u8| *fence > 0 && self.voters().agree(|node| vote(node) == *fence);
        let agreed_fence = match self.bug {
            Some(Bug::MixedVotes) => self.is_held_under_any_fence(state, client).then_some(state.clients[client].fence),
            _ => (0..N).map(vote).find(is_agreed),
        };
        let Some(fence) = agreed_fence else { return };

        let is_duplicate = state.clients.iter().any(|other| other.phase == Phase::Held && other.fence == fence);
        let me = &mut state.clients[client];
        me.phase = Phase::Held;
        me.fence = fence;
        state.was_fence_stale |= is_duplicate || fence <= me.last_fence_at_start;
        state.last_fence = state.last_fence.max(fence);
    }
}

impl<const N: usize> Model for Semaphore<N> {
    type State = State<N>;
    type Action = Action;

    fn init_states(&self) -> Vec<State<N>> {
        let clients = [Client::default(); CLIENTS];
        vec![State { nodes: [Node::default(); N], clients, last_fence: 0, was_fence_stale: false }]
    }

    fn actions(&self, state: &State<N>, actions: &mut Vec<Action>) {
        for (client, me) in state.clients.iter().enumerate() {
            // The clients begin in order. The last two are interchangeable.
            let is_next = client == 0 || state.clients[client - 1].phase != Phase::Idle;
            match me.phase {
                Phase::Idle if is_next => actions.push(Action::Acquire(client)),
                Phase::Voting | Phase::Held => actions.push(Action::Release(client)),
                Phase::Idle | Phase::Released => {}
            }

            let has_round_left = me.phase == Phase::Voting && me.round < self.rounds[client];
            if has_round_left && self.is_held_under_any_fence(state, client) {
                actions.push(Action::ProposeLaterFence(client));
            }

            for (node, Node { record, in_flight, .. }) in state.nodes.iter().enumerate() {
                if in_flight[client] {
                    actions.push(Action::ProposalArrives { client, node });
                }
                if me.phase == Phase::Released && record.fence_of(client as Id).is_some() {
                    actions.push(Action::Expire { client, node });
                }
            }
        }
    }

    fn next_state(&self, state: &State<N>, action: Action) -> Option<State<N>> {
        let mut next = *state;
        match action {
            Action::Acquire(client) => self.acquire(&mut next, client),
            Action::ProposalArrives { client, node } => self.proposal_arrives(&mut next, client, node),
            Action::ProposeLaterFence(client) => self.propose_later_fence(&mut next, client)?,
            Action::Release(client) => self.release(&mut next, client),
            Action::Expire { client, node } => self.expire(&mut next, client, node),
        }

        // The nodes are interchangeable.
        next.nodes.sort_unstable();
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("no more holds than permits", |_, state: &State<N>| state.held() <= PERMITS as usize),
            Property::always("a later request has a later fence", |_, state: &State<N>| !state.was_fence_stale),
            Property::sometimes("all permits are held", |_, state: &State<N>| state.held() == PERMITS as usize),
            Property::sometimes("a permit is held again", |_, state: &State<N>| {
                state.held() == PERMITS as usize && state.clients.iter().any(|client| client.phase == Phase::Released)
            }),
        ]
    }
}

impl<const N: usize> State<N> {
    fn held(&self) -> usize {
        self.clients.iter().filter(|client| client.phase == Phase::Held).count()
    }
}

#[test]
fn a_semaphore_grants_as_many_holds_as_it_has_permits() {
    must_hold("semaphore, 3 nodes", Semaphore::<3> { bug: None, rounds: [2, 1, 1] });
}

#[test]
fn every_planted_bug_is_found() {
    must_fail("semaphore, a majority", Semaphore::<3> { bug: Some(Bug::Majority), rounds: [2, 1, 1] });
    must_fail("semaphore, mixed votes", Semaphore::<3> { bug: Some(Bug::MixedVotes), rounds: [2, 1, 1] });
}
