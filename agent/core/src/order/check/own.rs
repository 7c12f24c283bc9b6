//! A command's requirements of the machine that it runs on. A `status` of `None` means that Muster does not run
//! here, so nothing is known about the other machines.

use std::collections::BTreeSet;

use super::require_supported;
use crate::config::{FoundingMode, Settings};
use crate::decide::founding::annul::Objectors;
use crate::gossip::Role;
use crate::ledger::{Data, Record};
use crate::status::Status;
use crate::types::{ClusterId, Phase, Rule};

const NOT_RUNNING: &str =
    "Muster is stopped or hung here. Nothing was changed. Run the command on another server";
const NOT_A_SERVER: &str =
    "this machine is not a server of a cluster. Nothing was changed. To find one: muster status";

/// Checks that this machine is a healthy server, as commands that change the whole cluster require.
pub fn check_serving_server<'a>(
    record: &'a Record,
    status: Option<&Status>,
) -> Result<&'a ClusterId, &'static str> {
    let status = status.ok_or(NOT_RUNNING)?;
    match (&record.data, status.phase) {
        (Data::Member { role: Role::Server, cluster }, Phase::Serving) => Ok(cluster),
        _ => Err("this machine is not a healthy server. Nothing was changed. To find one: muster status"),
    }
}

/// Checks `muster pause` and `resume`. A degraded server takes the order, too, because a pause needs no quorum.
pub fn check_pause(status: Option<&Status>) -> Result<(), String> {
    let status = status.ok_or(NOT_RUNNING)?;
    if !matches!(status.phase, Phase::Serving | Phase::Degraded) || status.node.role != Role::Server {
        return Err(NOT_A_SERVER.into());
    }
    require_supported(status)
        .map_err(|why| format!("{}. Nothing was changed. Next: {}", why.detail, why.next))
}

/// Why no drill may stop k3s or move the floating address here.
pub fn find_drill_obstacle(status: &Status) -> Option<String> {
    (status.node.role != Role::Server || status.phase != Phase::Serving)
        .then(|| format!("{} is not a running server: run this on one of the servers.", status.node.name))
}

/// Why `muster drill balancer` cannot move the floating address away from this server.
pub fn find_address_drill_obstacle(status: &Status, api_address: Option<&String>) -> Option<String> {
    let Some(floating) = &status.floating_address else {
        return Some(match api_address {
            Some(address) => format!(
                "{address} is not Muster's: it belongs to another balancer, which Muster cannot \
                 move. To see whether it leaves out a server that is down: muster drill server"
            ),
            None => "There is no floating address: api.floating-address is not set. \
                     Each client uses the address of a server."
                .to_owned(),
        });
    };
    if status.k3s.voters.len() < 2 {
        return Some("There is no other server that could take the address.".to_owned());
    }
    match &floating.holder {
        Some(holder) if *holder == status.node.name => None,
        Some(holder) => Some(format!("{holder} holds {}: run this there.", floating.address)),
        None => Some(format!("Nobody is known to hold {} now.", floating.address)),
    }
}

/// Checks that `muster secrets repair` can run here.
pub fn check_key_repair(record: &Record, settings: &Settings) -> Result<(), &'static str> {
    if !record.is_member_server() {
        Err(NOT_A_SERVER)
    } else if settings.k3s.datastore.is_some() {
        Err(
            "this repair needs k3s's own etcd, and the cluster is in an external database. Nothing was changed",
        )
    } else {
        Ok(())
    }
}

/// Checks that `muster founding open`, which allows creating a new cluster, can run here.
pub fn check_founding_open(record: &Record, settings: &Settings) -> Result<(), String> {
    if let Some(known) = &record.certificate {
        return Err(format!(
            "this machine knows a cluster, which {} at {} created, and joins that one. Nothing was changed. \
             If that cluster was never fully created, see muster founding annul",
            known.founder_name, known.founder_address
        ));
    }
    if settings.founding == FoundingMode::Never {
        let refusal = "this machine has founding = \"never\" and would not take part: set \
                       founding = \"auto\" first, and restart muster";
        return Err(refusal.into());
    }
    if settings.token.cluster().is_none() {
        let refusal = "this machine has a worker token, which creates no cluster. Run this on a machine with \
                       the cluster token";
        return Err(refusal.into());
    }
    Ok(())
}

/// The machines that object to `muster founding annul`, without those that the operator has declared `destroyed`.
/// `None` if Muster's service runs but could not start up, so that its status lists no objections. The service then
/// judges the request itself later.
pub fn list_annulment_objectors(
    record: &Record,
    status: Option<&Status>,
    destroyed: &BTreeSet<String>,
) -> Result<Option<Objectors>, &'static str> {
    let has_served = record.is_member() && record.served;
    if has_served || matches!(record.data, Data::Recovering { .. }) {
        return Ok(Some(Objectors { own: true, ..Objectors::default() }));
    }
    let status = status.ok_or(
        "Muster's service does not run, so nobody can tell who holds the cluster's data; nothing was \
         changed. Start Muster first: systemctl start muster",
    )?;
    let Some(objections) = &status.against else { return Ok(None) };
    let mut objectors = objections.annulment.clone();
    objectors.silent.retain(|name| !destroyed.contains(name));
    Ok(Some(objectors))
}

/// What `muster recover` starts from on this machine.
#[derive(Debug, PartialEq, Eq)]
pub enum RecoverySource<'a> {
    /// The recovery of this number has begun.
    UnderWay(u64),
    OwnData,
    /// A backup, in a cluster that still has this server.
    Backup(&'a str),
    /// A backup, after the loss of all servers.
    AllLost(&'a str),
}

impl<'a> RecoverySource<'a> {
    pub fn of(record: &Record, status: &Status, backup: Option<&'a str>) -> Result<Self, String> {
        if record.certificate.is_none() {
            let refusal = "no certificate is known here: there is no cluster to recover; see muster why. To \
                           restore a cluster from its backups: muster recover --from latest";
            return backup.map(Self::AllLost).ok_or_else(|| refusal.to_owned());
        }
        let mut live_servers = status.peers.iter().filter(|peer| peer.live && peer.role == Role::Server);
        let has_live_voter = live_servers.any(|peer| peer.voter == Some(true));
        match (&record.data, backup) {
            (Data::Recovering { number, .. }, _) => Ok(Self::UnderWay(*number)),
            (Data::Member { role: Role::Server, .. }, None) => Ok(Self::OwnData),
            (Data::Member { role: Role::Server, .. }, Some(backup)) => Ok(Self::Backup(backup)),
            // This machine is an agent or is new, so it has no server's data, and no voter is left.
            (Data::None | Data::Joining { .. } | Data::Member { .. }, Some(backup)) if !has_live_voter => {
                Ok(Self::AllLost(backup))
            }
            _ => Err(refuse_recovery_without_data(status)),
        }
    }
}

fn refuse_recovery_without_data(status: &Status) -> String {
    let servers = status.peers.iter().filter(|peer| peer.role == Role::Server);
    let names = BTreeSet::from_iter(servers.map(|peer| &*peer.name));
    let advice = if names.is_empty() {
        "No server is known here. With a backup: muster recover --from latest. Without one: muster \
         founding annul"
            .to_owned()
    } else {
        format!("Run this on the server whose data you want to keep: {}", Vec::from_iter(names).join(" or "))
    };
    format!("this machine has no data of a server of the cluster. Nothing was changed. {advice}")
}

/// Whether this server still votes, but disputes another server's recovery. `muster recover` here then only
/// confirms that this side of the cluster is the one to keep.
pub fn disputes_recovery_as_voter(status: &Status) -> bool {
    let disputes = [Rule::RecoveryAgainstQuorum, Rule::RecoveryUnproven, Rule::RecoveryDisputed];
    status.k3s.voter == Some(true) && status.why.iter().any(|why| why.has_any_rule(&disputes))
}

/// How `muster uninstall` takes this machine out of its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// There is nothing to leave: the machine is in no cluster, or the operator gives that cluster up.
    None,
    /// The Muster service leaves the cluster cleanly. If it is stopped but enabled, it is started for that.
    Leave,
    /// Muster is disabled or parked and cannot leave, so the machine is stopped without telling the cluster.
    Stop,
}

impl Exit {
    pub fn of(is_member: bool, status: Option<&Status>, is_enabled: bool) -> Self {
        match status {
            Some(status) if status.phase != Phase::Parked && status.certificate.is_some() => Self::Leave,
            _ if !is_member => Self::None,
            None if is_enabled => Self::Leave,
            Some(_) | None => Self::Stop,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::testing::settings;
    use crate::founding::testing::certificate;
    use crate::status::testing::cluster;

    fn member(role: Role) -> Record {
        let known = certificate(1);
        let data = Data::Member { role, cluster: known.cluster_id.clone() };
        Record { data, certificate: Some(known), served: true, ..Record::new("lab") }
    }

    #[test]
    fn the_cluster_is_changed_only_from_a_server_whose_muster_runs() {
        let (server, well) = (member(Role::Server), Status { version: "0.8.0".into(), ..cluster() });
        let degraded = Status { phase: Phase::Degraded, ..well.clone() };
        let admits = |status| (check_serving_server(&server, status).is_ok(), check_pause(status).is_ok());
        assert_eq!(
            [Some(&well), Some(&degraded), None].map(admits),
            [(true, true), (false, true), (false, false)]
        );
        assert!(check_serving_server(&member(Role::Agent), Some(&well)).is_err());
        let old = Status { version: "0.7.0".into(), ..well };
        assert!(check_pause(Some(&old)).unwrap_err().contains("upgrade every machine to Muster 0.8.0 first"));
    }

    #[test]
    fn a_machine_that_knows_a_cluster_allows_no_other() {
        let (new, ours, nobody) = (Record::new("lab"), settings(&[]), BTreeSet::new());
        assert_eq!(check_founding_open(&new, &ours), Ok(()));
        assert!(check_founding_open(&member(Role::Agent), &ours).is_err());
        assert!(check_founding_open(&new, &Settings { founding: FoundingMode::Never, ..ours }).is_err());
        assert!(list_annulment_objectors(&member(Role::Server), None, &nobody).unwrap().unwrap().own);
        assert!(list_annulment_objectors(&new, None, &nobody).is_err(), "the holders of data are unknown");
    }

    #[test]
    fn an_empty_machine_restores_only_while_no_server_votes() {
        let (empty, mut status) = (Record { data: Data::None, ..member(Role::Server) }, cluster());
        assert!(RecoverySource::of(&empty, &status, Some("b")).unwrap_err().contains("node2 or node3"));
        assert_eq!(
            RecoverySource::of(&member(Role::Server), &status, Some("b")),
            Ok(RecoverySource::Backup("b"))
        );
        status.peers.iter_mut().for_each(|peer| peer.live = false);
        assert_eq!(RecoverySource::of(&empty, &status, Some("b")), Ok(RecoverySource::AllLost("b")));
        assert!(RecoverySource::of(&empty, &status, None).is_err());
        assert_eq!(
            RecoverySource::of(&member(Role::Agent), &status, Some("b")),
            Ok(RecoverySource::AllLost("b"))
        );
    }
}
