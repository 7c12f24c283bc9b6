//! k3s's server and agent passwords, which are derived from Muster's token. A rotated token also yields the
//! earlier passwords, so this module finds out which set k3s's files use.

use muster_core::config::Settings;
use muster_core::identity::{ClusterKeys, successor};
use muster_core::k3s::K3sRole;
use muster_core::k3s::token::TokenFile;
use muster_core::types::Secret;
use muster_sys::edge::fs;

use super::Paths;
use super::config::spec::Passwords;

/// The current set of passwords, and the sets from before token rotations, newest first.
#[derive(Clone)]
pub struct PasswordHistory {
    newest: Passwords,
    older: Vec<Passwords>,
}

impl Passwords {
    /// The passwords that k3s uses on this machine.
    pub fn of(settings: &Settings) -> Self {
        PasswordHistory::of(settings).in_use(&Paths::of(settings)).clone()
    }

    /// The hash by which k3s identifies the server password. It reveals nothing of a password that Muster derived.
    pub fn id(&self) -> String {
        TokenFile::parse(self.server.expose()).password_hash12
    }
}

impl PasswordHistory {
    pub fn of(settings: &Settings) -> Self {
        let k3s = &settings.k3s;
        let derived_server_password = || match settings.cluster_keys() {
            Some(keys) => keys.server_password,
            // A worker's token yields no server password.
            None => Secret::new(String::new()),
        };
        let newest = Passwords {
            server: k3s.token.clone().unwrap_or_else(derived_server_password),
            agent: k3s.agent_token.clone().unwrap_or_else(|| settings.worker_keys().agent_password),
        };

        let mut older = Vec::new();
        // A configured `k3s.token` is not derived, so it has no history.
        if k3s.token.is_none()
            && let Some(token) = settings.token.cluster()
        {
            // The token holds one secret for each set of passwords. The first one yields `newest`.
            for secret in successor::password_sources(token).into_iter().skip(1) {
                let keys = ClusterKeys::derive(&settings.cluster, &secret);
                let agent = k3s.agent_token.clone().unwrap_or(keys.agent_password);
                older.push(Passwords { server: keys.server_password, agent });
            }
        }
        Self { newest, older }
    }

    pub fn newest(&self) -> &Passwords {
        &self.newest
    }

    pub fn was_rotated(&self) -> bool {
        !self.older.is_empty()
    }

    pub fn all(&self) -> impl Iterator<Item = &Passwords> {
        std::iter::once(&self.newest).chain(&self.older)
    }

    pub fn by_id(&self, id: &str) -> Option<&Passwords> {
        self.all().find(|set| set.id() == id)
    }

    /// The set that k3s last started with as a server.
    pub fn running(&self, paths: &Paths) -> Option<&Passwords> {
        let file = Secret::new(fs::read_text(&paths.data_dir.join("server/cred/passwd")).ok()??);
        // The server's line reads `PASSWORD,server,server,k3s:server`.
        self.all().find(|set| file.expose().contains(&format!("{},server,", set.server.expose())))
    }

    /// The set in the token files that Muster wrote.
    pub fn configured(&self, paths: &Paths) -> Option<&Passwords> {
        [K3sRole::Server, K3sRole::Agent].into_iter().find_map(|role| {
            let file = Secret::new(fs::read_text(&paths.token_file(role)).ok()??);
            let password = TokenFile::password(file.expose());
            self.all().find(|set| set.server == password || set.agent == password)
        })
    }

    /// The set that the local k3s accepts, or will start with.
    pub fn in_use(&self, paths: &Paths) -> &Passwords {
        if !self.was_rotated() {
            return &self.newest;
        }
        self.running(paths).or_else(|| self.configured(paths)).unwrap_or(&self.newest)
    }
}

#[cfg(test)]
mod tests {
    use muster_core::config::testing::settings;
    use muster_core::identity::GroupToken;

    use super::*;

    fn after_a_leak() -> (Passwords, PasswordHistory) {
        let mut settings = settings(&[]);
        let old = PasswordHistory::of(&settings).newest;
        let token = successor::next_with_passwords(settings.token.cluster().unwrap(), [7; 32]).unwrap();
        settings.token = GroupToken::Cluster(token);
        (old, PasswordHistory::of(&settings))
    }

    #[test]
    fn the_new_token_alone_gives_the_old_passwords_too() {
        let (old, history) = after_a_leak();
        assert_ne!(history.newest().id(), old.id());
        assert_eq!(history.by_id(&old.id()).map(|one| &one.agent), Some(&old.agent));
    }

    #[test]
    fn a_server_uses_the_password_that_it_started_with() {
        let (old, history) = after_a_leak();
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        assert_eq!(history.in_use(&paths).id(), history.newest().id());
        fs::create_directory(&paths.data_dir.join("server/cred"), 0o700).unwrap();
        let passwd = format!(
            "{},node,node,k3s:agent\n{},server,server,k3s:server\n",
            old.agent.expose(),
            old.server.expose()
        );
        fs::write_atomic(&paths.data_dir.join("server/cred/passwd"), passwd.as_bytes(), 0o600).unwrap();
        assert_eq!(history.in_use(&paths).id(), old.id());
    }
}
