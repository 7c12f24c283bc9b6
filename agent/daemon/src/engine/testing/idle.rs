//! A world for tests of the engine's own requests.

use muster_sys::edge::http::HttpResponse;

use super::api::Request;
use super::bystander::Bystander;
use super::outside::Outside;
use super::story::{Expected, Story};

/// Its function comes before the API at each request.
///
/// A program prints the file `commands/NAME`, and is missing without it. A k3s has its version in its file.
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

    fn run_command(&mut self, outside: &mut Outside, line: &str) -> Option<String> {
        if let Some(binary) = line.strip_suffix(" --version") {
            let content = String::from_utf8_lossy(&std::fs::read(binary).ok()?).into_owned();
            return Some(content[content.find("k3s version")?..].to_owned());
        }
        outside.read(format!("commands/{}", line.split(' ').next()?))
    }

    fn is_at_goal(&self, _: &Outside) -> bool {
        true
    }

    fn is_safe(&self, _: &Outside) -> bool {
        true
    }
}
