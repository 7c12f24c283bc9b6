//! Runs the core's own engine on one server, with a failure and a crash at each effect.
//!
//! The loop, the ledger, the gate and all files are real. Only systemd and k3s are models, in `host.rs`. A story
//! names a goal, and an invariant about the user's data that is checked before every effect.

mod adoption;
mod host;
mod recovery;
mod reports;
mod restore;
mod server;
mod supervision;

use self::host::Condition;
use self::server::Server;
use super::testing::{Fault, Target};

struct CoreStory {
    /// Brings a new machine to the start of the story. No fault strikes meanwhile.
    prepare: fn(&mut Server),
    goal: Condition,
    invariant: Condition,
}

impl CoreStory {
    fn begin(&self, fault: Option<Fault>) -> Server {
        let mut server = Server::new();
        (self.prepare)(&mut server);
        server.watch(self.invariant, fault);
        server
    }

    /// Plays the story without a fault. Returns the server at its goal.
    fn play(&self) -> Server {
        let mut server = self.begin(None);
        assert!(!server.meets(self.goal), "it begins at its goal");
        server.reach(self.goal);
        server
    }

    /// A crash before an effect is the same as one after the effect before it, so only the latter is played.
    fn survives_every_fault(&self) {
        let effects = self.play().effects();
        assert!(!effects.is_empty(), "the story has no effect");

        for (place, call) in effects.iter().enumerate() {
            let earlier = effects[..place].iter().filter(|other| *other == call).count();
            for fault in [Fault::CrashAfter, Fault::Fail] {
                let mut server = self.begin(Some(fault(Target::Effect { call: call.clone(), earlier })));
                server.run_until_fault();
                server.reach(self.goal);
            }
        }
    }
}
