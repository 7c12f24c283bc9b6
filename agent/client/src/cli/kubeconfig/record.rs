//! Records each kubeconfig before it is printed, and lists the record for `muster kubeconfig --list`.

use std::path::Path;

use anyhow::Context;
use muster_core::identity::access::ADMIN_GROUP_PREFIX;
use muster_core::identity::issued::{IssuedKubeconfig, IssuedKubeconfigs};
use muster_core::types::{Secret, brief, columns};
use muster_kube::KubeApi;
use muster_sys::edge::clock;
use muster_sys::edge::http::{ClientCertificate, Http, MutualTls, Trust};
use serde::Serialize;

use super::MASTERS;
use crate::access::{Authority, issued};
use crate::cli::{DONE, Invocation};

/// A client with a certificate of its own, because the new kubeconfig may have no rights. Its key never leaves memory.
fn connect<'a>(http: &'a Http, url: &str, authority: &Authority) -> anyhow::Result<KubeApi<'a>> {
    let days = 1;
    let own = authority.sign("muster-kubeconfig", Some(MASTERS), clock::wall_seconds(), days)?;
    let certificate = ClientCertificate::new(&own.certificate, &Secret::new(own.key));
    let trust = Trust::Only(authority.server_ca.clone().into_bytes());
    Ok(KubeApi::at_url(http, url, MutualTls { trust, certificate }))
}

pub(super) async fn publish(
    url: &str,
    authority: &Authority,
    issued: &IssuedKubeconfig,
) -> anyhow::Result<()> {
    Ok(connect(&Http::new(), url, authority)?.record_kubeconfigs(std::slice::from_ref(issued)).await?)
}

pub(super) async fn fetch(url: &str, authority: &Authority) -> anyhow::Result<IssuedKubeconfigs> {
    Ok(connect(&Http::new(), url, authority)?.read_issued_kubeconfigs().await?)
}

/// Either place is enough, so that neither a full disk nor an API that is down keeps an administrator out.
pub(super) async fn save_on_server(
    state_dir: &Path,
    api_url: Option<&String>,
    authority: &Authority,
    issued: &IssuedKubeconfig,
) -> anyhow::Result<()> {
    let saved = issued::add_pending(state_dir, issued);
    if let Some(url) = api_url
        && publish(url, authority, issued).await.is_ok()
    {
        return Ok(());
    }
    saved.context("no kubeconfig was issued, because neither the API nor this disk can record it")
}

pub(super) async fn read_on_server(
    state_dir: &Path,
    api_url: &str,
    authority: &Authority,
) -> anyhow::Result<IssuedKubeconfigs> {
    // The service deletes a pending file only after it has written the copy, so this order misses none.
    let mut all = issued::read_pending(state_dir)?;
    all.extend(issued::COPY.read(state_dir).into_result()?.unwrap_or_default());
    match fetch(api_url, authority).await {
        Ok(in_api) => all.extend(in_api.iter().cloned()),
        Err(error) => {
            eprintln!("muster: this is only what this server knows, because the API fails: {error:#}")
        }
    }
    Ok(all.into_iter().collect())
}

/// How a kubeconfig loses its rights before it expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Revocation {
    RotateToken,
    /// The token was rotated after it was issued.
    Revoked,
    DeleteBindings,
    ReplaceCas,
}

impl Revocation {
    fn of(issued: &IssuedKubeconfig, authority: &Authority) -> Self {
        let is_replaced =
            |group: &str| authority.admins.as_ref().is_some_and(|now| now.is_bound && now.group != group);
        match issued.group.as_deref() {
            Some(group) if group.starts_with(ADMIN_GROUP_PREFIX) && is_replaced(group) => Self::Revoked,
            Some(group) if group.starts_with(ADMIN_GROUP_PREFIX) => Self::RotateToken,
            // Kubernetes gives its own users and groups rights that no deleted binding takes away.
            Some(group) if group.starts_with("system:") => Self::ReplaceCas,
            _ if issued.user.starts_with("system:") => Self::ReplaceCas,
            _ => Self::DeleteBindings,
        }
    }

    fn describe(self) -> &'static str {
        match self {
            Self::RotateToken => "muster token rotate",
            Self::Revoked => "revoked by a token rotation",
            Self::DeleteBindings => "delete its role bindings",
            Self::ReplaceCas => "only new CAs revoke it",
        }
    }
}

#[derive(Serialize)]
struct ListedKubeconfig {
    user: String,
    group: Option<String>,
    issued_unix: i64,
    /// The server on which it was issued, unless it was issued elsewhere with the token.
    issued_on: Option<String>,
    expires_unix: i64,
    revocation: Revocation,
}

pub(super) fn print_list(
    ctx: &Invocation,
    record: &IssuedKubeconfigs,
    authority: &Authority,
) -> anyhow::Result<u8> {
    let mut listed = Vec::from_iter(record.valid_at(clock::wall_seconds()).map(|issued| {
        let revocation = Revocation::of(issued, authority);
        let IssuedKubeconfig { user, group, issued_unix, expires_unix, issued_on } = issued.clone();
        ListedKubeconfig { user, group, issued_unix, issued_on, expires_unix, revocation }
    }));
    listed.sort_by_key(|one| one.issued_unix);
    ctx.print(&listed, || render_table(&listed))?;
    Ok(DONE)
}

fn render_table(listed: &[ListedKubeconfig]) -> String {
    if listed.is_empty() {
        return "No valid kubeconfig is on record.\n".to_owned();
    }
    let mut rows =
        vec![["USER", "GROUP", "ISSUED (UTC)", "ON", "EXPIRES (UTC)", "TO REVOKE IT"].map(str::to_owned)];
    for one in listed {
        rows.push([
            brief(&one.user),
            brief(one.group.as_deref().unwrap_or("-")),
            clock::utc(one.issued_unix),
            brief(one.issued_on.as_deref().unwrap_or("a workstation")),
            clock::utc(one.expires_unix),
            one.revocation.describe().to_owned(),
        ]);
    }
    columns(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Admins;

    #[test]
    fn each_subject_has_the_revocation_that_works_for_it() {
        let mut authority = Authority {
            cluster: String::new(),
            server_ca: String::new(),
            client_ca: String::new(),
            client_ca_key: String::new(),
            store_failure: None,
            admins: Some(Admins { group: "muster:admins:new".into(), is_bound: true }),
        };
        let judge = |user: &str, group: Option<&str>, authority: &Authority| {
            let issued = IssuedKubeconfig {
                user: user.into(),
                group: group.map(Into::into),
                issued_unix: 0,
                expires_unix: 1,
                issued_on: None,
            };
            Revocation::of(&issued, authority)
        };
        for (user, group, wanted) in [
            ("muster-admin", Some("muster:admins:new"), Revocation::RotateToken),
            ("muster-admin", Some("muster:admins:old"), Revocation::Revoked),
            ("jane", Some("ops"), Revocation::DeleteBindings),
            ("jane", None, Revocation::DeleteBindings),
            ("jane", Some("system:masters"), Revocation::ReplaceCas),
            ("system:kube-scheduler", None, Revocation::ReplaceCas),
        ] {
            assert_eq!(judge(user, group, &authority), wanted, "{user} {group:?}");
        }

        authority.admins = Some(Admins { group: "muster:admins:new".into(), is_bound: false });
        let during_rotation = judge("muster-admin", Some("muster:admins:old"), &authority);
        assert_eq!(during_rotation, Revocation::RotateToken, "the old binding may still exist");
    }
}
