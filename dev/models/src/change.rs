//! A change of members while locks are held. `members.rs` and `ring.rs` configure this model.
//!
//! ```text
//!   epoch 1, final: old ──▶ epoch 2, joint: old and new ──▶ wait ──▶ epoch 3, final: new
//! ```
//!
//! | action | code in `tenure/src/store/builtin/quorum/` |
//! | --- | --- |
//! | `get_promise` | `Inner::get_promise` in `members/change.rs`, with the read that follows it |
//! | `write_joint` | `Inner::begin_change` in `members/change.rs` |
//! | `wait_ends`, `write_final` | `Inner::end_change` in `members/change.rs` |
//! | `read_members`, `members_ttl_ends` | `Inner::fresh_view` in `members/mod.rs` |
//! | `acquire`, `propose_later_fence` | `Inner::vote` in `locks/acquire.rs` |
//! | `ask_node` | `Round::agreed_grant` in `locks/votes.rs`, `Inner::restore` in `locks/renew.rs` |
//! | `renew` | `Inner::renew` in `locks/renew.rs` |
//! | `release` | `Inner::release` in `locks/release.rs` |
//!
//! **What it models.** Each node stores a *view*: an epoch, and one group of members (a final view) or two (a joint
//! one). An *operator* chooses an even epoch, and reads the latest view from a majority, which promises to refuse
//! earlier epochs. It writes the joint view to a majority of both groups, and waits for the members ttl, the longest
//! ttl and the retention. Then it writes the final view under the next epoch. An operator may pause at any step, while
//! another one begins.
//!
//! An undo takes the same steps, and ends with the old members. Its joint view stops the other operator's final view,
//! and its wait outlasts the clients that use that view already.
//!
//! A client acquires and renews under a view until the members ttl ends. A hold then lasts for its own ttl.
//!
//! **What it leaves out.** The lock around a change, on which safety does not depend. Late messages, which `ballot.rs`
//! has: asking a node is one action, and so is a client's read of all views. An operator that finds a joint view always
//! continues that change here, where the real one refuses unless it wants one of the two groups.

use stateright::{Model, Property};

use self::state::{
    Awaited, CLIENTS, Client, MAX_NODES, Node, OPERATORS, Operator, Phase, Set, State, Step, View, contains,
};
use crate::mutex_record::{Answer, Id, MutexRecord};

mod state;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// The operator writes the final view at once.
    NoJoint,
    /// The operator writes the final view right after the joint one.
    NoWait,
    /// The wait leaves out the longest ttl.
    NoTtl,
    /// The wait leaves out the retention, although the new members do not know the last fence.
    NoRetention,
    /// A client uses a view after the members ttl.
    ExpiredView,
    /// A node takes a view with any epoch.
    NoEpochCheck,
    /// The operator reads the latest view without getting a promise.
    NoPromise,
    /// The operator chooses a new epoch for its final view.
    FreshFinal,
    /// An undo writes the old members at once.
    UndoneAtOnce,
}

#[derive(Clone, Debug)]
pub(crate) struct Change<const N: usize> {
    pub(crate) bug: Option<Bug>,
    pub(crate) old: Set,
    /// The members that each operator wants.
    pub(crate) new: [Set; OPERATORS],
    pub(crate) operators: usize,
    /// Whether the last operator only undoes the change of another one.
    pub(crate) undoes: bool,
    /// Whether the clients acquire the lock, or only read the members.
    pub(crate) acquires: bool,
    pub(crate) rounds: u8,
    pub(crate) renewals: u8,
    /// Each client's clock, which is the first fence that it proposes.
    pub(crate) clocks: [u8; CLIENTS],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    GetPromise { operator: usize, node: usize },
    WriteJoint { operator: usize, node: usize },
    WaitEnds { operator: usize },
    WriteFinal { operator: usize, node: usize },
    ReadMembers { client: usize, node: usize },
    MembersTtlEnds(usize),
    Acquire(usize),
    AskNode { client: usize, node: usize },
    ProposeLaterFence(usize),
    Renew(usize),
    Release(usize),
    Expire { node: usize },
}

/// The actions.
impl<const N: usize> Change<N> {
    fn get_promise(&self, state: &mut State<N>, operator: usize, node: usize) {
        let epoch = 2 * (operator as u8 + 1);
        let me = &mut state.operators[operator];
        let Node { view, promised, .. } = state.nodes[node];
        if view.epoch >= epoch || promised >= epoch {
            me.step = Step::GaveUp;
            return;
        }

        if !self.has(Bug::NoPromise) {
            state.nodes[node].promised = epoch;
        }
        let latest = me.view.filter(|known| known.epoch > view.epoch).unwrap_or(view);
        me.view = Some(latest);
        me.answered |= 1 << node;
        if !latest.voters().agree(|node| contains(me.answered, node)) {
            return;
        }

        let Some(joint) = self.joint_view(operator, latest, epoch) else {
            me.step = Step::GaveUp;
            return;
        };
        *me = if self.has(Bug::NoJoint) || (self.has(Bug::UndoneAtOnce) && self.undoes(operator)) {
            Operator { step: Step::WritingFinal, answered: 0, view: Some(self.final_view(operator, joint)) }
        } else {
            Operator { step: Step::WritingJoint, answered: 0, view: Some(joint) }
        };
    }

    fn write_joint(&self, state: &mut State<N>, operator: usize, node: usize) -> Option<()> {
        let me = &mut state.operators[operator];
        let view = me.view?;
        self.write_view(&mut state.nodes[node], view)?;
        me.answered |= 1 << node;

        if view.voters().agree(|node| contains(me.answered, node)) {
            state.begin_wait(operator);
        }
        Some(())
    }

    fn wait_ends(&self, state: &mut State<N>, operator: usize) -> Option<()> {
        let is_awaited = |client: &Client| match self.bug {
            Some(Bug::NoWait) => false,
            Some(Bug::NoTtl) => contains(client.awaited.view, operator),
            _ => contains(client.awaited.view | client.awaited.hold, operator),
        };
        if state.clients.iter().any(is_awaited) {
            return None;
        }

        if contains(state.retention_awaited_by, operator) && !self.has(Bug::NoRetention) {
            state.last_fence = 0;
            state.retention_awaited_by = 0;
        }

        let me = &mut state.operators[operator];
        me.step = Step::WritingFinal;
        me.view = me.view.map(|joint| self.final_view(operator, joint));
        Some(())
    }

    fn write_final(&self, state: &mut State<N>, operator: usize, node: usize) -> Option<()> {
        let me = &mut state.operators[operator];
        let mut view = me.view?;
        if self.has(Bug::FreshFinal) {
            let latest_epoch = state.nodes[node].promised.max(state.nodes[node].view.epoch);
            // The epoch of a final view is odd.
            view.epoch = view.epoch.max(latest_epoch | 1);
        }

        self.write_view(&mut state.nodes[node], view)?;
        me.answered |= 1 << node;
        Some(())
    }

    /// The client finds the latest view at `node`.
    fn read_members(&self, state: &mut State<N>, client: usize, node: usize) {
        let me = &mut state.clients[client];
        me.view = Some(state.nodes[node].view);
        me.awaited.view = 0;
    }

    fn members_ttl_ends(&self, state: &mut State<N>, client: usize) {
        let me = &mut state.clients[client];
        me.awaited.view = 0;
        if !self.has(Bug::ExpiredView) {
            me.view = None;
        }
    }

    fn acquire(&self, state: &mut State<N>, client: usize) -> Option<()> {
        let me = &mut state.clients[client];
        me.propose(self.clocks[client], me.view?);
        me.phase = Phase::Voting;
        me.round = 1;
        me.has_requested = true;
        me.awaited.hold = me.awaited.view;
        Some(())
    }

    /// Also for a renewal: the same operation renews an entry, or copies it to a node that lacks it.
    fn ask_node(&self, state: &mut State<N>, client: usize, node: usize) {
        let me = &mut state.clients[client];
        if let Answer::Held(fence) = state.nodes[node].record.acquire(client as Id, me.fence) {
            me.votes[node] = fence;
        }

        let Some(fence) = me.agreed_fence() else { return };
        match me.phase {
            Phase::Voting => {
                me.fence = fence;
                state.was_fence_stale |= fence <= state.last_fence;
                state.last_fence = fence;
            }
            Phase::Renewing if fence == me.fence => me.awaited.hold = me.awaited.renewal,
            _ => return,
        }

        me.phase = Phase::Held;
        me.votes = [0; MAX_NODES];
        me.awaited.renewal = 0;
        state.retention_awaited_by = me.awaited.hold;
    }

    fn propose_later_fence(&self, state: &mut State<N>, client: usize) -> Option<()> {
        let me = &mut state.clients[client];
        let latest_fence = me.votes.into_iter().max()?;
        me.propose(latest_fence + 1, me.voting_view);
        me.round += 1;
        Some(())
    }

    fn renew(&self, state: &mut State<N>, client: usize) -> Option<()> {
        let me = &mut state.clients[client];
        me.propose(me.fence, me.view?);
        me.phase = Phase::Renewing;
        me.renewals += 1;
        me.awaited.renewal = me.awaited.view;
        Some(())
    }

    /// The client releases, gives up, or reaches its deadline.
    fn release(&self, state: &mut State<N>, client: usize) {
        let me = &mut state.clients[client];
        let awaited = Awaited { view: me.awaited.view, hold: 0, renewal: 0 };
        *me = Client { view: me.view, has_requested: true, awaited, ..self.new_client() };
    }

    fn expire(&self, state: &mut State<N>, node: usize) {
        state.nodes[node].record.expire();
    }
}

impl<const N: usize> Change<N> {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn undoes(&self, operator: usize) -> bool {
        self.undoes && operator + 1 == self.operators
    }

    fn new_client(&self) -> Client {
        Client { view: Some(self.first_view()), voting_view: self.first_view(), ..Client::default() }
    }

    fn first_view(&self) -> View {
        View { epoch: 1, old: 0, new: self.old }
    }

    /// `None` if the operator finds no change to undo.
    fn joint_view(&self, operator: usize, latest: View, epoch: u8) -> Option<View> {
        if !latest.is_final() {
            Some(View { epoch, ..latest })
        } else if self.undoes(operator) {
            None
        } else {
            Some(View { epoch, old: latest.new, new: self.new[operator] })
        }
    }

    fn final_view(&self, operator: usize, joint: View) -> View {
        View { epoch: joint.epoch + 1, old: 0, new: if self.undoes(operator) { joint.old } else { joint.new } }
    }

    /// `None` if the node refuses the view.
    fn write_view(&self, node: &mut Node, view: View) -> Option<()> {
        let is_later = view.epoch >= node.promised && view.epoch > node.view.epoch;
        if !is_later && !self.has(Bug::NoEpochCheck) {
            return None;
        }

        node.view = view;
        node.promised = view.epoch;
        Some(())
    }

    fn client_actions(&self, state: &State<N>, client: usize, actions: &mut Vec<Action>) {
        let me = &state.clients[client];
        let is_view_awaited = me.awaited.view != 0;
        if me.view.is_some() && is_view_awaited {
            actions.push(Action::MembersTtlEnds(client));
        }
        for (node, &Node { view, .. }) in state.nodes.iter().enumerate() {
            if view.epoch > 0 && (me.view != Some(view) || is_view_awaited) && state.may_seem_latest(view) {
                actions.push(Action::ReadMembers { client, node });
            }
        }

        if me.phase != Phase::Idle {
            actions.push(Action::Release(client));
        }
        match me.phase {
            Phase::Idle if self.acquires && !me.has_requested => actions.push(Action::Acquire(client)),
            Phase::Voting | Phase::Renewing => {
                let pending = (0..N).filter(|node| contains(me.voting_view.nodes(), *node) && me.votes[*node] == 0);
                actions.extend(pending.map(|node| Action::AskNode { client, node }));
                if me.phase == Phase::Voting && me.round < self.rounds && me.is_held_under_any_fence() {
                    actions.push(Action::ProposeLaterFence(client));
                }
            }
            Phase::Held if me.renewals < self.renewals => actions.push(Action::Renew(client)),
            _ => {}
        }
    }

    fn operator_actions(&self, state: &State<N>, operator: usize, actions: &mut Vec<Action>) {
        let me = &state.operators[operator];
        let members = me.view.map_or(self.old, |view| view.nodes());
        let pending = |nodes: Set| (0..N).filter(move |node| contains(nodes & !me.answered, *node));
        match me.step {
            Step::GettingPromises => actions.extend(pending(members).map(|node| Action::GetPromise { operator, node })),
            Step::WritingJoint => actions.extend(pending(members).map(|node| Action::WriteJoint { operator, node })),
            Step::Waiting => actions.push(Action::WaitEnds { operator }),
            Step::WritingFinal => actions.extend(pending(Set::MAX).map(|node| Action::WriteFinal { operator, node })),
            Step::GaveUp => {}
        }
    }
}

impl<const N: usize> Model for Change<N> {
    type State = State<N>;
    type Action = Action;

    fn init_states(&self) -> Vec<State<N>> {
        let first = self.first_view();
        let no_view = View { epoch: 0, ..first };
        let nodes = std::array::from_fn(|node| {
            let view = if contains(self.old, node) { first } else { no_view };
            Node { record: MutexRecord::default(), view, promised: 0 }
        });

        let mut operators = [Operator::default(); OPERATORS];
        for unused in &mut operators[self.operators..] {
            unused.step = Step::GaveUp;
        }

        let clients = [self.new_client(); CLIENTS];
        vec![State { nodes, clients, operators, last_fence: 0, retention_awaited_by: 0, was_fence_stale: false }]
    }

    fn actions(&self, state: &State<N>, actions: &mut Vec<Action>) {
        for client in 0..CLIENTS {
            self.client_actions(state, client, actions);
        }
        for (node, Node { record, .. }) in state.nodes.iter().enumerate() {
            if record.holder.is_some_and(|holder| state.clients[holder.id as usize].phase == Phase::Idle) {
                actions.push(Action::Expire { node });
            }
        }
        for operator in 0..OPERATORS {
            self.operator_actions(state, operator, actions);
        }
    }

    fn next_state(&self, state: &State<N>, action: Action) -> Option<State<N>> {
        let mut next = *state;
        match action {
            Action::GetPromise { operator, node } => self.get_promise(&mut next, operator, node),
            Action::WriteJoint { operator, node } => self.write_joint(&mut next, operator, node)?,
            Action::WaitEnds { operator } => self.wait_ends(&mut next, operator)?,
            Action::WriteFinal { operator, node } => self.write_final(&mut next, operator, node)?,
            Action::ReadMembers { client, node } => self.read_members(&mut next, client, node),
            Action::MembersTtlEnds(client) => self.members_ttl_ends(&mut next, client),
            Action::Acquire(client) => self.acquire(&mut next, client)?,
            Action::AskNode { client, node } => self.ask_node(&mut next, client, node),
            Action::ProposeLaterFence(client) => self.propose_later_fence(&mut next, client)?,
            Action::Renew(client) => self.renew(&mut next, client)?,
            Action::Release(client) => self.release(&mut next, client),
            Action::Expire { node } => self.expire(&mut next, node),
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
            Property::always("one final view in use at a time", |_, state: &State<N>| {
                let finals = state.clients.iter().filter_map(|client| client.view).filter(|view| view.is_final());
                let mut members = finals.map(|view| view.new);
                let first = members.next();
                members.all(|set| Some(set) == first)
            }),
            Property::sometimes("a hold under the new members alone", |model: &Self, state: &State<N>| {
                let mut holds = state.clients.iter().filter(|client| client.holds());
                !model.acquires
                    || holds.any(|client| client.voting_view.is_final() && client.voting_view.new == model.new[0])
            }),
            Property::sometimes("the old members alone again", |model: &Self, state: &State<N>| {
                let finals = state.clients.iter().filter_map(|client| client.view);
                !model.undoes
                    || finals.into_iter().any(|view| view.epoch > 1 && view.is_final() && view.new == model.old)
            }),
            Property::sometimes("a hold that was renewed across the change", |model: &Self, state: &State<N>| {
                let crossed = |client: &Client| client.phase == Phase::Held && client.renewals == model.renewals;
                model.renewals < 2
                    || state.clients.iter().any(|client| crossed(client) && client.voting_view.new == model.new[0])
            }),
        ]
    }
}
