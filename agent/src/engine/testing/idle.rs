//! A world for tests of the engine's own requests.

use muster_sys::edge::http::HttpResponse;

use super::api::Request;
use super::bystander::Bystander;
use super::outside::Outside;
use super::story::{Expected, Story};

/// Its function comes before the API at each request.
pub struct Idle(pub fn(&mut Outside, &Request) -> Option<HttpResponse>);

impl Story for Idle {
    type Driver = Bystander;
    const STEPS: &[Expected] = &[];

    fn list() -> Vec<Self> {
        Vec::new()
    }

    fn answer(&mut self, outside: &mut Outside, request: &Request) -> Option<HttpResponse> {
        self.0(outside, request)
    }

    fn is_at_goal(&self, _: &Outside) -> bool {
        true
    }

    fn is_safe(&self, _: &Outside) -> bool {
        true
    }
}
