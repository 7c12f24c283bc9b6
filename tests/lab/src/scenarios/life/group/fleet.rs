//! The machines of the groups. It keeps the lab's hosts in step with the instances of the cloud's mock.

use std::collections::VecDeque;
use std::os::unix::fs::{chown, symlink};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::template::Template;
use crate::add_ons::WITH_IMAGES;
use crate::bucket::{BUCKET, Bucket, KEY_ID, SECRET};
use crate::cloud::{Cloud, HOOK_TIMEOUT, Instance, Lifecycle, SECOND_STACK};
use crate::conf::Conf;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::address::floating::ADDRESS;
use crate::scenarios::{Context, quick};
use crate::setup::binaries::Binaries;
use crate::setup::layer;
use crate::{conf, net, wire};

const ZONES: [&str; 3] = ["eu-lab-1a", "eu-lab-1b", "eu-lab-1c"];
/// The number of addresses in the subnet. They are given out in turn.
const ADDRESSES: u8 = 200;
/// How long a machine may take to shut down before its power is cut.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(270);
const SPOT_NOTICE: Duration = Duration::from_secs(120);
/// How many terminated hosts keep their disks, for the logs of a failure.
const KEPT_DISKS: usize = 6;
const DATABASE_USER: u32 = 999;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Image {
    #[default]
    Usual,
    /// The image of the second group, with `role = "agent"`.
    Worker,
    WrongToken,
    WithoutK3s,
    /// It joins as an agent, and could never replace a server.
    TooSmall,
    /// It may create a cluster, and finds only machines with this image.
    SecondStack,
}

/// The request for one machine.
#[derive(Debug, Default)]
pub(super) struct Launch {
    pub image: Image,
    pub name: Option<String>,
    /// The last octet of the address.
    pub index: Option<u8>,
    pub is_warm: bool,
    /// Further settings, in TOML.
    pub settings: String,
    /// Changes the image before its first boot.
    pub prepare: Option<fn(&Host) -> Result<()>>,
}

#[derive(Debug, Clone)]
pub(super) struct Machine {
    /// The number of its instance.
    pub number: usize,
    pub host: Host,
    /// Whether its launch hook may run out.
    may_stay_out: bool,
    is_shutting_down: bool,
}

pub(super) struct Fleet {
    pub lab: Lab,
    pub cloud: Cloud,
    /// The machines that are not terminated, the oldest first.
    pub machines: Vec<Machine>,
    /// Whether new machines may create a cluster.
    pub may_create: bool,
    /// Whether each machine runs a web server, because the images of the ingress are missing.
    pub has_plain_site: bool,
    pub template: Template,
    pub bucket: Bucket,
    terminated: VecDeque<Host>,
    last_index: u8,
}

/// The empty directory that an instance offers as a local volume.
pub(super) fn locate_volume(instance: usize) -> String {
    format!("/srv/volume-{instance}")
}

/// Of the add-ons, only those of the site and local-path run. Without a site, only ServiceLB does.
fn list_disabled_add_ons(binaries: &Binaries) -> Vec<String> {
    let mut disabled = WITH_IMAGES.to_vec();
    if binaries.can_serve_site() {
        disabled.retain(|add_on| *add_on == "metrics-server" || !binaries.add_ons.contains(add_on));
    } else if binaries.real {
        disabled.push("traefik");
        disabled.extend((!binaries.add_ons.contains(&"servicelb")).then_some("servicelb"));
    }
    disabled.into_iter().map(str::to_owned).collect()
}

impl Fleet {
    /// Creates a lab with a cloud and a store, and without machines.
    pub fn create(ctx: &mut Context, servers: u8, has_workloads: bool) -> Result<Self> {
        let disabled = list_disabled_add_ons(&ctx.binaries);
        let configure = |conf: &mut Conf| {
            conf.seeds.clear();
            conf.disable.clone_from(&disabled);
        };
        let plan = ctx.cluster().servers(servers).default_waits().with_add_ons();
        let plan = if has_workloads { plan.with_workloads() } else { plan };
        let mut lab = plan.configure(configure).off()?;
        for host in lab.hosts.clone() {
            ctx.remove_host(&mut lab, &host)?;
        }

        Ok(Self {
            cloud: Cloud::open(&lab.net())?,
            bucket: Bucket::open(&lab.net())?,
            lab,
            machines: Vec::new(),
            may_create: true,
            has_plain_site: false,
            template: Template { disabled, ..Template::default() },
            terminated: VecDeque::new(),
            last_index: 0,
        })
    }

    pub fn hosts(&self) -> Vec<Host> {
        self.machines.iter().map(|machine| machine.host.clone()).collect()
    }

    pub fn instance(&self, machine: &Machine) -> Instance {
        self.cloud.account().instances[machine.number].clone()
    }

    pub fn is_in(&self, machine: &Machine, state: Lifecycle) -> bool {
        self.instance(machine).state == state
    }

    pub fn set_state(&self, machine: &Machine, state: Lifecycle) {
        self.cloud.account().set_state(machine.number, state);
    }

    /// Whether the group counts a machine as working. Without hooks it asks the probe, as Google's and
    /// Azure's updaters do.
    pub fn has_arrived(&self, machine: &Machine) -> bool {
        let has_hooks = self.cloud.account().has_hooks;
        self.is_in(machine, Lifecycle::InService) && (has_hooks || self.passes_probe(machine))
    }

    pub fn passes_probe(&self, machine: &Machine) -> bool {
        let url = format!("http://{}:{}/arrived", machine.host.address(), wire::GOSSIP);
        wire::get(&self.lab.net(), None, &url, Duration::from_secs(10)).is_ok()
    }

    pub fn launch(&mut self, ctx: &mut Context, launch: Launch) -> Result<Machine> {
        let index = launch.index.unwrap_or_else(|| self.take_address());
        while self.terminated.len() > KEPT_DISKS || self.terminated.iter().any(|host| host.index == index) {
            let oldest = self.terminated.pop_front().context("a terminated host")?;
            ctx.remove_host(&mut self.lab, &oldest)?;
        }

        let name = launch.name.unwrap_or_else(|| format!("vm{}", self.cloud.account().instances.len() + 1));
        let host = ctx.add_host(&mut self.lab, index, &name)?;
        self.install(ctx, &host, launch.image)?;
        if !launch.settings.is_empty() {
            host.write("/etc/muster/conf.d/75-launch.toml", &launch.settings)?;
        }
        launch.prepare.map_or(Ok(()), |prepare| prepare(&host))?;

        let zone = self.find_emptiest_zone();
        let group = match launch.image {
            Image::Worker => "workers",
            Image::SecondStack => SECOND_STACK,
            _ => "servers",
        };
        let number = self.cloud.account().add_instance(host.address(), zone, group);
        let volume = host.path(&locate_volume(number));
        std::fs::create_dir_all(&volume)?;
        chown(&volume, Some(DATABASE_USER), None)?;

        let is_broken = !matches!(launch.image, Image::Usual | Image::Worker) || self.template.has_bad_flag;
        let may_stay_out = is_broken || !launch.settings.is_empty();
        let machine = Machine { number, host, may_stay_out, is_shutting_down: false };
        self.set_state(&machine, if launch.is_warm { Lifecycle::Warming } else { Lifecycle::Pending });

        machine.host.start()?;
        self.machines.push(machine.clone());
        Ok(machine)
    }

    fn take_address(&mut self) -> u8 {
        loop {
            self.last_index = self.last_index % ADDRESSES + 1;
            let is_free = self.machines.iter().all(|machine| machine.host.index != self.last_index);
            if is_free && net::address(self.last_index) != ADDRESS {
                return self.last_index;
            }
        }
    }

    fn find_emptiest_zone(&self) -> &'static str {
        let instances = Vec::from_iter(self.machines.iter().map(|machine| self.instance(machine)));
        let stays = |one: &&Instance| matches!(one.state, Lifecycle::Pending | Lifecycle::InService);
        let count = |zone: &&str| instances.iter().filter(stays).filter(|one| one.zone == *zone).count();
        ZONES.into_iter().min_by_key(count).unwrap_or(ZONES[0])
    }

    /// Writes what the image and the user-data bring, before the first boot.
    fn install(&self, ctx: &Context, host: &Host, image: Image) -> Result<()> {
        let waits = if host.real { "[healing]\ngrace-s = 30\n".to_owned() } else { quick(&ctx.conf()) };
        host.write(conf::DROP_IN, waits)?;

        let key = format!("aws_access_key_id = {KEY_ID}\naws_secret_access_key = {SECRET}\n");
        host.write_mode("/etc/muster/store-key", key, 0o600)?;
        let settings = format!(
            "founding = \"{}\"\n{}[backup]\nbucket = \"{BUCKET}/lab\"\nendpoint = \"{}\"\n\
             credentials-file = \"/etc/muster/store-key\"\nrestore = \"latest\"\n\
             [host]\nreboots = \"in-turn\"\n",
            if self.may_create || image == Image::SecondStack { "auto" } else { "never" },
            self.cloud.render_settings(),
            self.bucket.url,
        );
        host.write("/etc/muster/conf.d/60-group.toml", settings)?;
        if self.has_plain_site {
            crate::site::plain::install_server(host)?;
        }
        if (ctx.binaries.can_serve_site() || self.has_plain_site) && image != Image::SecondStack {
            host.write(
                "/etc/muster/conf.d/60-address.toml",
                format!("[api]\nfloating-address = \"{ADDRESS}\"\n"),
            )?;
        }
        self.template.install(ctx, host)?;

        let link = host.path("/etc/systemd/system/multi-user.target.wants/muster-leave.service");
        symlink("/etc/systemd/system/muster-leave.service", link).context("enable muster-leave.service")?;

        let configure = |text: &str| host.write("/etc/muster/conf.d/70-image.toml", text);
        match image {
            Image::Usual | Image::SecondStack => Ok(()),
            Image::Worker => configure("role = \"agent\"\n"),
            Image::WrongToken => host.write_mode(conf::TOKEN_FILE, layer::token(), 0o600),
            // Neither a source nor a server has a k3s with this checksum.
            Image::WithoutK3s => configure(&format!("[k3s]\nsha256 = \"{}\"\n", "0".repeat(64))),
            Image::TooSmall => configure("[host]\nmin-memory-mib = 1000000\n"),
        }
    }

    pub fn give_spot_notice(&self, machine: &Machine) {
        self.cloud.account().instances[machine.number].spot_notice = Some(Instant::now());
    }

    /// Terminates a machine at once.
    pub fn destroy(&mut self, machine: &Machine) -> Result<()> {
        // It may finish its own shutdown at this moment.
        if let Err(error) = machine.host.power_cut()
            && machine.host.running().is_some()
        {
            return Err(error);
        }

        crate::ends::declare(&machine.host)?;
        self.set_state(machine, Lifecycle::Terminated);
        self.machines.retain(|other| other.number != machine.number);
        self.terminated.push_back(machine.host.clone());
        Ok(())
    }

    /// Does what the cloud does by itself. Returns the machines whose shutdown it has begun.
    pub fn advance(&mut self) -> Result<Vec<Machine>> {
        let violations = std::mem::take(&mut self.cloud.account().violations).join("; ");
        ensure!(violations.is_empty(), violations);

        let mut released = Vec::new();
        for machine in self.machines.clone() {
            let Instance { state, since, spot_notice, .. } = self.instance(&machine);
            let is_reclaimed = spot_notice.is_some_and(|notice| notice.elapsed() > SPOT_NOTICE);
            let is_off = machine.is_shutting_down
                && (machine.host.running().is_none() || since.elapsed() > SHUTDOWN_TIMEOUT);

            if is_reclaimed || is_off {
                self.destroy(&machine)?;
            } else if state == Lifecycle::ShuttingDown && !machine.is_shutting_down {
                for known in &mut self.machines {
                    known.is_shutting_down |= known.number == machine.number;
                }
                machine.host.press_power_button()?;
                released.push(machine);
            } else if state.after_hook().is_some() && self.cloud.outages.of_host(machine.host.index).is_some()
            {
                // The hooks' timeout is too short for an outage.
                self.cloud.account().instances[machine.number].since = Instant::now();
            } else if state.after_hook().is_some() && since.elapsed() > HOOK_TIMEOUT {
                let next = if state == Lifecycle::Held { Lifecycle::ShuttingDown } else { Lifecycle::Held };
                self.set_state(&machine, next);

                let name = &machine.host.name;
                ensure!(
                    machine.may_stay_out && state == Lifecycle::Pending,
                    "the hook of {name} ran out ({state:?})"
                );
            }
        }
        Ok(released)
    }
}
