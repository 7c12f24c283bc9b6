//! A story without its type. The process, the seam and the checks call it through this trait, so that they are
//! compiled once, and not again for each story.

use muster_core::config::Settings;
use muster_core::decide::{Act, Observed, Readings};
use muster_core::feature::Features;
use muster_core::gossip::Claim;
use muster_core::status::Status;
use muster_sys::edge::http::HttpResponse;

use super::api::Request;
use super::bystander::Bystander;
use super::outside::Outside;
use super::story::{OwnFact, Story};
use crate::engine::driver::Driver;
use crate::engine::drivers::DriverList;

/// [`Story`] describes the methods.
pub trait Hooks: Send {
    fn list_drivers(&self) -> DriverList;
    fn list_facts(&self) -> &'static [OwnFact];
    fn configure(&mut self, outside: &Outside, settings: &mut Settings);
    fn edit_readings(&mut self, outside: &Outside, readings: &mut Readings);
    fn is_effect(&self, call: &str) -> bool;
    fn is_listening(&self, request: &Request) -> bool;
    fn answer(&mut self, outside: &mut Outside, request: &Request) -> Option<HttpResponse>;
    fn run_command(&mut self, outside: &mut Outside, line: &str) -> Option<String>;
    fn precede_step(&mut self, outside: &mut Outside, step: &Act);
    fn follow_core(&mut self, outside: &mut Outside, act: &Act, seen: &Observed);
    fn pass_time(&mut self, outside: &mut Outside, claim: &Claim, seen: &Observed);
    fn read_status(&mut self, status: &Status);
    fn is_at_goal(&self, outside: &Outside) -> bool;
    fn is_safe(&self, outside: &Outside) -> bool;
}

impl<S: Story> Hooks for S {
    fn list_drivers(&self) -> DriverList {
        let features = Features::default().with::<<S::Driver as Driver>::Feature>().with::<Bystander>();
        DriverList::new(features).with::<S::Driver>().with::<Bystander>()
    }

    fn list_facts(&self) -> &'static [OwnFact] {
        S::FACTS
    }

    fn configure(&mut self, outside: &Outside, settings: &mut Settings) {
        Story::configure(self, outside, settings);
    }

    fn edit_readings(&mut self, outside: &Outside, readings: &mut Readings) {
        Story::edit_readings(self, outside, readings);
    }

    fn is_effect(&self, call: &str) -> bool {
        <S as Story>::is_effect(call)
    }

    fn is_listening(&self, request: &Request) -> bool {
        Story::is_listening(self, request)
    }

    fn answer(&mut self, outside: &mut Outside, request: &Request) -> Option<HttpResponse> {
        Story::answer(self, outside, request)
    }

    fn run_command(&mut self, outside: &mut Outside, line: &str) -> Option<String> {
        Story::run_command(self, outside, line)
    }

    fn precede_step(&mut self, outside: &mut Outside, step: &Act) {
        Story::precede_step(self, outside, step);
    }

    fn follow_core(&mut self, outside: &mut Outside, act: &Act, seen: &Observed) {
        Story::follow_core(self, outside, act, seen);
    }

    fn pass_time(&mut self, outside: &mut Outside, claim: &Claim, seen: &Observed) {
        Story::pass_time(self, outside, claim, seen);
    }

    fn read_status(&mut self, status: &Status) {
        Story::read_status(self, status);
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        Story::is_at_goal(self, outside)
    }

    fn is_safe(&self, outside: &Outside) -> bool {
        Story::is_safe(self, outside)
    }
}
