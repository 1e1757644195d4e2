//! A node of a quorum that restarts with no data, or with stale data.
//!
//! | action | code in `tenure/src/store/builtin/quorum/` |
//! | --- | --- |
//! | `acquire`, `propose_later_fence` | `Inner::vote` in `locks/acquire.rs` |
//! | `ask_node` | `Round::decide` in `locks/votes.rs`, `Inner::restore` in `locks/renew.rs` |
//! | `read_fence` | `Inner::latest_other_fence` in `locks/round.rs` |
//! | `renew` | `Inner::renew` in `locks/renew.rs` |
//! | `release` | `Inner::release` in `locks/release.rs` |
//! | `restart`, `longest_ttl_ends` | `Node::trust` in `node.rs` |
//!
//! **What it models.** Clients acquire, are outbid, hold, renew, miss their deadlines, and begin again, while nodes
//! restart. A restarted node has no vote for the longest ttl. After that, its vote only counts if enough other nodes
//! confirm that they know no later fence. A client keeps a vote that it got before the restart.
//!
//! **What it leaves out.** Late and repeated messages, which `ballot.rs` has: a request without a reply either never
//! arrived, or has left an entry that will expire. The end of the retention: a restarted node never gets `Trust::Full`
//! again. If too few nodes are left to confirm a fence, the real client relies on its clock, and here it gets no lock.
//!
//! **Bounds.** Three nodes, two restarts, one saved record, one attempt each with two rounds and a renewal: 210,000
//! states. Two attempts by one client, one restart: 72,000. Five nodes, two restarts: 50,000. The planted bugs are
//! found after 7 to 13 steps.

use stateright::{Model, Property};

use self::state::{AttemptAtNode, CLIENTS, Client, Deadline, Node, Phase, State, Trust, Vote};
use crate::mutex_record::{Answer, MutexRecord};
use crate::{must_fail, must_hold, voters};

mod state;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// A restarted node has full trust at once.
    VotesAtOnce,
    /// A restarted node has full trust after the longest ttl.
    NoConfirmation,
    /// The client reads one node too few.
    TooFewRead,
    /// Any vote confirms the fence, even a vote for a later one.
    AnyVoteConfirms,
}

#[derive(Clone, Debug)]
struct Restart<const N: usize> {
    bug: Option<Bug>,
    attempts: [u8; CLIENTS],
    rounds: u8,
    restarts: u8,
    /// Whether a node may restart with data that it saved earlier.
    stale: bool,
    renews: bool,
    /// Each client's clock, which is the first fence that it proposes.
    clocks: [u8; CLIENTS],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Acquire(usize),
    AskNode { client: usize, node: usize },
    ProposeLaterFence(usize),
    ReadFence { client: usize, node: usize },
    Renew(usize),
    Release(usize),
    Expire { node: usize },
    Save { node: usize },
    Restart { node: usize, stale: bool },
    LongestTtlEnds { node: usize },
}

/// The actions.
impl<const N: usize> Restart<N> {
    fn acquire(&self, state: &mut State<N>, client: usize) {
        state.clients[client].attempt += 1;
        state.propose(client, self.clocks[client]);
    }

    /// Also for a renewal: the same operation renews an entry, or restores it at a node that lacks it.
    fn ask_node(&self, state: &mut State<N>, client: usize, node: usize) {
        let me = state.clients[client];
        let id = state.id(client);
        let node = &mut state.nodes[node];
        if let Answer::Held(fence) = node.record.acquire(id, me.fence) {
            node.attempts[client].vote = Some(Vote { fence, trust: node.trust });
        }

        if me.phase == Phase::Renewing {
            self.decide_renewal(state, client);
        } else {
            self.decide_round(state, client);
        }
    }

    fn propose_later_fence(&self, state: &mut State<N>, client: usize) -> Option<()> {
        let latest_fence = state.granted_fences(client).max()?;
        state.propose(client, latest_fence + 1);
        Some(())
    }

    fn read_fence(&self, state: &mut State<N>, client: usize, node: usize) {
        let me = state.clients[client];
        let last_fence = state.nodes[node].record.fence;
        if last_fence < me.fence {
            state.nodes[node].attempts[client].was_read = true;
            self.decide_round(state, client);
        } else if me.round < self.rounds {
            state.propose(client, last_fence + 1);
        } else {
            self.release(state, client);
        }
    }

    fn renew(&self, state: &mut State<N>, client: usize) {
        state.clients[client].phase = Phase::Renewing;
        for attempt in state.attempts_mut(client) {
            if attempt.deadline == Deadline::FromBeforeRestart {
                attempt.deadline = Deadline::Renewing;
            }
        }
    }

    /// The client releases, gives up, or reaches its deadline.
    fn release(&self, state: &mut State<N>, client: usize) {
        state.clients[client] = Client { attempt: state.clients[client].attempt, ..Client::default() };
        for attempt in state.attempts_mut(client) {
            *attempt = AttemptAtNode::default();
        }
    }

    fn expire(&self, state: &mut State<N>, node: usize) {
        state.nodes[node].record.expire();
    }

    /// The server writes its data to disk.
    fn save(&self, state: &mut State<N>, node: usize) {
        state.may_save = false;
        state.nodes[node].saved = Some(state.nodes[node].record);
    }

    fn restart(&self, state: &mut State<N>, node: usize, stale: bool) {
        state.restarts_left -= 1;
        let node = &mut state.nodes[node];
        node.record = if stale { node.saved.unwrap_or_default() } else { MutexRecord::default() };
        node.trust = if self.has(Bug::VotesAtOnce) { Trust::Full } else { Trust::NoVote };

        for (attempt, me) in node.attempts.iter_mut().zip(&state.clients) {
            if me.phase != Phase::Idle {
                attempt.deadline = Deadline::FromBeforeRestart;
            }
        }
    }

    fn longest_ttl_ends(&self, state: &mut State<N>, node: usize) {
        state.nodes[node].trust = if self.has(Bug::NoConfirmation) { Trust::Full } else { Trust::KnowsHolds };
    }
}

impl<const N: usize> Restart<N> {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn decide_round(&self, state: &mut State<N>, client: usize) {
        let proposed = state.clients[client].fence;
        let fully_trusted = state.granted_fences(client).find(|fence| state.is_agreed(client, *fence, Trust::Full));
        let fence = match fully_trusted {
            Some(fence) => fence,
            None if state.is_agreed(client, proposed, Trust::KnowsHolds) && self.is_fence_confirmed(state, client) => {
                proposed
            }
            None => return,
        };

        state.clients[client].phase = Phase::Held;
        state.clients[client].fence = fence;
        state.forget_answers(client);

        state.needed_restarted_node |= fully_trusted.is_none();
        state.was_fence_stale |= fence <= state.last_fence;
        state.last_fence = fence;
    }

    fn decide_renewal(&self, state: &mut State<N>, client: usize) {
        if !state.is_agreed(client, state.clients[client].fence, Trust::KnowsHolds) {
            return;
        }

        state.clients[client].phase = Phase::Held;
        state.clients[client].has_renewed = true;
        for attempt in state.attempts_mut(client) {
            attempt.vote = None;
            if attempt.deadline == Deadline::Renewing {
                attempt.deadline = Deadline::FromAfterRestart;
            }
        }
    }

    /// Whether each majority has a node that has kept its data, and knows no later fence than the proposed one.
    fn is_fence_confirmed(&self, state: &State<N>, client: usize) -> bool {
        let confirms =
            |node: usize| state.nodes[node].attempts[client].was_read || self.has_reliably_granted(state, client, node);
        let voters = voters(N, 1);
        if self.has(Bug::TooFewRead) {
            return (0..N).any(|unread| voters.overlap_with(|node| node == unread || confirms(node)));
        }
        voters.overlap_with(confirms)
    }

    fn has_reliably_granted(&self, state: &State<N>, client: usize, node: usize) -> bool {
        let Some(vote) = state.vote(client, node) else { return false };
        vote.trust == Trust::Full && (vote.fence == state.clients[client].fence || self.has(Bug::AnyVoteConfirms))
    }

    fn client_actions(&self, state: &State<N>, client: usize, actions: &mut Vec<Action>) {
        let me = &state.clients[client];
        if matches!(me.phase, Phase::Voting | Phase::Renewing) {
            let pending = (0..N).filter(|node| state.vote(client, *node).is_none());
            actions.extend(pending.map(|node| Action::AskNode { client, node }));
        }
        if me.phase != Phase::Idle {
            actions.push(Action::Release(client));
        }

        match me.phase {
            Phase::Idle if me.attempt < self.attempts[client] => actions.push(Action::Acquire(client)),
            Phase::Voting if me.round < self.rounds && state.is_held_under_any_fence(client) => {
                actions.push(Action::ProposeLaterFence(client));
            }
            Phase::Held if self.renews && !me.has_renewed => actions.push(Action::Renew(client)),
            _ => {}
        }

        if me.phase == Phase::Voting && state.is_agreed(client, me.fence, Trust::KnowsHolds) {
            for node in 0..N {
                if state.nodes[node].trust == Trust::Full && !self.has_reliably_granted(state, client, node) {
                    actions.push(Action::ReadFence { client, node });
                }
            }
        }
    }

    fn node_actions(&self, state: &State<N>, node: usize, actions: &mut Vec<Action>) {
        let Node { record, saved, trust, attempts } = state.nodes[node];
        if record.holder.is_some_and(|holder| !state.is_in_use(holder.id)) {
            actions.push(Action::Expire { node });
        }
        if state.may_save {
            actions.push(Action::Save { node });
        }

        if state.restarts_left > 0 {
            actions.push(Action::Restart { node, stale: false });
            if saved.is_some() {
                actions.push(Action::Restart { node, stale: true });
            }
        }
        if trust == Trust::NoVote && attempts.iter().all(|attempt| attempt.deadline == Deadline::FromAfterRestart) {
            actions.push(Action::LongestTtlEnds { node });
        }
    }
}

impl<const N: usize> Model for Restart<N> {
    type State = State<N>;
    type Action = Action;

    fn init_states(&self) -> Vec<State<N>> {
        let node =
            Node { record: MutexRecord::default(), saved: None, trust: Trust::Full, attempts: Default::default() };
        vec![State {
            nodes: [node; N],
            clients: [Client::default(); CLIENTS],
            restarts_left: self.restarts,
            may_save: self.stale,
            last_fence: 0,
            was_fence_stale: false,
            needed_restarted_node: false,
        }]
    }

    fn actions(&self, state: &State<N>, actions: &mut Vec<Action>) {
        for client in 0..CLIENTS {
            self.client_actions(state, client, actions);
        }
        for node in 0..N {
            self.node_actions(state, node, actions);
        }
    }

    fn next_state(&self, state: &State<N>, action: Action) -> Option<State<N>> {
        let mut next = *state;
        match action {
            Action::Acquire(client) => self.acquire(&mut next, client),
            Action::AskNode { client, node } => self.ask_node(&mut next, client, node),
            Action::ProposeLaterFence(client) => self.propose_later_fence(&mut next, client)?,
            Action::ReadFence { client, node } => self.read_fence(&mut next, client, node),
            Action::Renew(client) => self.renew(&mut next, client),
            Action::Release(client) => self.release(&mut next, client),
            Action::Expire { node } => self.expire(&mut next, node),
            Action::Save { node } => self.save(&mut next, node),
            Action::Restart { node, stale } => self.restart(&mut next, node, stale),
            Action::LongestTtlEnds { node } => self.longest_ttl_ends(&mut next, node),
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
            Property::sometimes("a hold by the vote of a restarted node", |_, state: &State<N>| {
                state.needed_restarted_node
            }),
        ]
    }
}

fn three(bug: Option<Bug>) -> Restart<3> {
    Restart { bug, attempts: [1, 1], rounds: 2, restarts: 1, stale: false, renews: false, clocks: [3, 1] }
}

#[test]
fn a_node_that_lost_its_data_breaks_nothing() {
    must_hold("restart, 3 nodes", Restart { renews: true, restarts: 2, stale: true, ..three(None) });
    must_hold("restart, 3 nodes, begun again", Restart { attempts: [2, 1], ..three(None) });
}

#[test]
fn five_nodes_survive_two_losses_of_data() {
    let model = Restart::<5> {
        bug: None,
        attempts: [1, 1],
        rounds: 1,
        restarts: 2,
        stale: false,
        renews: false,
        clocks: [1, 3],
    };
    must_hold("restart, 5 nodes", model);
}

#[test]
fn every_planted_bug_is_found() {
    must_fail("restart, votes at once", three(Some(Bug::VotesAtOnce)));
    must_fail("restart, no confirmation", three(Some(Bug::NoConfirmation)));
    must_fail("restart, any vote confirms", Restart { attempts: [2, 1], ..three(Some(Bug::AnyVoteConfirms)) });
    must_fail("restart, too few read", three(Some(Bug::TooFewRead)));
}
