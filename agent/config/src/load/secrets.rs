//! Which tokens a machine has.

use muster_core::identity::GroupToken;
use muster_core::identity::token::{self, K3sUser};

use super::rotation::follow_rotation;
use super::token_reader::{TokenReader, TokenSource};
use crate::check::Secrets;
use crate::keys::Key;
use crate::sources::Env;

/// Reads all tokens. Returns `None` if the cluster token is missing or wrong, but still records the problems of the
/// others.
pub(super) fn read_secrets(tokens: &mut TokenReader<'_>, env: &Env) -> Option<(Secrets, TokenSource)> {
    let mut cluster_token = tokens.read_cluster_token(env);
    let is_worker = matches!(cluster_token, Some((GroupToken::Worker(_), _)));
    if is_worker {
        tokens.refuse_server_secrets();
    }
    let mut previous =
        if is_worker { None } else { tokens.read_from_key(Key::PreviousTokenFile, token::parse) };
    if let Some((token, _)) = &mut cluster_token {
        let also_accepted = follow_rotation(tokens, token);
        previous = previous.or(also_accepted);
    }

    let parse_server_token = |text: &str| token::parse_k3s(text, K3sUser::Server);
    let parse_agent_token = |text: &str| token::parse_k3s(text, K3sUser::Agent);
    let k3s = if is_worker { None } else { tokens.read_from_key(Key::K3sTokenFile, parse_server_token) };
    let k3s_agent = tokens.read_from_key(Key::K3sAgentTokenFile, parse_agent_token);
    tokens.check_cloud_secret(Key::DiscoveryHetznerTokenFile);
    tokens.check_cloud_secret(Key::DiscoveryOpenstackSecretFile);
    tokens.check_cloud_secret(Key::DiscoveryDigitaloceanTokenFile);

    let (token, source) = cluster_token?;
    Some((Secrets { token, previous, k3s, k3s_agent }, source))
}
