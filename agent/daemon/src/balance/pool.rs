//! The proxy's backend pool. It chooses the API server for the next connection, and decides when a connection
//! should be closed so that its client reconnects to another server.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use muster_core::types::lock;
use tokio::sync::watch;

/// After this many failed checks in a row, a server gets no new connections.
const MAX_FAILED_CHECKS: u32 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckResult {
    /// The server's API accepts requests.
    Ready,
    /// The same, but its Muster does not confirm that. The server may be shutting down, or its Muster be late.
    Unconfirmed,
    /// The server reports that it accepts no more requests.
    Draining,
    /// The server did not answer, or answered with an error.
    Failed,
}

#[derive(Debug, Clone, Copy, Default)]
struct Backend {
    /// Whether it belongs to the cluster now.
    is_member: bool,
    is_healthy: bool,
    /// Whether it has announced a stop, and has neither stopped nor taken that back.
    is_draining: bool,
    failed_checks: u32,
    open_connections: usize,
}

impl Backend {
    fn is_usable(self) -> bool {
        self.is_member && self.is_healthy
    }
}

#[derive(Debug, Default)]
struct Servers(BTreeMap<SocketAddr, Backend>);

impl Servers {
    /// A former member is remembered until its last connection has closed.
    fn set(&mut self, members: &[SocketAddr]) {
        for at in members {
            self.0.entry(*at).or_default();
        }
        for (at, server) in &mut self.0 {
            server.is_member = members.contains(at);
        }
        self.0.retain(|_, server| server.is_member || server.open_connections > 0);
    }

    fn record_check(&mut self, at: SocketAddr, result: CheckResult) {
        let Some(server) = self.0.get_mut(&at) else { return };
        match result {
            CheckResult::Ready | CheckResult::Unconfirmed => {
                server.is_draining &= result == CheckResult::Unconfirmed;
                server.is_healthy = !server.is_draining;
                server.failed_checks = 0;
            }
            CheckResult::Draining => {
                server.is_draining = true;
                server.is_healthy = false;
                server.failed_checks = 0;
            }
            CheckResult::Failed => {
                server.failed_checks = server.failed_checks.saturating_add(1);
                if server.failed_checks >= MAX_FAILED_CHECKS {
                    server.is_draining = false;
                    server.is_healthy = false;
                }
            }
        }
    }

    /// The servers in the order to try: healthy ones first, by fewest connections. Unhealthy ones follow as a last
    /// resort, because their check may be wrong.
    fn order(&self) -> Vec<SocketAddr> {
        let mut members: Vec<_> = self.0.iter().filter(|(_, server)| server.is_member).collect();
        members.sort_by_key(|(_, server)| (!server.is_usable(), server.open_connections));
        members.into_iter().map(|(at, _)| *at).collect()
    }

    /// Whether this server's connections should be closed: it takes no requests, and another server does.
    fn should_move_clients(&self, at: SocketAddr) -> bool {
        !self.is_usable(at) && self.0.values().any(|server| server.is_usable())
    }

    fn is_usable(&self, at: SocketAddr) -> bool {
        self.0.get(&at).is_some_and(|server| server.is_usable())
    }
}

#[derive(Debug, Default)]
pub struct Pool {
    servers: Mutex<Servers>,
    changed: watch::Sender<()>,
}

impl Pool {
    fn servers(&self) -> MutexGuard<'_, Servers> {
        lock(&self.servers)
    }

    /// Sets the members of the cluster. A new one gets connections after its first good check.
    pub fn set(&self, members: &[SocketAddr]) {
        self.servers().set(members);
        self.changed.send_replace(());
    }

    pub fn members_by_preference(&self) -> Vec<SocketAddr> {
        self.servers().order()
    }

    pub fn record_check(&self, at: SocketAddr, result: CheckResult) {
        let mut servers = self.servers();
        let was_usable = servers.is_usable(at);
        servers.record_check(at, result);
        let is_usable_now = servers.is_usable(at);
        drop(servers);
        if was_usable != is_usable_now {
            tracing::info!(server = %at, takes_connections = is_usable_now, "an API server was looked at");
            self.changed.send_replace(());
        }
    }

    /// Counts a connection to a server until the returned slot is dropped.
    pub(super) fn open(self: &Arc<Self>, at: SocketAddr) -> ConnectionSlot {
        if let Some(server) = self.servers().0.get_mut(&at) {
            server.open_connections += 1;
        }
        ConnectionSlot { pool: Arc::clone(self), at }
    }
}

/// One connection in a server's count.
#[derive(Debug)]
pub(super) struct ConnectionSlot {
    pool: Arc<Pool>,
    at: SocketAddr,
}

impl ConnectionSlot {
    /// Completes when this connection should be closed, so that its client reconnects to another server.
    pub(super) async fn await_move(&self) {
        let mut changed = self.pool.changed.subscribe();
        while !self.pool.servers().should_move_clients(self.at) {
            // The sender lives as long as the pool.
            let _ = changed.changed().await;
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut servers = self.pool.servers();
        if let Some(server) = servers.0.get_mut(&self.at) {
            server.open_connections = server.open_connections.saturating_sub(1);
            if !server.is_member && server.open_connections == 0 {
                servers.0.remove(&self.at);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(last: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, last], 6443))
    }

    fn three() -> Servers {
        let mut servers = Servers::default();
        servers.set(&[at(1), at(2), at(3)]);
        for one in 1..=3 {
            servers.record_check(at(one), CheckResult::Ready);
        }
        servers
    }

    #[test]
    fn the_server_with_the_fewest_connections_takes_the_next_one() {
        let mut servers = three();
        for (one, open) in [(1, 7), (2, 3), (3, 5)] {
            servers.0.get_mut(&at(one)).unwrap().open_connections = open;
        }
        assert_eq!(servers.order(), [at(2), at(3), at(1)]);
        servers.record_check(at(2), CheckResult::Draining);
        assert_eq!(servers.order(), [at(3), at(1), at(2)]);
    }

    #[test]
    fn one_missed_answer_moves_nothing_and_a_second_one_does() {
        let mut servers = three();
        servers.record_check(at(1), CheckResult::Failed);
        assert!(!servers.should_move_clients(at(1)));
        servers.record_check(at(1), CheckResult::Failed);
        assert!(servers.should_move_clients(at(1)));
        servers.record_check(at(1), CheckResult::Ready);
        assert!(!servers.should_move_clients(at(1)));
        servers.record_check(at(1), CheckResult::Failed);
        assert!(!servers.should_move_clients(at(1)), "it begins anew after a good answer");
    }

    #[test]
    fn a_server_that_has_announced_its_stop_gets_no_clients_because_its_muster_falls_silent() {
        use CheckResult::{Draining, Failed, Ready, Unconfirmed};
        for (results, is_usable) in [
            (&[Unconfirmed][..], true),
            (&[Draining, Unconfirmed], false),
            (&[Draining, Failed, Unconfirmed], false),
            (&[Draining, Failed, Failed, Unconfirmed], true),
            (&[Draining, Ready, Unconfirmed], true),
        ] {
            let mut servers = three();
            results.iter().for_each(|result| servers.record_check(at(1), *result));
            assert_eq!(servers.is_usable(at(1)), is_usable, "{results:?}");
        }
    }

    #[test]
    fn connections_stay_where_they_are_while_no_other_server_is_better() {
        let mut servers = three();
        for one in 1..=3 {
            servers.record_check(at(one), CheckResult::Draining);
        }
        assert!(!servers.should_move_clients(at(1)));
        assert_eq!(servers.order().len(), 3);
        servers.record_check(at(3), CheckResult::Ready);
        assert!(servers.should_move_clients(at(1)) && !servers.should_move_clients(at(3)));
    }

    #[tokio::test]
    async fn a_server_that_is_no_member_any_more_is_forgotten_with_its_last_connection() {
        let pool = Arc::new(Pool::default());
        pool.set(&[at(1), at(2)]);
        pool.record_check(at(1), CheckResult::Ready);
        pool.record_check(at(2), CheckResult::Ready);
        let place = pool.open(at(1));
        pool.set(&[at(2)]);
        place.await_move().await;
        assert_eq!(pool.members_by_preference(), [at(2)]);
        drop(place);
        assert_eq!(pool.servers().0.len(), 1);
        // A late result names a server that is no longer there.
        pool.record_check(at(1), CheckResult::Ready);
        assert_eq!(pool.members_by_preference(), [at(2)]);
    }
}
