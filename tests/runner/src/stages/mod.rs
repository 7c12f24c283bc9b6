//! The table of stages. A new stage is a function and a row.

mod code;
mod deny;
pub mod lab;
mod manual;
mod packages;
mod services;
mod simulator;
mod systems;

use anyhow::Result;

use crate::job::Job;
use crate::machine::{has_program, is_root};
use crate::options::variable;

#[rustfmt::skip]
pub const STAGES: &[Stage] = &[
    Stage::new("packages", When::Always, packages::install_missing)
        .about("the programs and the parts of cargo that the tests need: what is missing is installed"),
    Stage::new("format", When::Always, code::format)
        .about("cargo fmt --check"),
    Stage::new("clippy", When::Always, code::clippy)
        .about("the programs and their tests compiled by clippy, warnings are errors"),
    Stage::new("test", When::Always, code::test)
        .about("cargo test without root or a network, and then the tests that need more"),
    Stage::new("docs", When::Always, code::docs)
        .about("keys, commands and links in docs/; the unit's sandbox; scripts; names; every test can fail"),
    Stage::new("deny", When::Always, deny::judge).never_settled()
        .about("licences, banned crates, sources and advisories"),
    Stage::new("manual", When::Ci, manual::build).needs(&[Need::MdBook])
        .about("the manual is built as a site in target/manual, and its links are checked"),
    Stage::new("modules", When::Ci, services::modules).needs(&[Need::Terraform])
        .about("the user-data of the Terraform modules, without their providers"),
    Stage::new("build", When::Always, code::build)
        .about("every program, where the stages above have not compiled it"),
    Stage::new("model", When::Ci, simulator::model).load(Load::Computing)
        .about("the model's tests, and every interleaving of a founding within the bound, quick form"),
    Stage::new("sim", When::Ci, simulator::share_of_turn).load(Load::Computing)
        .about("the simulator's tests, its controls, gossip in large groups, and this turn's tenth of sim-full"),
    Stage::new("lab", When::Always, lab::quick).load(Load::Hosts)
        .about("a cluster is created, healed and restored, on hosts with real systemd and a stand-in for k3s"),
    Stage::new("lab-rotating", When::OnlyCi, lab::chosen).load(Load::WaitingHosts)
        .about("ten minutes of other scenarios, chosen by the changed paths and then by rotation"),
    Stage::new("sim-full", When::Nightly, simulator::full).load(Load::Computing)
        .about("all histories with fixed seeds, every crash point, and every pair of procedures twice"),
    Stage::new("lab-rest", When::Nightly, lab::rest).load(Load::WaitingHosts)
        .about("the other scenarios that take less than a few minutes"),
    Stage::new("real", When::Always, lab::real).load(Load::RealHosts).needs(&[Need::RealK3s])
        .about("some scenarios on a real k3s with pods; at night all, and with --everything those that need one"),
    Stage::new("rustdoc", When::Nightly, code::rustdoc)
        .about("cargo doc, warnings are errors"),
    Stage::new("lab-largest", When::Named, lab::largest).load(Load::WaitingHosts)
        .about("this turn's sixth of the scenarios with dozens of hosts"),
    Stage::new("lab-long", When::Nightly, lab::long).load(Load::WaitingHosts)
        .about("scenarios of several minutes each: rounds of replacements, healers killed, links that flap"),
    Stage::new("lab-nightly", When::Named, lab::nightly).load(Load::WaitingHosts)
        .about("the scenarios of the stage deliver, without its optimised builds"),
    Stage::new("life", When::Nightly, lab::life).needs(&[Need::RealK3s])
        .about("an hour in the life of a cluster on a real k3s"),
    Stage::new("mutants", When::Nightly, code::mutants)
        .about("twelve mutants, other ones each day, and those of every guard before a deletion"),
    Stage::new("fuzz", When::Nightly, code::fuzz)
        .about("the fuzzer is built, and runs each target for a minute"),
    Stage::new("sim-fresh", When::Nightly, simulator::fresh)
        .about("half a million histories from seeds that nobody has played; the seeds are printed"),
    Stage::new("store", When::Nightly, services::store)
        .about("the clients of stores and of AWS against moto, and the calls to clouds against their own SDKs"),
    Stage::new("other-stores", When::Nightly, services::other_stores).needs(&[Need::Root, Need::Micromamba])
        .about("a cluster is backed up, lost and restored through SeaweedFS, Azurite and Ceph"),
    Stage::new("windows", When::Nightly, systems::windows).needs(&[Need::Root, Need::X86])
        .about("the client is built for Windows, and runs a cluster of the lab from Wine"),
    Stage::new("deliver", When::Nightly, systems::deliver).needs(&[Need::Root])
        .about("archives and packages, built twice to the same bytes; the packages on hosts; OpenRC; arm64"),
    Stage::new("cgroup2", When::Nightly, systems::cgroup2).needs(&[Need::Root])
        .about("the lab in a Debian 12 guest with cgroup v2: a formation, a reboot and a power cut"),
    Stage::new("one-machine", When::Nightly, systems::one_machine).needs(&[Need::Root, Need::X86, Need::RealK3s, Need::Images])
        .about("the README's one machine in a Debian 13 guest of 2 GB, through a reboot, a restore and the uninstall"),
    Stage::new("selinux", When::Nightly, systems::selinux).needs(&[Need::Root, Need::X86])
        .about("one server in a Debian 13 guest whose SELinux enforces"),
    Stage::new("qemu", When::Nightly, systems::qemu).needs(&[Need::Root])
        .about("the host on a real kernel, against the guide's script, with reboots"),
    Stage::new("golden", When::Nightly, systems::golden).needs(&[Need::Root])
        .about("the golden disk boots under UEFI, and an agent without a disk joins it twice"),
    Stage::new("terraform", When::Nightly, services::terraform).needs(&[Need::Root, Need::Micromamba])
        .about("tflint and OpenTofu's validate; the AWS module against moto, and its user-data in the lab"),
    Stage::new("pxe", When::Nightly, systems::pxe).needs(&[Need::Root])
        .about("a golden image booted from the network to a cluster of one server"),
];

pub struct Stage {
    pub name: &'static str,
    pub about: &'static str,
    pub when: When,
    pub load: Load,
    /// Without one of these it is skipped.
    pub needs: &'static [Need],
    /// Whether its result can change while the code does not, so that `--everything` plays it every time.
    pub is_never_settled: bool,
    pub play: fn(&Job) -> Result<()>,
}

impl Stage {
    const fn new(name: &'static str, when: When, play: fn(&Job) -> Result<()>) -> Self {
        Self { name, about: "", when, load: Load::Other, needs: &[], is_never_settled: false, play }
    }

    const fn about(self, about: &'static str) -> Self {
        Self { about, ..self }
    }

    const fn load(self, load: Load) -> Self {
        Self { load, ..self }
    }

    const fn needs(self, needs: &'static [Need]) -> Self {
        Self { needs, ..self }
    }

    const fn never_settled(self) -> Self {
        Self { is_never_settled: true, ..self }
    }
}

/// When a stage runs without `--only`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum When {
    Always,
    /// In `.ci/run`, and at night.
    Ci,
    /// In `.ci/run`. The nightly stages include its work.
    OnlyCi,
    Nightly,
    /// Never. The nightly stages include its work.
    Named,
}

impl When {
    pub fn label(self) -> &'static str {
        match self {
            Self::Always => "",
            Self::Ci | Self::OnlyCi => "ci: ",
            Self::Nightly => "nightly: ",
            Self::Named => "by name: ",
        }
    }
}

/// How a stage uses the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Load {
    /// It only computes, so it runs next to the first stage with `WaitingHosts`, if there is one.
    Computing,
    /// It plays scenarios, and calls Cargo meanwhile.
    Hosts,
    /// It plays scenarios, which leave processor time and Cargo to others.
    WaitingHosts,
    /// It plays scenarios on a real k3s, which needs the whole machine.
    RealHosts,
    Other,
}

impl Load {
    pub fn has_scenarios(self) -> bool {
        matches!(self, Self::Hosts | Self::WaitingHosts | Self::RealHosts)
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Need {
    Root,
    X86,
    RealK3s,
    Images,
    Micromamba,
    MdBook,
    Terraform,
}

impl Need {
    pub fn is_met(self) -> bool {
        match self {
            Self::Root => is_root(),
            Self::X86 => cfg!(target_arch = "x86_64"),
            Self::RealK3s => variable("MUSTER_LAB_K3S").is_some_and(|k3s| k3s != "stand-in"),
            Self::Images => variable("MUSTER_LAB_IMAGES").is_some(),
            Self::Micromamba => has_program("micromamba"),
            Self::MdBook => has_program("mdbook") || has_program("micromamba"),
            Self::Terraform => ["tofu", "terraform", "micromamba"].into_iter().any(has_program),
        }
    }

    pub fn describe(self) -> &'static str {
        match self {
            Self::Root => "root",
            Self::X86 => "x86-64",
            Self::RealK3s => "a k3s: MUSTER_LAB_K3S=PATH",
            Self::Images => "k3s's images: MUSTER_LAB_IMAGES=DIR",
            Self::Micromamba => "micromamba for its tools",
            Self::MdBook => "mdbook, or micromamba to install it",
            Self::Terraform => "tofu or terraform, or micromamba to install one",
        }
    }
}
