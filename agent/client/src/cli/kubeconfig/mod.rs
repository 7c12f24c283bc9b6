//! `muster kubeconfig`: expiring credentials for one user.
//!
//! The client certificate is signed here, with the CA that k3s keeps on each server. On a server it
//! works while the API is down. A workstation fetches that CA with the token.
//!
//! An administrator is in a group named after the current token. A token rotation deletes that group's role
//! binding.

pub mod admins;
mod by_token;
mod record;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use muster_core::config::Settings;
use muster_core::identity::access::AccessKey;
use muster_core::identity::issued::IssuedKubeconfig;
use muster_core::status::headline::find_store_failure;
use muster_core::types::{server_url, url_host};
use muster_sys::edge::net::is_private;
use muster_sys::edge::{clock, fs};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair, KeyUsagePurpose,
};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use x509_parser::pem::Pem;

use super::status::by_token::ReasonPrinter;
use super::user_data::new_machine::quoted;
use super::{DONE, Invocation, WAITING, output, runtime, workstation};
use crate::access::fetch::{FetchError, fetch_authority};
use crate::access::{Admins, Authority, find_admin_group};

/// The group that Kubernetes lets do everything. No binding can take that away.
const MASTERS: &str = "system:masters";
const DAY: i64 = 86_400;
/// Seconds by which a certificate is backdated, because other machines' clocks may be behind.
const BACKDATE: i64 = 3_600;
const WHERE_IT_WORKS: &str = "Run this command on a server of the cluster, as root. Anywhere else, add --server URL and --token-file FILE";
const UPDATED_AT_RESTART: &str = "It gets the addresses in api.addresses when k3s restarts: see muster why";

#[derive(Args)]
pub struct KubeconfigArgs {
    /// User name in the certificate. The default is an administrator, who has all rights until the token is
    /// rotated.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// That user's group. Grant rights with your own RBAC bindings.
    #[arg(long, value_name = "GROUP", requires = "user")]
    group: Option<String>,
    /// How many days the certificate is valid.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u16).range(1..=3650))]
    days: u16,
    /// The API server's URL. The default is the first of api.addresses that is in the API's certificate, or
    /// else this server.
    #[arg(long, value_name = "URL")]
    server: Option<String>,
    /// With --server and --token-file: how long to wait for a cluster that is still forming.
    #[arg(long, value_name = "SECONDS", default_value_t = 900)]
    wait: u32,
    /// While waiting, show what these machines are waiting for, in addition to the one at --server.
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', requires = "server")]
    ask: Vec<String>,
    /// Issue none, and list the kubeconfigs that have not expired, with the way to revoke each.
    #[arg(long, conflicts_with_all = ["user", "group", "days"])]
    list: bool,
}

pub fn kubeconfig(ctx: &Invocation, args: &KubeconfigArgs) -> anyhow::Result<u8> {
    if let (Some(server), Some(token_file)) = (&args.server, &ctx.flags.token_file)
        && (workstation::is_stream(Path::new(token_file)) || !is_own_token_of_server(ctx))
    {
        return sign_by_token(ctx, args, server, Path::new(token_file));
    }
    sign_on_server(ctx, args)
}

/// Whether this machine is a server, and `--token-file` has its own token. It can then sign without the network.
fn is_own_token_of_server(ctx: &Invocation) -> bool {
    let Ok(given) = ctx.settings() else { return false };
    if Authority::read(&given.cluster, &given.k3s.data_dir).is_err() {
        return false;
    }

    let flags = muster_config::Flags { token_file: None, ..ctx.flags.clone() };
    match ctx.local(flags, ctx.json).settings() {
        Ok(own) => own.token == given.token,
        // The settings have no token without the flag. If Muster has run here nevertheless (there is a ledger), its
        // service must use the same flag, so assume the same token.
        Err(_) => ctx.read_ledger().is_ok(),
    }
}

/// Fetches the CAs from `server` with the cluster token, and prints a kubeconfig.
fn sign_by_token(
    ctx: &Invocation,
    args: &KubeconfigArgs,
    server: &str,
    token_file: &Path,
) -> anyhow::Result<u8> {
    let server = by_token::parse_server(server)?;
    let token = workstation::read_cluster_token(token_file)?;
    let key = AccessKey::derive(&token);

    let timeout = Duration::from_secs(args.wait.into());
    let mut reasons = ReasonPrinter::new(args.ask.iter().chain([&server]), token.clone(), &ctx.flags)?;
    let fetch = async || {
        let fetched = fetch_authority(&server, &key).await;
        if fetched.is_err() {
            reasons.print_new_reasons().await;
        }
        let authority = fetched?;
        // An administrator's certificate is useless until the role binding for its group exists, so keep waiting.
        let lacks_rights =
            args.user.is_none() && authority.admins.as_ref().is_some_and(|admins| !admins.is_bound);
        if lacks_rights && !args.list {
            return Err(FetchError::NotBound);
        }
        // An inner error ends the wait.
        if let Some(wanted) = ctx.flags.cluster.as_ref().filter(|wanted| **wanted != authority.cluster) {
            return Ok(Err(anyhow::anyhow!(
                "{server} belongs to the cluster {}, not {wanted}",
                authority.cluster
            )));
        }
        if args.list {
            let listed = record::fetch(&server, &authority).await;
            return Ok(listed.and_then(|record| record::print_list(ctx, &record, &authority)));
        }

        let (client, issued) = match issue(args, &authority) {
            Ok(signed) => signed,
            Err(error) => return Ok(Err(error)),
        };
        let published = record::publish(&server, &authority, &issued).await;
        published.map_err(|error| FetchError::NotRecorded(format!("{error:#}")))?;
        Ok(print_kubeconfig(args, &server, &authority, &client, &issued))
    };
    let waiting = by_token::wait_for_authority(&server, timeout, workstation::expired_on(&token), fetch);
    runtime()?.block_on(waiting)?.unwrap_or(Ok(WAITING))
}

/// Prints a kubeconfig from this server's own CAs, and warns if its address may not work.
fn sign_on_server(ctx: &Invocation, args: &KubeconfigArgs) -> anyhow::Result<u8> {
    let settings = match ctx.settings() {
        Err(_) if fs::known_there(&ctx.state_dir()).is_absent() => {
            bail!("Muster has not run here. {WHERE_IT_WORKS}")
        }
        settings => settings?,
    };
    let own_url = ctx.status().ok().and_then(|status| status.node.address).map(server_url);

    let mut authority = Authority::read(&settings.cluster, &settings.k3s.data_dir)
        .map_err(|error| anyhow::anyhow!("{error:#}. {WHERE_IT_WORKS}"))?;
    authority.store_failure =
        ctx.status().ok().as_ref().and_then(find_store_failure).map(|why| why.detail.to_string());

    // While Muster only watches a cluster that it is adopting, it creates no role binding for administrators.
    let is_adopting = ctx.read_ledger().is_ok_and(|record| record.pending_adoption_step().is_some());
    let needs_admin_group = args.user.is_none() && !is_adopting;
    if needs_admin_group && let Some(token) = settings.token.cluster() {
        let group = find_admin_group(&settings.cluster, token);
        let is_missing = match &own_url {
            Some(url) => runtime()?.block_on(admins::is_binding_missing(&settings.k3s.data_dir, url, &group)),
            None => false,
        };
        authority.admins = Some(Admins { group, is_bound: !is_missing });
    }
    if args.list {
        let url = own_url.unwrap_or_else(|| server_url(std::net::Ipv4Addr::LOCALHOST.into()));
        let record = runtime()?.block_on(record::read_on_server(&settings.state_dir, &url, &authority))?;
        return record::print_list(ctx, &record, &authority);
    }

    let server = choose_server_and_warn(args, &settings, own_url.as_ref())?;
    let (client, mut issued) = issue(args, &authority)?;
    issued.issued_on = Some(ctx.status().map_or_else(|_| "a server".to_owned(), |status| status.node.name));
    // Muster writes nothing to a cluster that it only watches. It publishes the record after the take-over.
    let api_url = own_url.as_ref().filter(|_| !is_adopting);
    runtime()?.block_on(record::save_on_server(&settings.state_dir, api_url, &authority, &issued))?;
    print_kubeconfig(args, &server, &authority, &client, &issued)
}

/// Returns the API's URL for the kubeconfig, and prints a warning if kubectl may be unable to use it.
fn choose_server_and_warn(
    args: &KubeconfigArgs,
    settings: &Settings,
    own_url: Option<&String>,
) -> anyhow::Result<String> {
    let api_certificate = fs::known_text(&settings.k3s.data_dir.join("server/tls/dynamic-cert.json"))
        .assume_absent("the certificate only helps to choose an address")
        .and_then(|text| serving_certificate(&text));
    let is_in_certificate = |url: &str| api_certificate.as_deref().is_none_or(|der| covers_host(der, url));
    let configured = &settings.api_addresses;
    let server = args.server.as_ref().or_else(|| choose_url(configured, own_url, is_in_certificate));
    let server =
        server.context("this server's address is not known yet; name one: --server https://ADDRESS:6443")?;

    if !is_in_certificate(server) {
        let advice = if configured.contains(server) { UPDATED_AT_RESTART } else { "Add it to api.addresses" };
        eprintln!(
            "muster: the API's certificate does not name {server}, so kubectl will refuse it. {advice}"
        );
    } else if args.server.is_none() {
        match configured.first() {
            Some(first) if first != server => eprintln!(
                "muster: the API's certificate does not name {first} yet, so this file uses {server}. {UPDATED_AT_RESTART}"
            ),
            None if url_host(server).parse().is_ok_and(is_private) => eprintln!(
                "muster: this file uses {server}, a private address. From other networks, set api.addresses first"
            ),
            _ => {}
        }
    }
    Ok(server.clone())
}

/// Signs the certificate that the arguments ask for, and describes it for the record.
fn issue(
    args: &KubeconfigArgs,
    authority: &Authority,
) -> anyhow::Result<(UserCertificate, IssuedKubeconfig)> {
    let admin_group = authority.admins.as_ref().map_or(MASTERS, |admins| admins.group.as_str());
    let user = args.user.as_deref().unwrap_or("muster-admin");
    let group = if args.user.is_some() { args.group.as_deref() } else { Some(admin_group) };
    let now = clock::wall_seconds();
    let client = authority.sign(user, group, now, i64::from(args.days))?;

    let issued = IssuedKubeconfig {
        user: user.to_owned(),
        group: group.map(str::to_owned),
        issued_unix: now,
        expires_unix: client.expires.unix_timestamp(),
        issued_on: None,
    };
    Ok((client, issued))
}

fn print_kubeconfig(
    args: &KubeconfigArgs,
    server: &str,
    authority: &Authority,
    client: &UserCertificate,
    issued: &IssuedKubeconfig,
) -> anyhow::Result<u8> {
    if let Some(cause) = &authority.store_failure {
        let advice = "To see what is missing, run this on a server: muster backup check";
        eprintln!("muster: backups do not reach the bucket; {}. {advice}", muster_core::types::brief(cause));
    }

    let user = issued.user.as_str();
    let group = issued.group.as_deref();
    output::hide_from_other_users();
    print!("{}", render(&authority.cluster, user, server, &authority.server_ca, client));

    eprintln!(
        "This kubeconfig expires on {}. For a new one, run the same command again.",
        client.expires.date()
    );
    if group == Some(MASTERS) {
        eprintln!("It is in the group {MASTERS}, so no rotation of the token takes its rights away.");
    } else if args.user.is_none() {
        eprintln!("It also loses its rights when the token is rotated.");
    }
    if args.user.is_none() && authority.admins.as_ref().is_some_and(|admins| !admins.is_bound) {
        eprintln!(
            "muster: it has no rights until Muster has created the binding muster-admins. See: muster why"
        );
    }
    if args.user.is_some() && group.is_none() {
        let user = quoted(user);
        eprintln!(
            "muster: {user} may do nothing until you give it rights, such as: \
             kubectl create clusterrolebinding {user} --clusterrole=view --user={user}"
        );
    }
    Ok(DONE)
}

/// Tries the configured URLs and then this server's own. Prefers the first that the API's certificate covers.
fn choose_url<'a>(
    configured: &'a [String],
    own_url: Option<&'a String>,
    is_in_certificate: impl Fn(&str) -> bool,
) -> Option<&'a String> {
    let candidates = || configured.iter().chain(own_url);
    candidates().find(|url| is_in_certificate(url)).or_else(|| candidates().next())
}

/// The DER of the certificate that k3s shows on port 6443. k3s keeps it as a Secret in a JSON file.
fn serving_certificate(secret: &str) -> Option<Vec<u8>> {
    let secret: serde_json::Value = serde_json::from_str(secret).ok()?;
    let chain = STANDARD.decode(secret["data"]["tls.crt"].as_str()?).ok()?;
    Some(Pem::iter_from_buffer(&chain).next()?.ok()?.contents)
}

/// Whether a client accepts this certificate for the host of a URL. Input that cannot be parsed counts as
/// accepted.
fn covers_host(certificate: &[u8], url: &str) -> bool {
    let der = CertificateDer::from(certificate);
    match (ParsedCertificate::try_from(&der), ServerName::try_from(url_host(url))) {
        (Ok(certificate), Ok(name)) => verify_server_name(&certificate, &name).is_ok(),
        _ => true,
    }
}

/// A certificate with its chain, and its key, both PEM.
struct UserCertificate {
    certificate: String,
    key: String,
    expires: time::OffsetDateTime,
}

impl Authority {
    /// Signs a client certificate for a new key.
    fn sign(&self, user: &str, group: Option<&str>, now: i64, days: i64) -> anyhow::Result<UserCertificate> {
        for name in group.into_iter().chain([user]) {
            ensure!(
                !name.is_empty() && !name.chars().any(char::is_control),
                "{name:?} cannot be the name of a user or group"
            );
        }

        let ca_pem = parse_pem(&self.client_ca).context("the client CA's certificate cannot be read")?;
        let (_, ca) = x509_parser::parse_x509_certificate(&ca_pem.contents)
            .map_err(|error| anyhow::anyhow!("the client CA's certificate cannot be read: {error}"))?;
        let ca_key = parse_pem(&self.client_ca_key).context("the client CA's key cannot be read")?;
        let ca_key = KeyPair::try_from(wrap_in_pkcs8(&ca_key, ca.public_key().raw)?)
            .map_err(|_| anyhow::anyhow!("the client CA's key is of a kind that cannot sign here"))?;
        let issuer = Issuer::from_ca_cert_der(&ca_pem.contents.as_slice().into(), ca_key)
            .context("the client CA's certificate cannot be used")?;

        // A certificate must not outlive its issuer.
        let expires_unix = (now + days * DAY).min(ca.validity().not_after.timestamp());
        ensure!(expires_unix > now, "the client CA has expired; renew it with k3s certificate rotate-ca");
        let mut params = CertificateParams::default();
        let epoch = rcgen::date_time_ymd(1970, 1, 1);
        params.not_before = epoch + time::Duration::seconds(now - BACKDATE);
        params.not_after = epoch + time::Duration::seconds(expires_unix);
        params.distinguished_name = DistinguishedName::new();
        if let Some(group) = group {
            params.distinguished_name.push(DnType::OrganizationName, group);
        }
        params.distinguished_name.push(DnType::CommonName, user);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;

        let key = KeyPair::generate().context("no key can be made")?;
        let signed = params.signed_by(&key, &issuer).context("the certificate cannot be signed")?;
        // Append the CA, because after `k3s certificate rotate-ca` the servers may know only the root above it.
        Ok(UserCertificate {
            certificate: signed.pem() + &self.client_ca,
            key: key.serialize_pem(),
            expires: params.not_after,
        })
    }
}

/// The first block of a PEM file that is not a parameter block: OpenSSL puts a key's curve in front of the
/// key.
fn parse_pem(text: &str) -> anyhow::Result<Pem> {
    for block in Pem::iter_from_buffer(text.as_bytes()) {
        let block = block.map_err(|_| anyhow::anyhow!("it is not PEM"))?;
        if block.label != "EC PARAMETERS" {
            return Ok(block);
        }
    }
    bail!("it is empty")
}

/// Wraps a private key in PKCS #8, which ring needs. k3s writes `EC PRIVATE KEY`, so the algorithm identifier is
/// taken from the certificate's public key.
fn wrap_in_pkcs8(key: &Pem, public: &[u8]) -> anyhow::Result<Vec<u8>> {
    if key.label == "PRIVATE KEY" {
        return Ok(key.contents.clone());
    }
    ensure!(key.label.ends_with("PRIVATE KEY"), "the client CA's key is not a private key");
    let (algorithm, _) = yasna::parse_der(public, |reader| {
        reader.read_sequence(|fields| Ok((fields.next().read_der()?, fields.next().read_der()?)))
    })
    .ok()
    .context("the client CA's public key is damaged")?;

    Ok(yasna::construct_der(|writer| {
        writer.write_sequence(|fields| {
            let version = 0;
            fields.next().write_u8(version);
            fields.next().write_der(&algorithm);
            fields.next().write_bytes(&key.contents);
        });
    }))
}

/// Renders the file with JSON strings, which YAML reads literally. The user's entry names the cluster, so that the
/// files of several clusters can be merged.
fn render(cluster: &str, user: &str, server: &str, ca: &str, client: &UserCertificate) -> String {
    let text = |value: &str| serde_json::Value::from(value).to_string();
    let data = |pem: &str| STANDARD.encode(pem);
    format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: {cluster}\n\
         clusters:\n- name: {cluster}\n  cluster:\n    server: {server}\n    certificate-authority-data: {ca}\n\
         contexts:\n- name: {cluster}\n  context:\n    cluster: {cluster}\n    user: {user}\n\
         users:\n- name: {user}\n  user:\n    client-certificate-data: {certificate}\n    client-key-data: {key}\n",
        cluster = text(cluster),
        user = text(&format!("{user}@{cluster}")),
        server = text(server),
        ca = data(ca),
        certificate = data(&client.certificate),
        key = data(&client.key),
    )
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, IsCa};

    use super::*;

    const NOW: i64 = 1_800_000_000;

    /// A CA as k3s makes it, its key as k3s writes it or as PKCS #8.
    fn authority(days: i64, sec1: bool) -> Authority {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + time::Duration::seconds(NOW + days * DAY);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "k3s-client-ca@1");
        let certificate = params.self_signed(&key).unwrap().pem();
        let pkcs8 = key.serialized_der();
        let key = if sec1 {
            // The inner key is the last value of the outer one.
            let at = pkcs8.windows(2).position(|two| two == [0x04, 0x6d]).unwrap() + 2;
            format!(
                "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n\
                 -----BEGIN EC PRIVATE KEY-----\n{}\n-----END EC PRIVATE KEY-----\n",
                STANDARD.encode(&pkcs8[at..])
            )
        } else {
            key.serialize_pem()
        };
        Authority {
            cluster: "lab".to_owned(),
            server_ca: String::new(),
            client_ca: certificate,
            client_ca_key: key,
            store_failure: None,
            admins: None,
        }
    }

    #[test]
    fn the_certificate_names_user_and_group_is_signed_by_the_cluster_and_ends() {
        for (sec1, ca_days, days, wanted) in [(true, 3650, 30, 30), (false, 3650, 1, 1), (true, 10, 30, 10)] {
            let authority = authority(ca_days, sec1);
            let client = authority.sign("jane", Some("ops"), NOW, days).unwrap();
            let own = parse_pem(&client.certificate).unwrap();
            let ca = parse_pem(&authority.client_ca).unwrap();
            let (_, own) = x509_parser::parse_x509_certificate(&own.contents).unwrap();
            let (_, ca) = x509_parser::parse_x509_certificate(&ca.contents).unwrap();
            own.verify_signature(Some(ca.public_key())).unwrap();
            assert_eq!(own.subject().to_string(), "O=ops, CN=jane");
            assert_eq!(own.validity().not_after.timestamp(), NOW + wanted * DAY);
            assert_eq!(client.expires, own.validity().not_after.to_datetime());
            assert!(client.key.starts_with("-----BEGIN PRIVATE KEY-----"));
        }
    }

    #[test]
    fn what_cannot_sign_is_refused_and_no_key_is_shown() {
        let good = authority(10, true);
        assert!(good.sign("jane", None, NOW + 11 * DAY, 30).is_err(), "the CA ended");
        assert!(good.sign("", None, NOW, 30).is_err());
        assert!(good.sign("a\nb", None, NOW, 30).is_err());
        for key in
            ["", "nonsense", "-----BEGIN EC PRIVATE KEY-----\ncanary==\n-----END EC PRIVATE KEY-----\n"]
        {
            let mut bad = authority(10, true);
            bad.client_ca_key = key.to_owned();
            let error = format!("{:?}", bad.sign("jane", None, NOW, 30).err().unwrap());
            assert!(!error.contains("canary"), "{error}");
        }
    }

    #[test]
    fn names_stay_text_in_the_file() {
        let client = UserCertificate {
            certificate: "c".to_owned(),
            key: "k".to_owned(),
            expires: time::OffsetDateTime::UNIX_EPOCH,
        };
        let text = render("no", "a: b #\"c", "https://[fd00::1]:6443", "ca", &client);
        let read: serde_json::Value = serde_saphyr::from_str(&text).unwrap();
        assert_eq!(read["current-context"], "no");
        assert_eq!(read["users"][0]["name"], "a: b #\"c@no");
        assert_eq!(read["contexts"][0]["context"]["user"], "a: b #\"c@no");
        assert_eq!(read["clusters"][0]["cluster"]["server"], "https://[fd00::1]:6443");
        assert_eq!(read["users"][0]["user"]["client-key-data"], STANDARD.encode("k"));
        assert_eq!(text.matches("client-key-data").count(), 1, "scripts take the key with grep");
    }

    #[test]
    fn the_certificate_carries_its_chain() {
        let authority = authority(10, true);
        let client = authority.sign("jane", None, NOW, 1).unwrap();
        let chain: Vec<_> = Pem::iter_from_buffer(client.certificate.as_bytes()).flatten().collect();
        assert_eq!(chain.len(), 2);
        assert_eq!(chain[1].contents, parse_pem(&authority.client_ca).unwrap().contents);
    }

    #[test]
    fn an_address_that_the_apis_certificate_lacks_is_passed_over() {
        let sans = ["10.0.0.1", "fd00::9", "api.example"].map(str::to_owned);
        let made = CertificateParams::new(sans).unwrap().self_signed(&KeyPair::generate().unwrap()).unwrap();
        let secret = serde_json::json!({ "data": { "tls.crt": STANDARD.encode(made.pem()) } });
        let serving = serving_certificate(&secret.to_string()).unwrap();
        let [own, floating, v6, name] =
            ["10.0.0.1", "10.0.0.100", "[fd00::9]", "api.example"].map(|host| format!("https://{host}:6443"));
        for (second, wanted) in [(&floating, &own), (&v6, &v6), (&name, &name)] {
            let configured = [floating.clone(), second.clone()];
            assert_eq!(choose_url(&configured, Some(&own), |url| covers_host(&serving, url)), Some(wanted));
        }
    }
}
