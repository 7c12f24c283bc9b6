//! Checks what k3s's container runtime and the pods' volumes need of the host. Each check yields one row of the report.

use muster_core::profile::Package;
use muster_core::types::Known;

use super::{HostRequirements, RowResult, minor};
use crate::{FileFacts, LiveFacts};

/// From k3s 1.36 on, and perhaps earlier, a containerd template cannot use the old flannel fields.
const MINOR_WITHOUT_FLANNEL_FIELDS: u32 = 36;

fn uses_bundled_containerd(wanted: &HostRequirements) -> bool {
    !wanted.options.is_set("docker") && !wanted.options.is_set("container-runtime-endpoint")
}

/// Checks that a custom template for containerd's configuration works with this k3s. `None` if there is none.
pub(super) fn containerd_template(live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    if !uses_bundled_containerd(wanted) {
        return None;
    }
    let template = match &live.containerd_template {
        Known::Yes(template) => template,
        Known::Absent => return None,
        Known::Unknown(unread) => return Some(RowResult::unknown(unread).only_warn()),
    };
    let path = &template.path;
    let restart = if wanted.k3s_runs { ". Then restart k3s" } else { "" };
    let next = format!(
        "move that file away, or keep only your additions in it, below the line {{{{ template \"base\" . }}}}{restart}"
    );
    let fails_now = minor(&wanted.k3s_version).is_some_and(|minor| minor >= MINOR_WITHOUT_FLANNEL_FIELDS);
    Some(match &template.removed_field {
        Some(field) if fails_now => RowResult::missing(
            format!(
                "{path} uses {field}, which k3s {} does not have: k3s cannot start with it",
                wanted.k3s_version
            ),
            next,
        ),
        Some(field) => RowResult::missing(
            format!(
                "{path} uses {field}, which newer releases of k3s do not have: v1.36 cannot start with it"
            ),
            next,
        )
        .only_warn(),
        None if !template.configures_cni && wanted.flannel_backend != "none" => RowResult::missing(
            format!(
                "{path} does not tell containerd where k3s's network plugins are, so the Node stays NotReady"
            ),
            next,
        )
        .only_warn(),
        None => RowResult::ok(path.clone()),
    })
}

/// Reports a data directory on a file system that cannot hold overlayfs. A running k3s reports that itself.
pub(super) fn snapshotter(live: &LiveFacts, wanted: &HostRequirements) -> Option<RowResult> {
    let uses_overlays =
        wanted.options.values("snapshotter").all(|name| name.is_none_or(|name| name == "overlayfs"));
    if wanted.k3s_runs || !uses_overlays || !uses_bundled_containerd(wanted) {
        return None;
    }
    let mount = live.images_mount.yes().filter(|mount| matches!(&*mount.kind, "nfs" | "nfs4" | "overlay"))?;
    let failure = RowResult::missing(
        format!(
            "k3s keeps container images on {} ({}), where containerd's overlayfs snapshotter does not work",
            mount.point.display(),
            mount.kind
        ),
        "mount a local disk at k3s's data directory, or set k3s.data-dir to one; or write snapshotter = \"native\" \
         under [k3s.server-config] and [k3s.agent-config] in muster.toml, which needs more space",
    );
    // In a container this is only a warning: its root is usually an overlay, and k3s may never be meant to run there.
    Some(if mount.kind == "overlay" && !live.container.is_absent() { failure.only_warn() } else { failure })
}

/// Checks that multipathd will not claim iSCSI volumes. `None` unless iSCSI is wanted and multipathd is enabled.
pub(super) fn multipath(files: &FileFacts, wanted: &HostRequirements) -> Option<RowResult> {
    let enabled = files.enabled_units.yes()?;
    let starts_at_boot =
        ["multipathd.service", "multipathd.socket"].iter().any(|unit| enabled.contains(*unit));
    if !starts_at_boot || !wanted.packages.contains(Package::Iscsi.word()) {
        return None;
    }
    // The row is left out if multipathd has no configuration file.
    let excludes_disks = *try_fact!(files.multipath_excludes_disks)?;
    if excludes_disks {
        return Some(RowResult::ok("multipathd has a blacklist, or takes only disks with several paths"));
    }
    Some(RowResult::missing(
        "multipathd starts at boot and has no blacklist: it can claim Longhorn's volumes, and mounts then fail \
             with \"already mounted or mount point busy\"",
        "add this to /etc/multipath.conf, then run systemctl restart multipathd: blacklist {; device {; \
             vendor \"IET\"; product \"VIRTUAL-DISK\"; }; }",
    ))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use muster_core::profile::Blocks;

    use crate::testing::{copy_of, put};
    use crate::{HostFinding, HostRequirements, K3sOptions, Scope, Tree, plan, probe_with};

    const VM: &str = "debian-12.cloud-vm.by-hand";
    const OLD_TEMPLATE: &str = "{{ if not .NodeConfig.NoFlannel }}# settings for the GPU{{ end }}";

    fn finding(root: &Path, row: &str, wanted: &HostRequirements) -> Option<HostFinding> {
        let facts = probe_with(&Tree::new(root), Scope::Live, wanted.data_dir.as_deref());
        plan(&facts, wanted).findings.into_iter().find(|finding| finding.row == row)
    }

    fn release(version: &str) -> HostRequirements {
        HostRequirements {
            k3s_version: version.into(),
            data_dir: Some("/srv/k3s".into()),
            ..HostRequirements::default()
        }
    }

    #[test]
    fn an_old_template_blocks_only_a_release_that_cannot_use_it() {
        let tree = copy_of(VM);
        put(tree.path(), "/srv/k3s/agent/etc/containerd/config.toml.tmpl", OLD_TEMPLATE);
        for (version, blocks) in [("v1.36.3+k3s1", Blocks::Everything), ("v1.33.1+k3s1", Blocks::Nothing)] {
            let found = finding(tree.path(), "containerd.template", &release(version)).unwrap();
            assert_eq!(found.blocks, blocks);
            assert!(found.why.detail.starts_with("/srv/k3s/agent/etc/containerd/config.toml.tmpl uses"));
        }
    }

    #[test]
    fn a_template_that_k3s_does_not_read_is_ignored() {
        let tree = copy_of(VM);
        let wanted = release("v1.36.3+k3s1");
        put(tree.path(), "/srv/k3s/agent/etc/containerd/config.toml.tmpl", OLD_TEMPLATE);
        let docker = HostRequirements { options: K3sOptions::of_roles(&["docker: true"]), ..wanted.clone() };
        assert_eq!(finding(tree.path(), "containerd.template", &docker), None);
        put(tree.path(), "/srv/k3s/agent/etc/containerd/config-v3.toml.tmpl", "{{ template \"base\" . }}");
        assert_eq!(finding(tree.path(), "containerd.template", &wanted), None);
    }

    #[test]
    fn a_template_without_cni_is_a_warning() {
        let tree = copy_of(VM);
        put(tree.path(), "/srv/k3s/agent/etc/containerd/config.toml.tmpl", "version = 2\n");
        let found = finding(tree.path(), "containerd.template", &release("v1.36.3+k3s1")).unwrap();
        assert!(found.blocks == Blocks::Nothing && found.why.detail.ends_with("NotReady"), "{found:?}");
    }

    #[test]
    fn multipathd_is_named_with_iscsi_until_the_advice_is_followed() {
        let tree = copy_of(VM);
        put(tree.path(), "/etc/systemd/system/sysinit.target.wants/multipathd.service", "");
        put(tree.path(), "/etc/multipath.conf", "defaults {\n    user_friendly_names yes\n}\n");
        assert_eq!(finding(tree.path(), "multipath", &HostRequirements::default()), None);
        let iscsi = HostRequirements { packages: ["iscsi".to_owned()].into(), ..HostRequirements::default() };
        let next = finding(tree.path(), "multipath", &iscsi).unwrap().why.next;
        let lines = next.rsplit_once(": ").unwrap().1.replace("; ", "\n");
        put(tree.path(), "/etc/multipath/conf.d/longhorn.conf", &lines);
        assert_eq!(finding(tree.path(), "multipath", &iscsi), None);
    }

    #[test]
    fn images_on_nfs_or_an_overlay_block_unless_another_snapshotter_is_set() {
        for kind in ["nfs4", "overlay"] {
            let tree = copy_of(VM);
            put(tree.path(), "/proc/self/mountinfo", &format!("9 1 0:20 / / rw - {kind} a rw\n"));
            let blocks = |roles: &[&str]| {
                let wanted =
                    HostRequirements { options: K3sOptions::of_roles(roles), ..HostRequirements::default() };
                finding(tree.path(), "disk.snapshotter", &wanted).map(|found| found.blocks)
            };
            assert_eq!(blocks(&["docker: false"]), Some(Blocks::Everything));
            assert_eq!(blocks(&["snapshotter: native", ""]), None);
        }
    }
}
