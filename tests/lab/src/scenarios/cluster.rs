//! The one way in which a scenario gets a cluster.

use anyhow::{Result, ensure};

use super::Context;
use super::healing::heal::{quick, role};
use crate::check::Checker;
use crate::conf::{self, Conf};
use crate::host::{Host, Storage};
use crate::lab::{Lab, Spec};

type Change<'a> = Box<dyn Fn(&Host) -> Result<()> + 'a>;

/// The plan of a cluster: `ctx.cluster().servers(3).agents(1).up()`.
pub(crate) struct Cluster<'a> {
    ctx: &'a mut Context,
    servers: u8,
    agents: u8,
    quick: bool,
    enabled: bool,
    bare_k3s: bool,
    watched: bool,
    add_ons: bool,
    workloads: bool,
    loses_unsynced: bool,
    configure: Box<dyn Fn(&mut Conf) + 'a>,
    changes: Vec<Change<'a>>,
}

impl Context {
    /// Plans a cluster of one server, with the short waits of healing that [`quick`] sets.
    pub(crate) fn cluster(&mut self) -> Cluster<'_> {
        Cluster {
            ctx: self,
            servers: 1,
            agents: 0,
            quick: true,
            enabled: true,
            bare_k3s: false,
            watched: true,
            add_ons: false,
            workloads: false,
            loses_unsynced: false,
            configure: Box::new(|_| ()),
            changes: Vec::new(),
        }
    }
}

impl<'a> Cluster<'a> {
    pub fn servers(self, servers: u8) -> Self {
        Self { servers, ..self }
    }

    /// Adds hosts beyond the servers. Muster chooses which of all hosts become the agents.
    pub fn agents(self, agents: u8) -> Self {
        Self { agents, ..self }
    }

    /// Keeps the waits of healing that users get.
    pub fn default_waits(self) -> Self {
        Self { quick: false, ..self }
    }

    /// Changes `muster.toml`, which all hosts share, also those that are added later.
    pub fn configure(self, configure: impl Fn(&mut Conf) + 'a) -> Self {
        Self { configure: Box::new(configure), ..self }
    }

    /// Muster is installed, and does not start at boot.
    pub fn without_muster(self) -> Self {
        Self { enabled: false, ..self }
    }

    /// Installs k3s, for a cluster that is made by hand.
    pub fn with_k3s(self) -> Self {
        Self { bare_k3s: true, ..self }
    }

    /// Runs k3s's add-ons, if the lab has their images.
    pub fn with_add_ons(self) -> Self {
        Self { add_ons: true, ..self }
    }

    /// On a real k3s, brings what [`crate::workloads`] needs: its image, and ServiceLB if the add-ons run.
    pub fn with_workloads(self) -> Self {
        Self { workloads: true, ..self }
    }

    /// Gives each host a disk on which a power cut loses what was not synced.
    pub fn losing_unsynced_data(self) -> Self {
        Self { loses_unsynced: true, ..self }
    }

    /// For hosts that are meant to become several clusters, or to share an identity.
    pub fn unwatched(self) -> Self {
        Self { watched: false, ..self }
    }

    /// Writes a file on every host before its first boot.
    pub fn file(self, path: &'a str, text: impl AsRef<[u8]> + 'a) -> Self {
        self.each(move |host| host.write(path, &text))
    }

    /// Changes every host before its first boot.
    pub fn each(mut self, change: impl Fn(&Host) -> Result<()> + 'a) -> Self {
        self.changes.push(Box::new(change));
        self
    }

    /// Makes the hosts and leaves them powered off. The invariants are watched from here on.
    pub fn off(&mut self) -> Result<Lab> {
        let Self { enabled, bare_k3s, servers, agents, ref mut ctx, .. } = *self;
        ctx.set_hosts(usize::from(servers + agents));
        let usual = Spec::new(&ctx.name, servers + agents, servers, &ctx.binaries);
        let usual = if self.add_ons { usual.with_add_ons(&ctx.binaries) } else { usual };
        let shared = if ctx.syncs { Storage::Shared } else { Storage::Volatile };
        let storage = if self.loses_unsynced { Storage::Own } else { shared };
        let mut spec = Spec { enabled, bare_k3s, storage, owned: true, hurried: true, ..usual };
        let scratch = tempfile::tempdir()?;
        if self.workloads && ctx.binaries.real {
            if self.add_ons && ctx.binaries.add_ons.contains(&"servicelb") {
                spec.conf.disable.retain(|add_on| add_on != "servicelb");
            }
            spec.images.push(crate::workloads::image::write_archive(&ctx.rootfs, scratch.path())?);
        }
        (self.configure)(&mut spec.conf);
        let lab = Lab::create(&spec, &ctx.binaries, &ctx.rootfs)?;
        ctx.checker = self.watched.then(|| Checker::start(&lab.hosts));
        ctx.lab = Some(lab.clone());
        for host in &lab.hosts {
            if self.quick {
                host.write(conf::DROP_IN, quick(&spec.conf))?;
            }
            self.changes.iter().try_for_each(|change| change(host))?;
        }
        Ok(lab)
    }

    /// Makes the hosts and powers them on.
    pub fn start(&mut self) -> Result<Lab> {
        let lab = self.off()?;
        lab.start(&lab.hosts)?;
        Ok(lab)
    }

    /// Makes the hosts, powers them on and waits until they are one cluster. With short waits it is also
    /// ready to heal.
    pub fn up(&mut self) -> Result<Lab> {
        let lab = match self.ctx.lab.clone().filter(|_| self.ctx.inherited) {
            Some(lab) => {
                ensure!(
                    lab.hosts.len() == usize::from(self.servers + self.agents),
                    "it inherits another cluster"
                );
                self.ctx.checker = self.watched.then(|| Checker::start(&lab.hosts));
                lab
            }
            None => self.start()?,
        };
        let seconds = if lab.hosts.len() == 1 { 60 } else { 90 };
        self.ctx.formed(&lab, &lab.hosts, usize::from(self.servers), seconds)?;
        if self.quick {
            ready_to_heal(self.ctx, &lab)?;
        }
        Ok(lab)
    }
}

/// The healer must know every machine before it can miss one, and every server must know the voters.
fn ready_to_heal(ctx: &Context, lab: &Lab) -> Result<()> {
    ctx.until("every server's Node says whose machine it is, and its ledger who votes", 30, || {
        let servers: Vec<&Host> = lab.hosts.iter().filter(|host| role(host) == "server").collect();
        let known =
            |host: &Host| host.status().is_some_and(|status| status.k3s.voters.len() == servers.len());
        Ok((servers.iter().all(|host| known(host)) && servers.iter().all(|host| marked(host))).then_some(()))
    })
}

fn marked(host: &Host) -> bool {
    let ask = format!("kubectl get node {} -o json", host.name);
    host.shell(&ask).is_ok_and(|text| text.contains("muster.internal/identity"))
}
