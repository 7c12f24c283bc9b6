//! `muster config show` and `muster config check`.

use muster_client::cli::context::{Invocation, is_root};
use muster_client::cli::{DONE, FAILED, print_json, terminal};
use muster_config::{Env, Loaded, table};
use muster_core::config::{FoundingMode, Settings};
use muster_core::gossip::WantedRole;
use muster_core::k3s::K3sRole;
use muster_core::ledger::Data;
use muster_core::types::{Why, url_host};
use muster_host::{Obstacles, find_start_obstacles};
use muster_k3s::config::conflicts::blocks_founding;
use muster_k3s::config::own::{list_ignored, read_operators_file};
use muster_k3s::config::permanent::Permanent;
use muster_k3s::config::{held, unreadable};
use muster_k3s::secrets::encryption;
use muster_k3s::settings::{load, load_without_token};
use muster_k3s::{Paths, release};

use muster_daemon::revisions::check::check_floating_address;

pub(super) fn show(ctx: &Invocation, verbose: bool) -> anyhow::Result<u8> {
    let mut overridden = Vec::new();
    let (shown, problems) = match load(std::path::Path::new("/"), &Env::of_command(), &ctx.flags) {
        Ok(loaded) => {
            overridden = loaded.overridden;
            (loaded.shown, None)
        }
        // Show what could be merged anyway, because it helps to fix the rest.
        Err(errors) => (errors.shown.clone(), Some(ctx.explain(errors))),
    };
    if ctx.json {
        print_json(&shown)?;
    } else if verbose {
        print!("{}", terminal::screen::fit_to_terminal(&table(&shown)));
    } else {
        let (defaults, mut explicit): (Vec<_>, Vec<_>) =
            shown.into_iter().partition(|row| row.origin.starts_with("default"));
        explicit.iter_mut().for_each(|row| row.origin = row.origin.replacen("/etc/muster/", "", 1));
        println!(
            "{}\nFiles without a path are in /etc/muster.\n{} other settings have their defaults. To see them, add --verbose.",
            table(&explicit),
            defaults.len()
        );
        overridden.iter().for_each(|line| paragraph!("{}.", line.text));
    }
    let Some(problems) = problems else { return Ok(DONE) };
    eprintln!("muster: {problems}");
    Ok(FAILED)
}

/// What `muster config check` has found. Faults fail the check, and remarks are only advice.
#[derive(Default)]
struct Findings {
    /// The main settings, in one line.
    summary: String,
    config_faults: Vec<String>,
    host_faults: Vec<String>,
    remarks: Vec<String>,
}

/// `muster config check`: prints each fault of the configuration or the host on one line, and fails if there is
/// any. It also runs at a machine's first boot, when Muster's service may not be up yet.
pub(super) fn check(ctx: &Invocation) -> anyhow::Result<u8> {
    let root = std::path::Path::new("/");
    let env = Env::of_command();
    let mut findings = Findings::default();
    let settings = match load(root, &env, &ctx.flags) {
        Ok(loaded) => {
            findings.summary = summarize(&loaded);
            findings.remarks = list_config_remarks(&loaded);
            Some(loaded.settings)
        }
        // Only the token is missing, which is no fault on a single machine.
        Err(errors) if errors.path_for_generated_token().is_some() => {
            findings.summary = "one machine, which will make a token of its own".to_owned();
            load_without_token(root, &env, &ctx.flags).ok()
        }
        Err(errors) => {
            findings.config_faults = errors.lines();
            None
        }
    };

    // `--config-dir` points to another machine's configuration, which says nothing about this host.
    if let Some(settings) = &settings
        && ctx.flags.config_dir.is_none()
    {
        check_host(ctx, settings, &mut findings);
    }
    report(ctx, &findings)
}

fn summarize(loaded: &Loaded) -> String {
    let Settings { cluster, servers, token, .. } = &loaded.settings;
    let token_kind = if token.cluster().is_some() { "token" } else { token.kind() };
    format!("cluster = {cluster}, servers = {servers}, {token_kind} from {}", loaded.token_source)
}

fn list_config_remarks(loaded: &Loaded) -> Vec<String> {
    let mut remarks = Vec::new();
    if let Some(why) = &loaded.permanent_warning {
        remarks.push(format!("{}; {}", why.detail, why.next));
    }
    remarks.extend_from_slice(&loaded.notes);
    remarks.extend(loaded.overridden.iter().map(|line| line.text.clone()));
    remarks.extend(loaded.insecure_files.iter().map(|(what, command)| format!("{what}. Run: {command}")));
    remarks.extend(warn_of_undated_token(&loaded.settings));
    remarks.extend(warn_of_unnamed_founder(&loaded.settings));
    remarks.extend(warn_of_unpinned_checksum(&loaded.settings));
    remarks
}

/// Checks this machine and its k3s files against the settings, and adds the results to `findings`.
fn check_host(ctx: &Invocation, settings: &Settings, findings: &mut Findings) {
    let paths = Paths::of(settings);
    // Unreadable files are a fault only for root, because an ordinary user may simply lack the permission.
    let unreadable: Vec<Why> = if is_root() { unreadable::list_warnings(&paths) } else { Vec::new() };
    if let Err(cause) = check_floating_address(settings, &paths, /* own */ None) {
        findings.config_faults.push(cause.to_string());
    }
    let k3s_conflict = find_k3s_conflict(settings);
    if k3s_conflict.is_none() {
        findings.remarks.extend(list_ineffective_settings(settings));
    }

    let wanted = super::host::wanted_here(ctx, settings);
    let Obstacles { permanent: mut faults, others: transient } = find_start_obstacles(&wanted);
    for why in transient {
        findings.remarks.push(format!("k3s cannot start yet: {}; {}", why.detail, why.next));
    }
    // A file that cannot be read may also be reported as the conflict, so the duplicate is dropped.
    if let Some(conflict) = k3s_conflict
        && unreadable.iter().all(|why| why.detail != conflict.detail)
    {
        faults.push(conflict);
    }
    faults.extend(unreadable);
    findings.host_faults =
        faults.iter().map(|why| format!("{}: {}; {}", why.rule, why.detail, why.next)).collect();
}

/// Prints the findings, and returns the exit code.
fn report(ctx: &Invocation, findings: &Findings) -> anyhow::Result<u8> {
    let Findings { summary, config_faults, host_faults, remarks } = findings;
    let is_valid = config_faults.is_empty() && host_faults.is_empty();
    if ctx.json {
        let faults: Vec<&String> = config_faults.iter().chain(host_faults).collect();
        let mut document = serde_json::json!({ "holds": is_valid, "problems": faults });
        if !remarks.is_empty() {
            document["remarks"] = remarks.clone().into();
        }
        print_json(&document)?;
    } else {
        if is_valid {
            println!("the configuration is right: {summary}");
        }
        for remark in remarks {
            paragraph!("remark: {remark}");
        }
    }
    for fault in config_faults {
        eprintln!("muster: configuration-refused: {fault}");
    }
    for fault in host_faults {
        eprintln!("muster: {fault}");
    }
    Ok(if is_valid { DONE } else { FAILED })
}

/// Warns if neither the token nor `founding-until` limits the days on which a cluster may be created
/// (`founding_days`). New machines could then create an empty cluster at any time.
fn warn_of_undated_token(settings: &Settings) -> Option<String> {
    let may_create_cluster = settings.founding == FoundingMode::Auto && settings.role != WantedRole::Agent;
    (may_create_cluster && settings.founding_days.is_none() && settings.looks_for_peers()).then(|| {
        "The token has no date, and founding-until is not set: if all machines are replaced at once, even in years, the new ones create an \
         empty cluster. When the cluster exists, set founding-until to a day, such as \"2026-12-31\". Tokens of muster token new \
         have a date."
            .to_owned()
    })
}

/// Warns if a single founder is enough, but none is named although the machine looks for peers. A new machine then
/// waits, because each peer could create its own cluster.
fn warn_of_unnamed_founder(settings: &Settings) -> Option<String> {
    let has_one_unnamed_founder = settings.founders == 1 && settings.listed_founders.is_empty();
    let may_create_cluster = settings.founding == FoundingMode::Auto && settings.role == WantedRole::Auto;
    (has_one_unnamed_founder && may_create_cluster && settings.looks_for_peers()).then(|| {
        "A new machine waits with these settings (one-founder-many-machines), because each machine that has them could create a cluster of its \
         own. Name the one that creates it, on all machines: founders = [\"ADDRESS\"]."
            .to_owned()
    })
}

/// Warns of download sources for k3s that also supply the checksum, which therefore proves nothing.
fn warn_of_unpinned_checksum(settings: &Settings) -> Option<String> {
    let sources = release::list_self_verified_mirrors(&settings.k3s);
    (!sources.is_empty()).then(|| {
        format!(
            "The k3s from {} is checked only by a sum from the same place: anyone who controls that place has root on every machine. Set \
             k3s.sha256 to the sum of the binary, as k3s's release page has it.",
            sources.join(" and ")
        )
    })
}

/// Finds a value in k3s's own files that Muster's settings lack. A new cluster would be created without that value,
/// so it is reported only while this machine could still create one.
fn find_k3s_conflict(settings: &Settings) -> Option<Why> {
    let record = muster_sys::ledger::peek(&settings.state_dir).ok()?;
    let paths = Paths::of(settings);
    let conflict = blocks_founding(record.as_ref(), &settings.k3s, &paths, &|host| settings.lists_host(host));
    let may_create_cluster = settings.founding == FoundingMode::Auto && settings.role != WantedRole::Agent;
    if may_create_cluster { conflict } else { None }
}

/// Remarks on settings that have no effect: keys that Muster overrides, changes that it holds back, and typos.
fn list_ineffective_settings(settings: &Settings) -> Vec<String> {
    let paths = Paths::of(settings);
    let mut k3s = settings.k3s.clone();
    k3s.tls_san.extend(settings.api_addresses.iter().map(|url| url_host(url).to_owned()));
    let mut ignored = list_ignored(&k3s, &paths);
    ignored.extend(encryption::warn_if_setting_removed(&k3s, &paths));
    if let Ok(Some(record)) = muster_sys::ledger::peek(&settings.state_dir)
        && let (Some(certificate), Data::Member { role, .. }) = (&record.certificate, &record.data)
        && let Some(role) = K3sRole::of(*role)
    {
        // A cluster keeps some values for life, such as its networks, so later changes to them are held back.
        let permanent = Permanent::read(&settings.state_dir, &certificate.ca_hash);
        ignored.extend(permanent.find_contradiction(&paths).map(|hazard| hazard.why()));
        ignored.extend(held::hold(permanent.flags(), &mut k3s, role, &paths));
    }
    ignored.iter().map(|why| format!("{}; {}", why.detail, why.next)).chain(misspelt_flags(&paths)).collect()
}

/// Remarks on misspelt flags in the operator's `config.yaml`. An unreadable file is reported elsewhere.
fn misspelt_flags(paths: &Paths) -> Vec<String> {
    let Some(file) = read_operators_file(paths) else { return Vec::new() };
    let remark = |(key, meant)| {
        format!("{} has {key}, and k3s has no such flag. Did you mean {meant}?", file.path.display())
    };
    muster_config::misspelt_k3s_keys(&file.keys).into_iter().map(remark).collect()
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::fs;

    use super::*;

    #[test]
    fn a_misspelt_flag_in_the_operators_file_gets_a_suggestion() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        assert!(misspelt_flags(&paths).is_empty());
        fs::create_directory(fs::directory_of(&paths.config()), 0o700).unwrap();
        fs::write_atomic(&paths.config(), b"secret-encryption: true\ndebug: true\n", 0o600).unwrap();
        let found = misspelt_flags(&paths);
        assert!(found.len() == 1 && found[0].ends_with("Did you mean secrets-encryption?"), "{found:?}");
    }
}
