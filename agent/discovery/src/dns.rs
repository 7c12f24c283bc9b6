//! Looks up A, AAAA and SRV records directly at the name servers, and respects their TTL.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolverConfig};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{RData, RecordType};
use muster_core::config::discovery::DnsSettings;
use muster_core::discovery::pace::Pace;
use tokio::time::Instant;

use super::answer_cache::{self, AnswerCache};
use super::{Failure, Found, LookupContext, MAX_PER_SOURCE, Origin, Source, SourceKind};

/// Longest wait for one name server.
const TIMEOUT: Duration = Duration::from_millis(1_500);
const MAX_SRV_TARGETS: usize = 64;
/// The longest time that an answer is used, so that a TTL of a day does not hide new machines.
const MAX_TTL: Duration = Duration::from_secs(60);

/// The longest chain of CNAMEs that is followed. The resolver has the same limit.
const MAX_ALIASES: usize = 8;

pub(super) struct Dns {
    settings: DnsSettings,
    port: u16,
    cache: Arc<AnswerCache>,
}

impl Dns {
    pub(super) fn new(settings: DnsSettings, port: u16) -> Self {
        Self { settings, port, cache: Arc::default() }
    }
}

struct DnsAnswer {
    addresses: Vec<SocketAddr>,
    valid_until: Instant,
    /// When its oldest address was received. That is now, unless cached answers replace failed lookups.
    answered_at: Instant,
    /// Whether any part of it comes from a name server instead of the cache.
    is_fresh: bool,
    errors: Vec<String>,
}

#[async_trait]
impl Source for Dns {
    fn kind(&self) -> SourceKind {
        let pace = Pace {
            timeout: Duration::from_secs(8),
            first_pause: Duration::from_millis(500),
            longest_pause: Duration::from_secs(10),
            settled_pause: Duration::from_secs(300),
        };
        SourceKind { name: "dns", origin: Origin::Maintained, pace }
    }

    async fn lookup(&mut self, context: &LookupContext) -> Result<Found, Failure> {
        // Create a new resolver each time, because resolv.conf changes with the network, and a resolver's cache
        // would only add to the TTL.
        let resolver = build_resolver(&self.settings)?;
        let mut lookups = tokio::task::JoinSet::new();
        for name in &self.settings.names {
            let name = name.clone();
            let is_ipv6 = context.own_address.is_ipv6();
            let query = DnsQuery { resolver: resolver.clone(), cache: Arc::clone(&self.cache), is_ipv6 };
            let port = self.port;
            lookups.spawn(async move { query.resolve(&name, port).await });
        }

        let mut answers = Vec::new();
        let mut errors = Vec::new();
        while let Some(lookup) = lookups.join_next().await {
            match lookup {
                Ok(Ok(answer)) => answers.push(answer),
                Ok(Err(failure)) => errors.push(failure.cause),
                Err(task_error) => errors.push(task_error.to_string()),
            }
        }
        combine_answers(answers, errors)
    }
}

/// Combines the answers for all configured names. `errors` are those of the names without an answer.
fn combine_answers(answers: Vec<DnsAnswer>, mut errors: Vec<String>) -> Result<Found, Failure> {
    errors.extend(answers.iter().flat_map(|answer| answer.errors.clone()));
    errors.sort_unstable();
    let error_text = muster_core::types::brief(&errors.join("; "));
    // If only cached answers are left, report a failure, so that the caller does not take them for fresh.
    if !answers.iter().any(|answer| answer.is_fresh) {
        return Err(Failure::new(error_text));
    }

    let first_expiry = answers.iter().map(|answer| answer.valid_until).min();
    let valid_for = first_expiry.map(|at| at.saturating_duration_since(Instant::now()).min(MAX_TTL));

    let mut addresses: Vec<SocketAddr> = answers.into_iter().flat_map(|answer| answer.addresses).collect();
    addresses.sort_unstable();
    addresses.dedup();
    addresses.truncate(MAX_PER_SOURCE);

    let note = (!error_text.is_empty()).then_some(error_text);
    Ok(Found { addresses, valid_for, note, ..Found::default() })
}

fn build_resolver(settings: &DnsSettings) -> Result<TokioResolver, Failure> {
    let mut builder = if settings.servers.is_empty() {
        TokioResolver::builder_tokio()
            .map_err(|error| Failure::new(format!("the name servers of this machine: {error}")))?
    } else {
        let server = |server: &SocketAddr| {
            let mut config = NameServerConfig::udp_and_tcp(server.ip());
            for connection in &mut config.connections {
                connection.port = server.port();
            }
            config
        };
        let servers = settings.servers.iter().map(server).collect();
        let config = ResolverConfig::from_name_servers(servers);
        TokioResolver::builder_with_config(config, TokioRuntimeProvider::default())
    };
    let options = builder.options_mut();
    options.cache_size = 0;
    options.timeout = TIMEOUT;
    options.attempts = 2;
    builder.build().map_err(|error| Failure::new(error.to_string()))
}

struct DnsQuery {
    resolver: TokioResolver,
    cache: Arc<AnswerCache>,
    is_ipv6: bool,
}

/// The target of an SRV record. The fields are in the order by which targets are sorted.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SrvTarget {
    priority: u16,
    host: String,
    port: u16,
}

impl DnsQuery {
    /// Resolves a name, as SRV if it begins with `_`. Falls back to the last good answer if that fails.
    async fn resolve(&self, name: &str, port: u16) -> Result<DnsAnswer, Failure> {
        if !name.starts_with('_') {
            return self.resolve_host(name, port).await;
        }
        let answer = self.resolve_srv(name).await;
        let cache_key = name;
        self.cache_or_fall_back(cache_key, name, answer)
    }

    /// Resolves each target of an SRV name. A target that fails keeps its cached addresses, and affects no other.
    async fn resolve_srv(&self, name: &str) -> Result<DnsAnswer, Failure> {
        let lookup = match self.resolver.lookup(absolute(name), RecordType::SRV).await {
            Ok(lookup) => lookup,
            Err(error) => return self.empty_or_error(name, &error).await,
        };
        let mut targets: Vec<SrvTarget> =
            lookup.answers().iter().filter_map(|record| parse_srv_target(&record.data)).collect();
        targets.sort_unstable();
        targets.dedup();

        let mut answer = fresh_answer(Vec::new(), lookup.valid_until().into());
        if targets.is_empty() {
            return Ok(answer);
        }
        if targets.len() > MAX_SRV_TARGETS {
            let excess = targets.len() - MAX_SRV_TARGETS;
            answer.errors.push(format!("{name}: {excess} targets above {MAX_SRV_TARGETS} are left out"));
        }

        let mut hosts = Vec::new();
        for target in targets.iter().take(MAX_SRV_TARGETS) {
            hosts.push(self.resolve_host(&target.host, target.port).await);
        }
        add_target_answers(&mut answer, hosts);

        let have_all_targets_failed = !answer.is_fresh && answer.addresses.is_empty();
        if have_all_targets_failed {
            return Err(Failure::new(answer.errors.join("; ")));
        }
        Ok(answer)
    }

    /// The addresses of a name, or its last good ones when it fails.
    async fn resolve_host(&self, name: &str, port: u16) -> Result<DnsAnswer, Failure> {
        let kind = if self.is_ipv6 { RecordType::AAAA } else { RecordType::A };
        let answer = match self.resolver.lookup(absolute(name), kind).await {
            Ok(lookup) => {
                let ips = lookup.answers().iter().filter_map(|record| parse_ip(&record.data));
                let addresses = ips.take(MAX_PER_SOURCE).map(|ip| SocketAddr::new(ip, port)).collect();
                Ok(fresh_answer(addresses, lookup.valid_until().into()))
            }
            Err(error) => self.empty_or_error(name, &error).await,
        };
        let cache_key = format!("{name}:{port}");
        self.cache_or_fall_back(&cache_key, name, answer)
    }

    /// Stores a good answer in the cache, or replaces a failure by the cached answer. `name` is for messages.
    fn cache_or_fall_back(
        &self,
        cache_key: &str,
        name: &str,
        answer: Result<DnsAnswer, Failure>,
    ) -> Result<DnsAnswer, Failure> {
        match answer {
            Ok(answer) => {
                self.cache.store(cache_key, &answer.addresses, answer.answered_at);
                Ok(answer)
            }
            Err(failure) => {
                let cause = format!("{name}: {failure}");
                let Some((addresses, answered_at)) = self.cache.last_answer(cache_key) else {
                    return Err(Failure::new(cause));
                };
                let errors = vec![answer_cache::stale_answer_note(&cause, answered_at)];
                Ok(DnsAnswer { addresses, valid_until: Instant::now(), answered_at, is_fresh: false, errors })
            }
        }
    }

    /// Handles a lookup that returned an error. A name without records is a valid, empty answer. The resolver
    /// reports a CNAME loop in the same way, so the aliases are followed here to tell the two apart.
    async fn empty_or_error(&self, name: &str, error: &NetError) -> Result<DnsAnswer, Failure> {
        if !error.is_no_records_found() {
            return Err(Failure::new(error.to_string()));
        }
        let mut current_name = absolute(name);
        for _ in 0..MAX_ALIASES {
            let alias = match self.resolver.lookup(current_name.as_str(), RecordType::CNAME).await {
                Ok(lookup) => lookup.answers().iter().find_map(|record| match &record.data {
                    RData::CNAME(alias) => Some(alias.0.to_string()),
                    _ => None,
                }),
                Err(error) if error.is_no_records_found() => None,
                Err(error) => return Err(Failure::new(format!("alias {current_name}: {error}"))),
            };
            match alias {
                Some(alias) => current_name = absolute(&alias),
                // Let the empty answer expire at once, because the record may be about to appear.
                None => return Ok(fresh_answer(Vec::new(), Instant::now())),
            }
        }
        Err(Failure::new("its aliases lead in a circle, or further than eight names"))
    }
}

fn parse_srv_target(data: &RData) -> Option<SrvTarget> {
    let RData::SRV(srv) = data else { return None };
    let host = srv.target.to_string();
    // A target of `.` means that the service does not exist.
    if host == "." || srv.port == 0 {
        return None;
    }
    Some(SrvTarget { priority: srv.priority, host, port: srv.port })
}

fn parse_ip(data: &RData) -> Option<IpAddr> {
    match data {
        RData::A(a) => Some(IpAddr::V4(a.0)),
        RData::AAAA(aaaa) => Some(IpAddr::V6(aaaa.0)),
        _ => None,
    }
}

fn fresh_answer(addresses: Vec<SocketAddr>, valid_until: Instant) -> DnsAnswer {
    DnsAnswer { addresses, valid_until, answered_at: Instant::now(), is_fresh: true, errors: Vec::new() }
}

/// Adds the answers for an SRV name's targets to `answer`. It is fresh if any of them is, and expires with the first.
fn add_target_answers(answer: &mut DnsAnswer, hosts: Vec<Result<DnsAnswer, Failure>>) {
    answer.is_fresh = hosts.iter().any(|host| host.as_ref().is_ok_and(|host| host.is_fresh));
    for host in hosts {
        match host {
            Ok(host) => {
                answer.valid_until = answer.valid_until.min(host.valid_until);
                answer.answered_at = answer.answered_at.min(host.answered_at);
                answer.addresses.extend(host.addresses);
                answer.errors.extend(host.errors);
            }
            // Let the answer expire at once, so that the lookup is soon retried.
            Err(failure) => {
                answer.valid_until = Instant::now();
                answer.errors.push(failure.cause);
            }
        }
    }
}

/// Appends a dot, so that the resolver tries no search domains.
fn absolute(name: &str) -> String {
    if name.ends_with('.') { name.to_owned() } else { format!("{name}.") }
}

#[cfg(test)]
mod tests;
