//! Votes and fences, on nodes that keep their data.
//!
//! | action | code in `tenure/src/store/builtin/quorum/locks/` |
//! | --- | --- |
//! | `acquire`, `proposal_arrives` | `Inner::acquire` in `acquire.rs`, `Inner::propose` in `round.rs` |
//! | `reply_arrives` | `Round::agreed_grant` in `votes.rs`, `Renewal::agreed_grant` in `renew.rs` |
//! | `propose_later_fence` | `Inner::vote` in `acquire.rs`, after `Decision::Outbid` |
//! | `renew`, `renewal_arrives` | `Inner::renew` in `renew.rs` |
//! | `release`, `release_arrives` | `Inner::release` in `release.rs`, `Request::end_attempt` in `requests.rs` |
//!
//! **What it models.** Two clients acquire, are outbid, give up, hold, renew, miss their deadlines, and begin again. A
//! proposal arrives at any time, also long after its client has moved on, or never. A reply arrives at any time until
//! the client sends something else, or never. So messages are lost, repeated, delayed and reordered. The clients'
//! clocks stand still, one ahead of the other, so the order of the fences cannot depend on them.
//!
//! **What it leaves out.** The queue: it only makes collisions rarer, and its grants are ordinary votes. Tombstones: a
//! late proposal may always be granted here, and nobody counts that vote. Only the last proposal of an attempt can
//! arrive at a node, and earlier ones are lost.
//!
//! **Bounds.** Three nodes, one attempt each with two rounds and a renewal, repeated proposals: 940,000 states. Two
//! attempts by one client, with two rounds: 570,000. Five nodes, one attempt each with two rounds: 48,000. The planted
//! bugs are found after 9 to 24 steps.

use stateright::{Model, Property};

use self::state::{ATTEMPTS, CLIENTS, Client, Node, Phase, State};
use crate::mutex_record::{Answer, Id};
use crate::{majority, must_fail, must_hold};

mod state;

/// The end of a new hold, in ttls.
const FIRST_DEADLINE: u8 = 1;
const RENEWED_DEADLINE: u8 = 2;
/// A proposed fence that leaves the choice to the node.
const ANY_FENCE: u8 = 0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// Each node chooses a fence, and the client takes the largest.
    LargestCounter,
    /// The client also writes that fence back to a majority, but the nodes do not check who holds the lock.
    WriteBack,
    /// A node grants its last fence again.
    EqualFence,
    /// A majority of grants is enough, under any fences.
    MixedVotes,
    /// A new attempt reuses the id of the last one, so it gets that one's late messages.
    SameId,
}

#[derive(Clone, Debug)]
struct Ballot<const N: usize> {
    bug: Option<Bug>,
    attempts: [u8; CLIENTS],
    rounds: u8,
    renews: bool,
    /// Whether a proposal may arrive several times while its client waits for the reply.
    repeats: bool,
    /// Each client's clock, which is the first fence that it proposes.
    clocks: [u8; CLIENTS],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Acquire(usize),
    ProposalArrives { client: usize, attempt: u8, node: usize },
    ReplyArrives { client: usize, node: usize },
    ProposeLaterFence(usize),
    WriteBackArrives { client: usize, node: usize },
    Renew(usize),
    RenewalArrives { client: usize, node: usize },
    FirstTtlEnds(usize),
    Release(usize),
    ReleaseArrives { client: usize, attempt: u8, node: usize },
    Expire { node: usize },
}

/// The actions.
impl<const N: usize> Ballot<N> {
    fn acquire(&self, state: &mut State<N>, client: usize) {
        let me = &mut state.clients[client];
        me.phase = Phase::Voting;
        me.attempt += 1;
        state.propose(client, self.clocks[client]);
    }

    fn proposal_arrives(&self, state: &mut State<N>, client: usize, attempt: u8, node: usize) {
        let me = &state.clients[client];
        let Node { record, messages } = &mut state.nodes[node];
        let fence = match self.bug {
            Some(Bug::LargestCounter | Bug::WriteBack) => ANY_FENCE,
            _ => me.proposed_fence(attempt),
        };

        let last_fence = record.fence;
        if self.has(Bug::EqualFence) && fence == last_fence {
            record.fence -= 1;
        }
        let answer = record.acquire(self.id(client, attempt), fence);
        record.fence = record.fence.max(last_fence);

        let is_awaited = me.phase == Phase::Voting && (me.attempt == attempt || self.has(Bug::SameId));
        messages[client].proposals[attempt as usize - 1] = self.repeats && is_awaited;
        if is_awaited {
            messages[client].send_reply(answer);
        }
    }

    fn reply_arrives(&self, state: &mut State<N>, client: usize, node: usize) {
        state.nodes[node].messages[client].has_reply_arrived = true;
        let Some(fence) = self.agreed_fence(state, client) else { return };

        let me = &mut state.clients[client];
        match me.phase {
            Phase::Voting if self.has(Bug::WriteBack) => {
                me.phase = Phase::WritingBack;
                me.fence = fence;
                state.forget_replies(client);
            }
            Phase::Voting | Phase::WritingBack => {
                me.phase = Phase::Held;
                me.fence = fence;
                me.deadline = FIRST_DEADLINE;
                state.was_fence_stale |= fence <= state.last_fence;
                state.had_earlier_hold = state.last_fence > 0;
                state.last_fence = fence;
            }
            Phase::Renewing if fence >= me.fence => {
                me.phase = Phase::Held;
                me.deadline = RENEWED_DEADLINE;
            }
            _ => {}
        }
    }

    fn propose_later_fence(&self, state: &mut State<N>, client: usize) -> Option<()> {
        let latest_fence = state.nodes.iter().filter_map(|node| node.messages[client].vote()).max()?;
        if !state.is_held_under_any_fence(client) {
            return None;
        }

        state.propose(client, latest_fence + 1);
        state.forget_replies(client);
        Some(())
    }

    /// Only with `Bug::WriteBack`.
    fn write_back_arrives(&self, state: &mut State<N>, client: usize, node: usize) {
        let fence = state.clients[client].fence;
        let Node { record, messages } = &mut state.nodes[node];
        record.fence = record.fence.max(fence);
        messages[client].send_reply(Answer::Held(fence));
    }

    fn renew(&self, state: &mut State<N>, client: usize) {
        state.clients[client].phase = Phase::Renewing;
        state.forget_replies(client);
    }

    fn renewal_arrives(&self, state: &mut State<N>, client: usize, node: usize) {
        let id = self.id(client, state.clients[client].attempt);
        let answer = state.nodes[node].record.renew(id, RENEWED_DEADLINE);
        state.nodes[node].messages[client].send_reply(answer);
    }

    /// Only for a hold with a renewal. `release` stands for the end of the last ttl.
    fn first_ttl_ends(&self, state: &mut State<N>, client: usize) {
        state.clients[client].elapsed += 1;
    }

    /// The client releases, gives up, or reaches its deadline. That needs no message, because its entries may expire at
    /// any moment from now on.
    fn release(&self, state: &mut State<N>, client: usize) {
        let Client { attempt, proposed_fences, .. } = state.clients[client];
        state.clients[client] = Client { attempt, proposed_fences, ..Client::default() };

        if self.has(Bug::SameId) {
            for node in &mut state.nodes {
                node.messages[client].releases[attempt as usize - 1] = true;
            }
        } else {
            state.forget_replies(client);
        }
    }

    /// Only with `Bug::SameId`, where a release can end a later attempt.
    fn release_arrives(&self, state: &mut State<N>, client: usize, attempt: u8, node: usize) {
        state.nodes[node].messages[client].releases[attempt as usize - 1] = false;
        state.nodes[node].record.release(self.id(client, attempt), false);
    }

    fn expire(&self, state: &mut State<N>, node: usize) -> Option<()> {
        let holder = state.nodes[node].record.holder?;
        for (client, me) in state.clients.iter().enumerate() {
            let is_holder = me.phase != Phase::Idle && self.id(client, me.attempt) == holder.id;
            if is_holder && me.elapsed < holder.ttls {
                return None;
            }
        }

        state.nodes[node].record.expire();
        Some(())
    }
}

impl<const N: usize> Ballot<N> {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn id(&self, client: usize, attempt: u8) -> Id {
        let attempt = if self.has(Bug::SameId) { 1 } else { attempt };
        (client * ATTEMPTS) as Id + attempt - 1
    }

    fn agreed_fence(&self, state: &State<N>, client: usize) -> Option<u8> {
        let me = &state.clients[client];
        let vote = |node: usize| state.nodes[node].messages[client].vote();
        let mut fences = (0..N).filter_map(vote);
        match self.bug {
            Some(Bug::LargestCounter | Bug::WriteBack) => {
                fences.max().filter(|_| state.is_held_under_any_fence(client))
            }
            Some(Bug::MixedVotes) => state.is_held_under_any_fence(client).then(|| me.proposed_fence(me.attempt)),
            _ => fences.find(|fence| majority(N, |node| vote(node) == Some(*fence))),
        }
    }

    fn client_actions(&self, state: &State<N>, client: usize, actions: &mut Vec<Action>) {
        let me = &state.clients[client];
        match me.phase {
            Phase::Idle if me.attempt < self.attempts[client] => actions.push(Action::Acquire(client)),
            Phase::Voting if me.round < self.rounds => actions.push(Action::ProposeLaterFence(client)),
            Phase::Held if self.renews && me.deadline == FIRST_DEADLINE => actions.push(Action::Renew(client)),
            _ => {}
        }

        if me.phase != Phase::Idle {
            actions.push(Action::Release(client));
        }
        if me.elapsed == 0 && (me.phase == Phase::Renewing || me.deadline == RENEWED_DEADLINE) {
            actions.push(Action::FirstTtlEnds(client));
        }
    }

    fn message_actions(&self, state: &State<N>, client: usize, node: usize, actions: &mut Vec<Action>) {
        let me = &state.clients[client];
        let messages = &state.nodes[node].messages[client];
        if messages.reply.is_some() && !messages.has_reply_arrived {
            actions.push(Action::ReplyArrives { client, node });
        }

        match me.phase {
            Phase::WritingBack => actions.push(Action::WriteBackArrives { client, node }),
            Phase::Renewing => actions.push(Action::RenewalArrives { client, node }),
            _ => {}
        }

        for attempt in 1..=me.attempt {
            if messages.proposals[attempt as usize - 1] {
                actions.push(Action::ProposalArrives { client, attempt, node });
            }
            if messages.releases[attempt as usize - 1] {
                actions.push(Action::ReleaseArrives { client, attempt, node });
            }
        }
    }
}

impl<const N: usize> Model for Ballot<N> {
    type State = State<N>;
    type Action = Action;

    fn init_states(&self) -> Vec<State<N>> {
        let clients = [Client::default(); CLIENTS];
        vec![State {
            nodes: [Node::default(); N],
            clients,
            last_fence: 0,
            was_fence_stale: false,
            had_earlier_hold: false,
        }]
    }

    fn actions(&self, state: &State<N>, actions: &mut Vec<Action>) {
        for client in 0..CLIENTS {
            self.client_actions(state, client, actions);
            for node in 0..N {
                self.message_actions(state, client, node, actions);
            }
        }

        let with_holder = (0..N).filter(|node| state.nodes[*node].record.holder.is_some());
        actions.extend(with_holder.map(|node| Action::Expire { node }));
    }

    fn next_state(&self, state: &State<N>, action: Action) -> Option<State<N>> {
        let mut next = *state;
        match action {
            Action::Acquire(client) => self.acquire(&mut next, client),
            Action::ProposalArrives { client, attempt, node } => {
                self.proposal_arrives(&mut next, client, attempt, node)
            }
            Action::ReplyArrives { client, node } => self.reply_arrives(&mut next, client, node),
            Action::ProposeLaterFence(client) => self.propose_later_fence(&mut next, client)?,
            Action::WriteBackArrives { client, node } => self.write_back_arrives(&mut next, client, node),
            Action::Renew(client) => self.renew(&mut next, client),
            Action::RenewalArrives { client, node } => self.renewal_arrives(&mut next, client, node),
            Action::FirstTtlEnds(client) => self.first_ttl_ends(&mut next, client),
            Action::Release(client) => self.release(&mut next, client),
            Action::ReleaseArrives { client, attempt, node } => self.release_arrives(&mut next, client, attempt, node),
            Action::Expire { node } => self.expire(&mut next, node)?,
        }

        next.normalize();
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("one hold at a time", |_, state: &State<N>| {
                state.clients.iter().filter(|client| client.holds()).count() <= 1
            }),
            Property::always("later holds have later fences", |_, state: &State<N>| !state.was_fence_stale),
            Property::sometimes("a hold", |_, state: &State<N>| state.clients[0].holds()),
            Property::sometimes("a renewed hold", |model: &Self, state: &State<N>| {
                !model.renews
                    || state.clients.iter().any(|client| client.holds() && client.deadline == RENEWED_DEADLINE)
            }),
            Property::sometimes("a hold after another's", |_, state: &State<N>| {
                state.clients[1].holds() && state.had_earlier_hold
            }),
        ]
    }
}

fn three(bug: Option<Bug>, attempts: [u8; CLIENTS]) -> Ballot<3> {
    Ballot { bug, attempts, rounds: 1, renews: false, repeats: false, clocks: [2, 1] }
}

#[test]
fn three_nodes_grant_one_hold_at_a_time_under_rising_fences() {
    must_hold("ballot, 3 nodes", Ballot { rounds: 2, renews: true, repeats: true, ..three(None, [1, 1]) });
    must_hold("ballot, 3 nodes, begun again", Ballot { rounds: 2, clocks: [1, 3], ..three(None, [2, 1]) });
}

#[test]
fn five_nodes_grant_one_hold_at_a_time_under_rising_fences() {
    let model = Ballot::<5> { bug: None, attempts: [1, 1], rounds: 2, renews: false, repeats: false, clocks: [1, 2] };
    must_hold("ballot, 5 nodes", model);
}

#[test]
fn every_planted_bug_is_found() {
    must_fail("ballot, largest counter", three(Some(Bug::LargestCounter), [2, 1]));
    must_fail("ballot, equal fence", Ballot { clocks: [1, 1], ..three(Some(Bug::EqualFence), [1, 1]) });
    must_fail("ballot, mixed votes", three(Some(Bug::MixedVotes), [1, 1]));
    must_fail("ballot, same id", three(Some(Bug::SameId), [2, 1]));
    must_fail("ballot, write-back", three(Some(Bug::WriteBack), [2, 1]));
}
