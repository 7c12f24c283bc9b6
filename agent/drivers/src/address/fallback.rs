//! Lets the init system keep a site reachable after Muster was stopped or killed. There are two such "duties":
//! keeping the floating address, and answering a load balancer's health checks.
//!
//! A duty is installed when it is first needed, by writing a file: a drop-in for Muster's unit, or a file with the
//! node's address for OpenRC's script. Answering health checks counts as needed once one has arrived. The file for
//! that duty outlasts a reboot, because after a boot Muster may stop before the first check arrives.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use hyper::StatusCode;
use muster_core::types::Secret;
use muster_k3s::config::place;
use muster_k3s::config::render::{WantedFile, unit_path};
use muster_policies::address::Duty;
use muster_sys::edge::http::serve::{CONNECTION_TIMEOUT, Handler, HttpServer, respond_now, response};
use muster_sys::edge::systemd::InitKind;
use muster_sys::edge::{exec, fs};

use muster_daemon::balance::Ready;
use muster_daemon::engine::context::Context;
use muster_daemon::engine::listen::any_address;

const ADDRESS_DROP_IN: &str = "/run/systemd/system/muster.service.d/keep-address.conf";
const CHECKS_DROP_IN: &str = "/etc/systemd/system/muster.service.d/answer-checks.conf";
const OPENRC_CHECKS_FILE: &str = "/var/lib/muster/answer-checks";
const OPENRC_PID_FILE: &str = "/run/muster-checks.pid";
const CHECKS_SERVICE: &str = "muster-checks";
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

pub fn render_drop_in(duty: Duty, muster: &Path, run_dir: &Path, node_address: SocketAddr) -> String {
    let (muster, run_dir) = (unit_path(muster), unit_path(run_dir));
    let lines = match duty {
        Duty::KeepAddress => format!("ExecStopPost=-{muster} keep-address --run-dir {run_dir}\n"),
        Duty::AnswerChecks => format!(
            "ExecStopPost=-/usr/bin/env systemd-run --quiet --no-block --collect --unit {CHECKS_SERVICE} \
                 -p DynamicUser=yes {muster} answer-checks {node_address}\n"
        ),
    };
    format!("# Written by muster.\n[Service]\n{lines}")
}

/// `None` if the duty needs no file.
fn build_file(duty: Duty, context: &Context<'_>) -> Option<WantedFile> {
    let node_address = SocketAddr::new(context.node.address, context.settings.gossip_port);
    let drop_in = render_drop_in(duty, &context.k3s().paths.muster, &context.settings.run_dir, node_address);
    let (path, text) = match (context.k3s().init.kind(), duty) {
        (InitKind::Systemd, Duty::KeepAddress) => (ADDRESS_DROP_IN, drop_in),
        (InitKind::Systemd, Duty::AnswerChecks) => (CHECKS_DROP_IN, drop_in),
        (InitKind::OpenRc, Duty::AnswerChecks) => (OPENRC_CHECKS_FILE, format!("{node_address}\n")),
        // OpenRC runs nothing after a crash, and on a clean stop Muster keeps the address without its help.
        (InitKind::OpenRc, Duty::KeepAddress) => return None,
    };
    Some(WantedFile { path: fs::on_host(path), content: Secret::new(text), mode: 0o644 })
}

/// The job that gives a duty to the init system.
pub(super) fn install_duty(
    duty: Duty,
    context: &Context<'_>,
) -> impl Future<Output = anyhow::Result<()>> + use<> {
    const CONSEQUENCE_OF_FAILURE: &str = "a site may need a running Muster on this machine";
    let file = build_file(duty, context);
    let init = Arc::clone(&context.k3s().init);

    async move {
        let written = place::put(file.as_slice()).context(CONSEQUENCE_OF_FAILURE)?;
        // An unchanged file may need a reload, too, if an earlier attempt ended right after writing it.
        if !written.is_empty() || !init.has_loaded_unit_files("muster").await {
            init.reload().await.context(CONSEQUENCE_OF_FAILURE)?;
        }
        Ok(())
    }
}

/// Whether the init system has this duty, judged by its file.
pub(super) fn is_duty_installed(duty: Duty, context: &Context<'_>) -> bool {
    build_file(duty, context).is_some_and(|file| !fs::known_there(&file.path).is_absent())
}

/// The job that takes a duty from the init system.
pub(super) fn remove_duty(
    duty: Duty,
    context: &Context<'_>,
) -> impl Future<Output = anyhow::Result<()>> + use<> {
    let file = build_file(duty, context);
    let init = Arc::clone(&context.k3s().init);

    async move {
        let Some(file) = file else { return Ok(()) };
        fs::remove(&file.path)?;
        Ok(init.reload().await?)
    }
}

/// The stand-in that answers a load balancer's health checks while Muster is down. It reports only whether the
/// ingress's ports are open. It listens on the port of `node_address`, which is the gossip port.
pub fn answer_checks(node_address: SocketAddr) -> HttpServer {
    serve_checks(SocketAddr::new(any_address(node_address.ip()), node_address.port()), node_address.ip())
}

fn serve_checks(listen: SocketAddr, node_address: IpAddr) -> HttpServer {
    let ready = Ready::default();
    let handler: Handler = Arc::new(move |request| {
        // `answer_for_web` handles the ingress's checks. Any other request gets a status that cannot be misread.
        // `/ready` gets 404, as 503 would mean that the API is about to stop. Other paths get 503, as 404 would mean
        // that the requested item does not exist.
        let is_api_check = request.uri().path() == "/ready";
        let status = if is_api_check { StatusCode::NOT_FOUND } else { StatusCode::SERVICE_UNAVAILABLE };

        ready
            .answer_for_web(request, node_address)
            .unwrap_or_else(|| respond_now(response(status, "Muster is not running\n")))
    });
    HttpServer::start(listen, handler, CONNECTION_TIMEOUT)
}

/// Stops the stand-in that answers health checks, to free the gossip port.
pub async fn stop_checks() {
    // Errors are ignored, because both commands fail if nothing runs. A port that stays taken is reported later.
    if !fs::known_there(Path::new(CHECKS_DROP_IN)).is_absent() {
        let _ = exec::run("systemctl", &["stop", CHECKS_SERVICE], STOP_TIMEOUT).await;
    }
    if !fs::known_there(Path::new(OPENRC_PID_FILE)).is_absent() {
        let _ = exec::run("start-stop-daemon", &["--stop", "--pidfile", OPENRC_PID_FILE], STOP_TIMEOUT).await;
    }
}

/// Removes the files, the stand-in and any floating address that was left here. Muster must be stopped.
pub async fn remove(run_dir: &Path) -> anyhow::Result<()> {
    stop_checks().await;
    fs::remove(Path::new(OPENRC_CHECKS_FILE))?;
    for drop_in in [ADDRESS_DROP_IN, CHECKS_DROP_IN].map(Path::new) {
        fs::remove(drop_in)?;
        // The directory stays if it holds anything else.
        let _ = fs::remove_directory(fs::directory_of(drop_in));
    }

    super::leftover::remove_unwanted(run_dir, /* wanted */ None)
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::http::testing::ask;

    use super::*;

    #[test]
    fn the_scripts_name_the_same_files() {
        let openrc = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../images/openrc/muster"));
        let package = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../images/packages/common.sh"));

        assert!(openrc.contains(OPENRC_CHECKS_FILE) && openrc.contains(OPENRC_PID_FILE));
        assert!(package.contains(CHECKS_DROP_IN));
    }

    #[tokio::test]
    async fn other_machines_learn_nothing_false_from_the_answers() {
        let listen: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let server = serve_checks(listen, listen.ip());

        for (path, status) in [("/ready?by=muster", " 404 "), ("/arrived", " 503 "), ("/backups/a", " 503 ")]
        {
            let answer = ask(server.address().await, &format!("GET {path} HTTP/1.0\r\n\r\n")).await;
            assert!(answer.contains(status), "{path}: {answer}");
        }
    }
}
