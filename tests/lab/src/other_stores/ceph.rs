//! A Ceph cluster of one monitor and one disk in memory, with its gateway. Debian's packages may be installed, or
//! unpacked into any directory.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::{CEPH, PORT, START_TIMEOUT, Server};
use crate::bucket::{KEY_ID, SECRET};
use crate::net::{GATEWAY, Net};

pub(super) fn start_gateway(net: &Net) -> Result<Server> {
    let gateway = std::env::var_os(CEPH).with_context(|| format!("{CEPH} is not set"))?;
    let gateway = Path::new(&gateway).canonicalize()?;
    let prefix = gateway.ancestors().nth(2).context("radosgw is not in a directory bin")?.display();
    let libraries = format!("{prefix}/lib/{}-linux-gnu", std::env::consts::ARCH);

    let mut server = Server { processes: Vec::new(), directory: tempfile::tempdir()? };
    write_configuration(server.directory.path(), &libraries)?;

    let user =
        format!("user create --uid lab --display-name lab --access-key {KEY_ID} --secret-key {SECRET}");
    for (program, arguments) in [
        ("ceph-mon", "--id a --mkfs"),
        ("ceph-mon", "--id a --foreground"),
        ("ceph", "osd create"),
        ("ceph-osd", "--id 0 --mkfs"),
        ("ceph-osd", "--id 0 --foreground"),
        ("radosgw-admin", &user),
        ("radosgw", "--foreground"),
    ] {
        let line = format!("{prefix}/bin/{program} --conf ceph.conf {arguments}");
        let is_daemon = arguments.ends_with("--foreground");
        let mut command = if is_daemon {
            server.command(net, Path::new("env"), &line)?
        } else {
            server.command(net, Path::new("timeout"), &format!("{} {line}", START_TIMEOUT.as_secs()))?
        };
        command.env("LD_LIBRARY_PATH", format!("{libraries}:{libraries}/ceph:{prefix}/lib"));
        command.env("PYTHONPATH", format!("{prefix}/lib/python3/dist-packages"));

        if is_daemon {
            server.processes.push(command.spawn()?);
        } else {
            ensure!(command.status()?.success(), "{program} has failed:\n{}", server.read_log()?);
        }
    }
    Ok(server)
}

fn write_configuration(directory: &Path, libraries: &str) -> Result<()> {
    for part in ["mon", "osd", "rgw"] {
        std::fs::create_dir(directory.join(part))?;
    }

    let here = directory.display();
    let text = format!(
        "[global]
fsid = 6d757374-6572-4c61-8200-000000000001
mon_host = v2:{GATEWAY}:3300
public_addr = {GATEWAY}
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
ms_mon_client_mode = crc
admin_socket =
run_dir = {here}
crash_dir = {here}
log_file = {here}/ceph.log
mon_cluster_log_file = /dev/null
mon_data = {here}/mon
mon_data_avail_crit = 0
osd_data = {here}/osd
osd_objectstore = memstore
osd_crush_chooseleaf_type = 0
osd_pool_default_size = 1
osd_pool_default_pg_num = 1
osd_pool_default_pgp_num = 1
rgw_data = {here}/rgw
rgw_frontends = beast endpoint={GATEWAY}:{PORT}
plugin_dir = {libraries}/ceph
erasure_code_dir = {libraries}/ceph/erasure-code
osd_class_dir = {libraries}/rados-classes
"
    );
    Ok(std::fs::write(directory.join("ceph.conf"), text)?)
}
