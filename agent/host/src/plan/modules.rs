//! Checks that the kernel has the modules for VXLAN and iptables. It loads them on demand, so Muster loads none.

use std::collections::BTreeSet;

use muster_core::profile::Manager;
use muster_core::types::Known;

use super::{HostRequirements, HostVerdict, RowResult};
use crate::{FileFacts, LiveFacts};

/// k3s's iptables rules need one module of each group; the first group is the nf_tables or the legacy backend.
const IPTABLES_MODULES: [&[&str]; 4] =
    [&["nft_compat", "ip_tables"], &["xt_comment"], &["xt_conntrack"], &["br_netfilter"]];

/// With flannel's default backend, k3s exits on a kernel without VXLAN.
pub(super) fn vxlan(files: &FileFacts, live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    if !matches!(wanted.flannel_backend.as_str(), "" | "vxlan") {
        return None;
    }
    let next = "install the distribution's extra modules package (Ubuntu on a Raspberry Pi: \
                linux-modules-extra-raspi), or choose another k3s.flannel-backend for a new cluster";
    let judged = match find_module("vxlan", files, live) {
        Some(how) => RowResult::ok(how),
        None => judge_unlisted("this kernel has no module vxlan", files, live, next),
    };

    // Only warn if the list of built-in modules is missing or flannel is configured otherwise, because k3s may
    // then still run.
    let is_certain = !files.builtin.is_absent()
        && !wanted.options.is_set("flannel-conf")
        && !wanted.options.is_set("flannel-backend");
    Some(if is_certain { judged } else { judged.only_warn() })
}

pub(super) fn iptables(files: &FileFacts, live: &LiveFacts, wanted: &HostRequirements) -> RowResult {
    let is_available = |name: &&str| {
        let feature_works = live.module_features.get(name).is_some_and(|feature| feature.yes().is_some());
        feature_works
            || find_module(name, files, live).is_some()
            || wanted.skip.contains(&format!("module.{name}"))
    };
    let unmet = IPTABLES_MODULES.iter().filter(|group| !group.iter().any(is_available));
    let lacking: Vec<String> = unmet.map(|group| group.join(" or ")).collect();
    let judged = if !lacking.is_empty() {
        let detail = format!("this kernel has no module {}", lacking.join(", no "));
        judge_unlisted(&detail, files, live, advise_extra_modules(files))
    } else if let Some(HostIptables { module, other_variant }) = find_host_iptables(files, wanted)
        && !is_available(&module)
    {
        let detail = format!("this kernel has no module {module}, which this host's iptables needs");
        let next = format!(
            "switch to iptables-{other_variant}. On Debian and Ubuntu: update-alternatives --set iptables /usr/sbin/iptables-{other_variant}, \
             and the same for ip6tables"
        );
        judge_unlisted(&detail, files, live, &next)
    } else {
        return RowResult::ok("this kernel has the modules");
    };

    // Only warn if in doubt: a container's module files may be those of another kernel, and another network plugin
    // may need no iptables.
    let is_certain = judged.verdict == HostVerdict::Missing
        && files.builtin.yes().is_some()
        && live.container.is_absent()
        && wanted.flannel_backend != "none"
        && !wanted.options.is_set("flannel-backend");
    if is_certain { judged } else { judged.only_warn() }
}

/// The host's own iptables program, which is one of two variants: `nft` or `legacy`.
struct HostIptables {
    /// The module that its variant needs.
    module: &'static str,
    other_variant: &'static str,
}

/// `None` if k3s uses its bundled iptables, which needs no check because it chooses a variant by itself.
fn find_host_iptables(files: &FileFacts, wanted: &HostRequirements) -> Option<HostIptables> {
    if wanted.options.is_set("prefer-bundled-bin") {
        return None;
    }
    match files.iptables_program.yes()?.as_str() {
        "xtables-nft-multi" => Some(HostIptables { module: "nft_compat", other_variant: "legacy" }),
        "xtables-legacy-multi" => Some(HostIptables { module: "ip_tables", other_variant: "nft" }),
        _ => None,
    }
}

pub(super) fn advise_extra_modules(files: &FileFacts) -> &'static str {
    match files.package_manager.yes() {
        // Without the version, dnf installs the modules of the newest kernel, which may not be running.
        Some(Manager::Dnf) => {
            "run: dnf install kernel-modules-extra-$(uname -r). If that version is gone, install kernel and \
             kernel-modules-extra, and reboot"
        }
        _ => {
            "install the distribution's extra modules package for the running kernel, or reboot into the kernel whose \
             modules are installed"
        }
    }
}

/// Whether a module is loaded, built in or loadable, in words. `None` if none of the kernel's three lists has it.
fn find_module(name: &str, files: &FileFacts, live: &LiveFacts) -> Option<&'static str> {
    let lists_it = |list: &Known<BTreeSet<String>>| list.yes().is_some_and(|list| list.contains(name));
    let lists = [
        (&live.loaded_modules, "loaded"),
        (&files.builtin, "built in"),
        (&files.loadable, "loaded on demand"),
    ];
    lists.into_iter().find(|(list, _)| lists_it(list)).map(|(_, how)| how)
}

/// The result for modules that no list names. They are reported as missing only if the lists could be read.
fn judge_unlisted(detail: &str, files: &FileFacts, live: &LiveFacts, next: &str) -> RowResult {
    match (&files.loadable, &live.loaded_modules) {
        (Known::Yes(_), Known::Yes(_)) => RowResult::missing(detail, next),
        (Known::Unknown(unread), _) | (_, Known::Unknown(unread)) => RowResult::unknown(unread),
        // A kernel without module files: the module is built in or missing, and only its use shows which.
        (Known::Absent, _) | (_, Known::Absent) => {
            RowResult::ok("cannot be told before it is used: no module files here")
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_core::profile::Blocks;

    use super::*;
    use crate::facts::kernel::parse_module_paths;
    use crate::testing::copy_of;
    use crate::{HostFacts, Scope, Tree, plan, probe_as};

    fn probe(tree: &str) -> HostFacts {
        probe_as(&Tree::new(copy_of(tree).path()), Scope::Live)
    }

    /// The cloud images of Rocky and AlmaLinux 10 lack the package kernel-modules-extra.
    fn without_extra_modules() -> HostFacts {
        let mut facts = probe("almalinux-10.minimal.by-hand");
        facts.files.loadable =
            Known::Yes(["nf_conntrack", "nf_tables", "overlay", "vxlan"].map(String::from).into());
        facts
    }

    #[test]
    fn a_kernel_without_its_extra_modules_is_refused_with_their_package() {
        let judged = plan(&without_extra_modules(), &HostRequirements::default());
        let worst = judged.worst().unwrap();

        assert_eq!((worst.row.as_str(), worst.blocks), ("module.iptables", Blocks::Everything));
        assert_eq!(
            worst.why.detail,
            "this kernel has no module nft_compat or ip_tables, no xt_comment, no xt_conntrack, no br_netfilter"
        );
        assert!(worst.why.next.contains("dnf install kernel-modules-extra-$(uname -r)"));
    }

    #[test]
    fn missing_modules_do_not_block_a_member_or_another_network_plugin() {
        let member = HostRequirements { k3s_runs: true, ..HostRequirements::default() };
        let own_plugin = HostRequirements { flannel_backend: "none".into(), ..HostRequirements::default() };

        for wanted in [member, own_plugin] {
            assert!(plan(&without_extra_modules(), &wanted).may_run(), "{wanted:?}");
        }
    }

    #[test]
    fn only_the_complete_lists_of_the_running_kernel_block() {
        let doubts: [fn(&mut HostFacts); 5] = [
            |facts| facts.files.builtin = Known::Absent,
            |facts| facts.files.loadable = Known::Absent,
            |facts| facts.files.loadable = Known::unknown("modules.dep", "denied"),
            |facts| facts.live.as_mut().unwrap().loaded_modules = Known::Absent,
            |facts| facts.live.as_mut().unwrap().container = Known::Yes("docker".into()),
        ];

        for (at, doubt) in doubts.into_iter().enumerate() {
            let mut facts = without_extra_modules();
            doubt(&mut facts);
            let judged = iptables(&facts.files, facts.live.as_ref().unwrap(), &HostRequirements::default());
            assert!(!judged.blocks, "doubt {at}");
        }
    }

    #[test]
    fn debians_modules_count_whether_they_are_loadable_or_built_in() {
        let list = include_str!("../../../testdata/host/network-modules.debian-12.6.1.0-59-cloud-amd64.txt");
        let debians = Known::Yes(parse_module_paths(list));

        let mut loadable = without_extra_modules();
        loadable.files.loadable = debians.clone();
        let mut built_in = without_extra_modules();
        built_in.files.builtin = debians;

        for facts in [loadable, built_in] {
            let judged = iptables(&facts.files, facts.live.as_ref().unwrap(), &HostRequirements::default());
            assert_eq!(judged.verdict, HostVerdict::Ok, "{}", judged.detail);
        }
    }

    #[test]
    fn a_kernel_without_vxlan_blocks_only_that_backend() {
        let mut facts = probe("debian-12.cloud-vm.by-hand");
        let Known::Yes(loadable) = &mut facts.files.loadable else { panic!("there is no modules.dep") };
        loadable.remove("vxlan");

        for (backend, blocks) in [("vxlan", Blocks::Everything), ("host-gw", Blocks::Nothing)] {
            let wanted = HostRequirements { flannel_backend: backend.into(), ..HostRequirements::default() };
            assert_eq!(plan(&facts, &wanted).blocks(), blocks, "{backend}");
        }
    }

    #[test]
    fn the_kernel_needs_the_module_of_the_iptables_that_the_host_has() {
        for (variant, module, advice) in [
            ("nft", "ip_tables", Some("iptables-legacy")),
            ("legacy", "nft_compat", Some("iptables-nft")),
            ("nft", "nft_compat", None),
            ("legacy", "ip_tables", None),
        ] {
            let tree = copy_of("debian-12.cloud-vm.by-hand");
            let program = format!("xtables-{variant}-multi");
            crate::testing::put(tree.path(), &format!("/usr/local/sbin/{program}"), "");
            std::os::unix::fs::symlink(program, tree.path().join("usr/local/sbin/iptables")).unwrap();

            let mut facts = probe_as(&Tree::new(tree.path()), Scope::Live);
            let modules =
                [module, "xt_comment", "xt_conntrack", "br_netfilter", "vxlan", "overlay", "nf_conntrack"];
            facts.files.loadable = Known::Yes(modules.map(String::from).into());
            facts.live.as_mut().unwrap().loaded_modules = Known::Yes(BTreeSet::new());

            let judged = plan(&facts, &HostRequirements::default());
            let finding = judged
                .findings
                .iter()
                .find(|one| one.row == "module.iptables" && one.blocks == Blocks::Everything);
            assert_eq!(finding.is_some(), advice.is_some(), "{variant} with {module}");
            assert!(finding.zip(advice).is_none_or(|(finding, advice)| finding.why.next.contains(advice)));
        }
    }
}
