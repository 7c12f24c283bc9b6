//! Muster next to Keepalived, for each behaviour of the switch and each end of a holder.
//!
//! One cluster plays all cells. Both programs run on its servers with an address each, and meet each fault together.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::caller::{CALL_INTERVAL, Caller};
use super::floating::{holders_of, run_on_all};
use super::managed::MAX_RATE;
use crate::conf;
use crate::host::Host;
use crate::lab::Lab;
use crate::net::NETWORK6;
use crate::run::Run;
use crate::scenarios::Scenario;
use crate::scenarios::context::{Context, without};
use crate::site::plain;
use crate::switch::{Behaviour, ManagedSwitch};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "address-matrix-ipv4",
        "a hand-over, a hung holder and a power cut on six kinds of switch: Muster's outage is never longer than Keepalived's",
        |ctx| compare(ctx, ["10.77.0.100".parse()?, "10.77.0.101".parse()?]),
    )
    .long(),
    Scenario::new("address-matrix-ipv6", "the same comparison with Keepalived, on hosts without IPv4", |ctx| {
        compare(ctx, ["fd77::100".parse()?, "fd77::101".parse()?])
    })
    .long(),
];

/// A proxy comes last, because hosts remember its answers.
const BEHAVIOURS: [Behaviour; 6] = [
    Behaviour::Plain,
    Behaviour::Suppresses,
    Behaviour::Filters,
    Behaviour::NoCarrier,
    Behaviour::OneWay,
    Behaviour::Proxies,
];
/// A fault lasts until both addresses answer, within these limits.
const SHORTEST_FAULT: Duration = Duration::from_secs(9);
const LONGEST_FAULT: Duration = Duration::from_secs(15);
/// Keepalived adds the number in this file to its priority.
const BONUS_FILE: &str = "/etc/keepalived/bonus";

#[derive(Debug, Clone, Copy)]
enum End {
    HandOver,
    Hang,
    PowerCut,
}

/// Each pair has Muster's part first.
struct Contest {
    addresses: [IpAddr; 2],
    callers: [Caller; 2],
    switch: ManagedSwitch,
    lab: Lab,
}

fn compare(ctx: &mut Context, addresses: [IpAddr; 2]) -> Result<()> {
    let mut contest = Contest::start(ctx, addresses)?;
    let mut worse = Vec::new();

    for behaviour in BEHAVIOURS {
        for end in [End::HandOver, End::Hang, End::PowerCut] {
            let name = format!("{behaviour:?}_{end:?}").to_lowercase();
            let ([muster, keepalived], rate) = contest.play(ctx, behaviour, end).context(name.clone())?;
            let cell =
                format!("Muster {}, Keepalived {}, {rate} frames/s", describe(muster), describe(keepalived));

            // One failed attempt is within the error of the measurement.
            let limit = keepalived.map_or(LONGEST_FAULT, |outage| outage + CALL_INTERVAL);
            if muster.is_none_or(|outage| outage > limit) || rate > MAX_RATE {
                worse.push(format!("{name}: {cell}"));
            }
            ctx.fact(&name, cell);
        }
    }
    ensure!(worse.is_empty(), "{}", worse.join("\n"));
    Ok(())
}

fn describe(outage: Option<Duration>) -> String {
    outage.map_or_else(|| "down".to_owned(), |outage| format!("{:.1} s", outage.as_secs_f64()))
}

/// Keepalived has its default timing, and prefers the servers in the same order as Muster.
fn configure_keepalived(host: &Host, address: IpAddr) -> Result<()> {
    let priority = 200 - 10 * host.index;
    let text = format!(
        "track_file bonus {{\n file {BONUS_FILE}\n}}\n\
         vrrp_instance site {{\n interface host0\n virtual_router_id 101\n priority {priority}\n \
         track_file {{\n  bonus weight 1\n }}\n virtual_ipaddress {{\n  {address}\n }}\n}}\n"
    );
    host.write(BONUS_FILE, "0\n")?;
    host.write("/etc/keepalived/keepalived.conf", text)
}

impl Contest {
    fn start(ctx: &mut Context, addresses: [IpAddr; 2]) -> Result<Self> {
        let [muster, keepalived] = addresses;
        let set_seeds = |conf: &mut conf::Conf| {
            if muster.is_ipv6() {
                conf.seeds = (1..=3).map(|index| format!("{NETWORK6}{index}")).collect();
            }
        };
        let lab = ctx
            .cluster()
            .servers(3)
            .default_waits()
            .configure(set_seeds)
            .each(plain::install_server)
            .off()?;
        let net = lab.net();

        for host in &lab.hosts {
            let mut settings = format!("api.floating-address = \"{muster}\"\n");
            if muster.is_ipv6() {
                net.only_ipv6(host.index)?;
                settings += "k3s.cluster-cidr = \"fd42::/56\"\nk3s.service-cidr = \"fd43::/112\"\n";
            }
            host.write(conf::DROP_IN, settings)?;
            configure_keepalived(host, keepalived)?;
        }
        let switch = ManagedSwitch::start(&net, &addresses)?;
        lab.start(&lab.hosts)?;

        Ok(Self {
            addresses,
            callers: [Caller::start(&net, muster)?, Caller::start(&net, keepalived)?],
            switch,
            lab,
        })
    }

    fn find_holder(&self, address: IpAddr) -> Option<&Host> {
        let holders = holders_of(&address.to_string(), &self.lab.net(), &self.lab.hosts);
        self.lab.hosts.iter().find(|host| holders == [host.index])
    }

    /// Moves Keepalived's address to the server that has Muster's, and returns that server.
    fn align(&self, ctx: &Context) -> Result<Host> {
        ctx.formed(&self.lab, &self.lab.hosts, 3, 120)?;
        run_on_all(&self.lab.hosts, "systemctl start keepalived")?;

        let mut favoured = None;
        ctx.until("one server has both addresses", 60, || {
            let Some(holder) = self.find_holder(self.addresses[0]) else { return Ok(None) };
            if favoured.replace(holder.index) != Some(holder.index) {
                run_on_all(&without(&self.lab, holder), &format!("echo 0 >{BONUS_FILE}"))?;
                holder.shell(&format!("echo 50 >{BONUS_FILE}"))?;
            }

            let has_both = self.find_holder(self.addresses[1]).is_some_and(|host| host.index == holder.index);
            Ok((has_both && self.callers.iter().all(Caller::is_served)).then(|| holder.clone()))
        })
    }

    /// Returns each address's longest outage, or `None` if it stayed down, and the peak rate of ARP without Keepalived's.
    fn play(
        &mut self,
        ctx: &Context,
        behaviour: Behaviour,
        end: End,
    ) -> Result<([Option<Duration>; 2], u32)> {
        let holder = self.align(ctx)?;
        let next = without(&self.lab, &holder).remove(0);
        // With an old entry, it would forward the client's packets past a filter.
        let namespace = self.lab.net().host(holder.index);
        for address in self.addresses {
            Run::new("ip").args(["-n", &namespace, "neighbour", "flush", "to", &address.to_string()]).ok()?;
        }
        self.take_outages();
        self.switch.set(behaviour, &[next.index])?;
        ctx.throughout(4, || Ok(()))?;

        match end {
            End::HandOver => drop(holder.shell("systemctl stop muster keepalived")?),
            End::Hang => drop(holder.shell("systemctl kill -s STOP muster keepalived")?),
            End::PowerCut => {
                self.lab.net().unplug(holder.index)?;
                holder.power_cut()?;
                // The host's namespace outlives it.
                Run::new("ip")
                    .args(["-n", &namespace, "address", "flush", "to", &self.addresses[1].to_string()])
                    .ok()?;
            }
        }
        let began = Instant::now();
        std::thread::sleep(SHORTEST_FAULT);
        while began.elapsed() < LONGEST_FAULT && !self.callers.iter().all(Caller::is_served) {
            std::thread::sleep(CALL_INTERVAL);
        }
        let result = (self.take_outages(), self.switch.read_peak_rate()?);

        self.switch.set(Behaviour::Plain, &[])?;
        match end {
            End::HandOver => drop(holder.shell("systemctl start muster")?),
            End::Hang => drop(holder.shell("systemctl kill -s CONT muster keepalived")?),
            End::PowerCut => drop(holder.start()?),
        }
        // Muster would remember the filter, and avoid this server in the next cell.
        if behaviour == Behaviour::Filters {
            next.shell("systemctl restart muster")?;
        }
        Ok(result)
    }

    fn take_outages(&self) -> [Option<Duration>; 2] {
        self.callers.each_ref().map(|caller| caller.is_served().then_some(caller.take_outage()))
    }
}
