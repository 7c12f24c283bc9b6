//! The actions and invariants of a model of the vote.

use std::cell::RefCell;

use ahash::AHashMap;
use stateright::{Model, Property};

use crate::adapter;
use crate::models::{Control, Founding, OVER, is_over};
use crate::state::{Action, Flaw, Node, State, Step, Value};
use crate::views;

/// The possible next moves of one node, over all its views.
#[derive(Clone)]
struct Options {
    steps: Vec<Step>,
    acts_after_choice: bool,
}

impl Founding {
    /// Whether a node may nominate itself in this model.
    pub fn may_nominate(&self, who: u8) -> bool {
        who < self.candidates || who >= self.first_replacement()
    }

    /// The first identity that exists only after another was destroyed.
    fn first_replacement(&self) -> u8 {
        self.identities - self.replacements
    }

    /// Whether the configuration gives an identity a vote, by the rule that ships.
    pub fn may_found(&self, who: u8) -> bool {
        let Some(listed) = self.listed else { return true };
        // The replacement of a listed machine has its address.
        let at = who.checked_sub(self.first_replacement()).unwrap_or(who);
        match self.control {
            Control::UnlistedVote => true,
            // Each half lists its own machines.
            Control::OtherLists => adapter::is_listed((0..self.identities).filter(|n| n % 2 == who % 2), at),
            _ => adapter::is_listed(0..listed, at),
        }
    }

    /// The first identity that exists only after the token's last day.
    pub fn first_late(&self) -> u8 {
        self.identities - self.late
    }

    fn exists(&self, state: &State, who: u8) -> bool {
        let Some(place) = who.checked_sub(self.first_replacement()) else { return true };
        // The machines that are replaced are those that vote.
        let gone = |n: &u8| state.nodes[usize::from(*n)].gone && self.may_found(*n);
        (0..self.first_replacement()).filter(gone).count() > usize::from(place)
    }

    /// Whether a node stays without a certificate forever although a nominee has a ballot left. That may be
    /// correct if nodes die or lose data, and it cannot be seen if storing is not part of the state.
    fn is_stuck(&self, state: &State) -> bool {
        let calm = self.control == Control::None && self.storing && self.deaths == 0 && !self.remakes;
        let left = (0..self.identities)
            .any(|n| self.may_nominate(n) && state.nodes[usize::from(n)].counter < self.counters);
        calm && left && state.nodes.iter().any(|node| node.stored.is_none())
    }

    /// Many states look the same to one node, so its options are computed once for each distinct view.
    fn options(&self, state: &State, who: u8) -> Options {
        type Key = (&'static str, bool, u8, u8, State);
        thread_local! {
            static KNOWN: RefCell<AHashMap<Key, Options>> = RefCell::default();
        }
        let key = (self.name, self.all_views, self.candidates, who, state.visible_to(who));
        KNOWN.with_borrow_mut(|known| {
            known.entry(key).or_insert_with_key(|(.., state)| self.in_every_view(state, who)).clone()
        })
    }

    fn in_every_view(&self, state: &State, who: u8) -> Options {
        let node = &state.nodes[usize::from(who)];
        let scenes = if self.all_views { views::all(self, state, who) } else { views::few(self, state, who) };
        let mut steps: Vec<Step> = Vec::new();
        for (view, answers) in scenes {
            if let Some(step) = adapter::step(self, who, node, &view, &answers)
                && !steps.contains(&step)
            {
                steps.push(step);
            }
        }
        let stores = |(view, answers): &views::Scene| {
            matches!(adapter::step(self, who, node, view, answers), Some(Step::Store(_)))
        };
        let acts_after_choice =
            self.control == Control::None && !views::decided(self, state, who).iter().all(stores);
        Options { steps, acts_after_choice }
    }

    fn moves(&self, state: &State, who: u8, actions: &mut Vec<Action>) {
        let node = &state.nodes[usize::from(who)];
        let Options { mut steps, acts_after_choice } = self.options(state, who);
        // A node that stored a certificate publishes it, and a received certificate is stored. This matters
        // because a later vote may have overwritten an earlier one.
        if self.storing && self.control == Control::None {
            for value in state.nodes.iter().filter_map(|node| node.stored) {
                if !steps.contains(&Step::Store(value)) {
                    steps.push(Step::Store(value));
                }
            }
        }
        for step in steps {
            let allowed = match step {
                Step::Nominate((counter, _)) => counter <= self.counters && self.may_nominate(who),
                Step::Store(_) => {
                    self.storing || matches!(self.control, Control::LowestIdentity | Control::LeaderKey)
                }
                Step::Start => node.k3s.is_none(),
                _ => true,
            };
            if let Step::Store(value) = step
                && self.control == Control::None
                && !state.chosen(self.founders).contains(&value)
            {
                actions.push(Action::Broken(Flaw::StoredUnchosen));
            }
            let begins = matches!(
                step,
                Step::Promise(_) | Step::Accept(..) | Step::Nominate(_) | Step::Propose(_) | Step::Start
            );
            if begins && node.struck && node.disk.promised.is_none() && self.control == Control::None {
                actions.push(Action::Broken(Flaw::BeganLate));
            }
            if let Step::Accept(_, value) = step
                && value.founder != who
                && state.nodes[usize::from(value.founder)].k3s != Some(value.incarnation)
            {
                actions.push(Action::Broken(Flaw::Unserved));
            }
            if allowed {
                actions.push(Action::Move(who, step));
                if self.control == Control::PublishedFirst {
                    actions.push(Action::Lost(who, step));
                }
            }
        }
        if acts_after_choice {
            actions.push(Action::Broken(Flaw::ActedAfterChosen));
        }
    }
}

fn perform(control: Control, node: &mut Node, step: Step) -> Option<Flaw> {
    let below = |ballot| node.disk.promised.is_some_and(|promised| promised > ballot);
    let mut flaw = None;
    match step {
        Step::Hear(mask) => node.heard |= mask,
        Step::Store(value) => {
            node.stored = Some(value);
            if control == Control::LeaderKey {
                node.disk.accepted = Some(((0, value.founder), value));
            }
        }
        Step::Promise(ballot) => {
            flaw = below(ballot).then_some(Flaw::BelowPromise);
            node.disk.promised = Some(ballot);
        }
        Step::Accept(ballot, value) => {
            flaw = below(ballot).then_some(Flaw::BelowPromise);
            node.disk.accepted = Some((ballot, value));
            node.voted_late = node.struck;
        }
        Step::Nominate(ballot) => {
            flaw = (below(ballot) || ballot.0 <= node.counter).then_some(Flaw::BelowPromise);
            node.counter = ballot.0;
            node.disk.promised = Some(ballot);
            node.disk.proposal = Some((ballot, None));
        }
        Step::Propose(value) => {
            let (ballot, _) = node.disk.proposal?;
            let before = node.published.iter().filter_map(|claim| claim.proposal);
            let other = |(b, v): (_, Option<Value>)| b == ballot && v.is_some_and(|v| v != value);
            flaw = before.into_iter().any(other).then_some(Flaw::BallotTwice);
            node.disk.proposal = Some((ballot, Some(value)));
        }
        Step::Withdraw => node.disk.proposal = None,
        Step::Start => node.k3s = node.k3s.or(Some(0)),
    }
    node.publish(node.disk);
    flaw
}

impl Model for Founding {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let everybody =
            (0..self.identities).filter(|n| self.may_found(*n)).fold(0, |heard, n| heard | 1 << n);
        let node = |n: u8| Node {
            heard: if self.hearing { 1 << n } else { everybody },
            struck: n >= self.first_late(),
            ..Node::default()
        };
        vec![State { nodes: (0..self.identities).map(node).collect(), flaw: None }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.flaw.is_some() {
            return;
        }
        let dead = state.nodes.iter().filter(|node| node.gone).count();
        for who in 0..self.identities {
            let node = &state.nodes[usize::from(who)];
            if node.gone || node.stored.is_some() || !self.exists(state, who) {
                continue;
            }
            // A node without a vote waits for a certificate.
            if self.may_found(who) {
                self.moves(state, who, actions);
            }
            if dead < self.deaths && who < self.first_replacement() {
                actions.push(Action::Destroy(who));
            }
            if self.strikes && !node.struck {
                actions.push(Action::Strike(who));
            }
            if self.remakes && node.k3s == Some(0) {
                actions.push(Action::Remake(who));
            }
            let restart = match self.control {
                Control::PromiseForgotten => node.disk.promised.is_some(),
                Control::BallotReused => {
                    node.k3s == Some(0) && matches!(node.disk.proposal, Some((_, Some(_))))
                }
                _ => false,
            };
            if restart {
                actions.push(Action::Restart(who));
            }
        }
        if actions.is_empty() && self.is_stuck(state) {
            actions.push(Action::Broken(Flaw::Stuck));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        let node = |state: &mut State, n: u8| std::mem::take(&mut state.nodes[usize::from(n)]);
        match action {
            Action::Move(who, step) => {
                let flaw = perform(self.control, &mut state.nodes[usize::from(who)], step);
                // A control is broken on purpose, so only the harm that it causes counts.
                state.flaw = flaw.filter(|_| self.control == Control::None);
            }
            Action::Lost(who, step) => {
                let before = node(&mut state, who);
                let mut after = before.clone();
                perform(self.control, &mut after, step);
                state.nodes[usize::from(who)] = Node { published: after.published, ..before };
            }
            Action::Destroy(who) => {
                let node = &mut state.nodes[usize::from(who)];
                node.gone = true;
                node.k3s = None;
            }
            Action::Strike(who) => state.nodes[usize::from(who)].struck = true,
            Action::Remake(who) => state.nodes[usize::from(who)].k3s = Some(1),
            Action::Restart(who) => {
                let node = &mut state.nodes[usize::from(who)];
                match self.control {
                    Control::PromiseForgotten => node.disk.promised = None,
                    _ => {
                        node.disk.proposal = node.disk.proposal.map(|(ballot, _)| (ballot, None));
                        node.k3s = Some(1);
                    }
                }
                node.publish(node.disk);
            }
            Action::Broken(flaw) => state.flaw = Some(flaw),
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties =
            vec![Property::always(ONE, |m: &Founding, s: &State| s.clusters(m.founders).len() <= 1)];
        properties.push(Property::always("nobody votes for a CA that is not served", |_, s: &State| {
            s.flaw != Some(Flaw::Unserved)
        }));
        properties.push(Property::sometimes(OVER, |m: &Founding, _| is_over(m.until)));
        if self.control != Control::None {
            return properties;
        }
        properties.push(Property::always(
            "in the end everybody has the certificate, or every ballot is used up",
            |_, s: &State| s.flaw != Some(Flaw::Stuck),
        ));
        properties.push(Property::always("only the chosen certificate is stored", |_, s: &State| {
            s.flaw != Some(Flaw::StoredUnchosen)
        }));
        properties.push(Property::always(
            "whoever knows the certificate never nominates, promises or votes",
            |_, s: &State| s.flaw != Some(Flaw::ActedAfterChosen),
        ));
        properties.push(Property::always("nobody promises or votes below its promise", |_, s: &State| {
            s.flaw != Some(Flaw::BelowPromise)
        }));
        properties.push(Property::always("a ballot carries one certificate", |_, s: &State| {
            s.flaw != Some(Flaw::BallotTwice)
        }));
        properties.push(Property::sometimes("a certificate is chosen", |m: &Founding, s: &State| {
            chosen(m, s).is_some()
        }));
        properties.push(Property::sometimes("chosen with one voter missing", |m: &Founding, s: &State| {
            chosen(m, s).is_some() && s.nodes.iter().any(|n| n.disk.promised.is_none())
        }));
        if self.strikes {
            properties.push(Property::always(
                "nobody begins to take part after the token's last day",
                |_, s: &State| s.flaw != Some(Flaw::BeganLate),
            ));
            properties.push(Property::sometimes(
                "what was begun before that day ended is chosen after it",
                |m: &Founding, s: &State| chosen(m, s).is_some() && s.nodes.iter().any(|n| n.voted_late),
            ));
        }
        if self.deaths > 0 {
            properties.push(Property::sometimes(
                "chosen after the first nominee died",
                |m: &Founding, s: &State| {
                    let died = |n: &Node| n.gone && n.counter == 1;
                    chosen(m, s).is_some_and(|value| {
                        s.nodes
                            .iter()
                            .enumerate()
                            .any(|(n, node)| died(node) && n != usize::from(value.founder))
                    })
                },
            ));
        }
        if self.replacements > 0 {
            properties.push(Property::sometimes(
                "chosen with the vote of the replacement",
                |m: &Founding, s: &State| {
                    chosen(m, s).is_some() && s.nodes.last().is_some_and(|n| n.disk.accepted.is_some())
                },
            ));
        }
        if self.storing {
            properties.push(Property::sometimes("everybody stored", |_, s: &State| {
                s.nodes.iter().all(|n| n.stored.is_some())
            }));
        }
        properties
    }
}

/// The central safety property.
pub const ONE: &str = "at most one certificate is chosen";

fn chosen(model: &Founding, state: &State) -> Option<Value> {
    state.chosen(model.founders).first().copied()
}

#[cfg(test)]
mod tests;
