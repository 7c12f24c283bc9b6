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
use super::{Failure, Found, LookupContext, MOST_OF_ONE, Origin, Source, SourceKind};

/// Longest wait for one name server.
const TIMEOUT: Duration = Duration::from_millis(1_500);
/// Targets of one SRV name that are resolved.
const MOST_TARGETS: usize = 64;
/// The longest time that an answer is used, so that a TTL of a day does not hide new machines.
const MAX_TTL: Duration = Duration::from_secs(60);

/// Aliases followed from one name, as the resolver does it.
const MOST_ALIASES: usize = 8;

pub(super) struct Dns {
    settings: DnsSettings,
    port: u16,
    /// The last answers for each name and each target of a service.
    kept: Arc<AnswerCache>,
}

impl Dns {
    pub(super) fn new(settings: DnsSettings, port: u16) -> Self {
        Self { settings, port, kept: Arc::default() }
    }
}

/// The answer for one name.
struct DnsAnswer {
    addresses: Vec<SocketAddr>,
    until: Instant,
    /// The time of its oldest part. That is now, unless earlier answers replace failed ones.
    since: Instant,
    /// Whether any part of it is new.
    fresh: bool,
    failed: Vec<String>,
}

#[async_trait]
impl Source for Dns {
    fn kind(&self) -> SourceKind {
        SourceKind { name: "dns", origin: Origin::Maintained, pace: Pace::of(8_000, 500, 10, 300) }
    }

    async fn lookup(&mut self, context: &LookupContext) -> Result<Found, Failure> {
        // Create a new resolver each time, because resolv.conf changes with the network, and a resolver's cache
        // would only add to the TTL.
        let resolver = resolver(&self.settings)?;
        let mut lookups = tokio::task::JoinSet::new();
        for name in &self.settings.names {
            let (name, six) = (name.clone(), context.own.is_ipv6());
            let asked = DnsQuery { resolver: resolver.clone(), kept: Arc::clone(&self.kept), six };
            let port = self.port;
            lookups.spawn(async move { asked.resolve(&name, port).await });
        }
        let (mut found, mut failed) = (Found::default(), Vec::new());
        let mut until: Option<Instant> = None;
        let mut fresh = false;
        while let Some(lookup) = lookups.join_next().await {
            match lookup {
                Ok(Ok(answer)) => {
                    fresh |= answer.fresh;
                    until = Some(until.map_or(answer.until, |until| until.min(answer.until)));
                    found.addresses.extend(answer.addresses);
                    failed.extend(answer.failed);
                }
                Ok(Err(failure)) => failed.push(failure.cause),
                Err(error) => failed.push(error.to_string()),
            }
        }
        failed.sort_unstable();
        let failed = muster_core::types::brief(&failed.join("; "));
        // If only cached answers are left, report a failure, so that the caller does not take them for fresh.
        if !fresh {
            return Err(Failure::new(failed));
        }
        found.addresses.sort_unstable();
        found.addresses.dedup();
        found.addresses.truncate(MOST_OF_ONE);
        found.good_for = until.map(|until| until.saturating_duration_since(Instant::now()).min(MAX_TTL));
        found.note = (!failed.is_empty()).then_some(failed);
        Ok(found)
    }
}

fn resolver(settings: &DnsSettings) -> Result<TokioResolver, Failure> {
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
    kept: Arc<AnswerCache>,
    six: bool,
}

impl DnsQuery {
    /// Resolves a name, as SRV if it begins with `_`. Falls back to the last good answer if that fails.
    async fn resolve(&self, name: &str, port: u16) -> Result<DnsAnswer, Failure> {
        if name.starts_with('_') {
            let answer = self.service(name).await;
            return self.or_cached(name, name, answer);
        }
        self.hosts(name, port).await
    }

    /// The targets of a service. If one fails, its earlier addresses stay, and the others are not affected.
    async fn service(&self, name: &str) -> Result<DnsAnswer, Failure> {
        let lookup = match self.resolver.lookup(absolute(name), RecordType::SRV).await {
            Ok(lookup) => lookup,
            Err(error) => return self.empty_or_error(name, &error).await,
        };
        let mut targets: Vec<(u16, String, u16)> = lookup
            .answers()
            .iter()
            .filter_map(|record| match &record.data {
                RData::SRV(srv) => Some((srv.priority, srv.target.to_string(), srv.port)),
                _ => None,
            })
            // A target of `.` means that the service does not exist.
            .filter(|(_, target, port)| target != "." && *port != 0)
            .collect();
        targets.sort_unstable();
        targets.dedup();
        let mut answer = answered(Vec::new(), lookup.valid_until().into());
        let mut hosts = Vec::new();
        for (_, target, port) in targets.iter().take(MOST_TARGETS) {
            hosts.push(self.hosts(target, *port).await);
        }
        if targets.len() > MOST_TARGETS {
            let left = targets.len() - MOST_TARGETS;
            answer.failed.push(format!("{name}: {left} targets above {MOST_TARGETS} are left out"));
        }
        answer.fresh = hosts.is_empty() || hosts.iter().flatten().any(|host| host.fresh);
        for host in hosts {
            match host {
                Ok(host) => {
                    answer.until = answer.until.min(host.until);
                    answer.since = answer.since.min(host.since);
                    answer.addresses.extend(host.addresses);
                    answer.failed.extend(host.failed);
                }
                // Let the answer expire at once, so that the lookup is soon retried.
                Err(failure) => {
                    answer.until = Instant::now();
                    answer.failed.push(failure.cause);
                }
            }
        }
        if answer.fresh || !answer.addresses.is_empty() {
            return Ok(answer);
        }
        Err(Failure::new(answer.failed.join("; ")))
    }

    /// The addresses of a name, or its last good ones when it fails.
    async fn hosts(&self, name: &str, port: u16) -> Result<DnsAnswer, Failure> {
        let key = format!("{name}:{port}");
        let kind = if self.six { RecordType::AAAA } else { RecordType::A };
        let lookup = match self.resolver.lookup(absolute(name), kind).await {
            Ok(lookup) => lookup,
            Err(error) => return self.or_cached(&key, name, self.empty_or_error(name, &error).await),
        };
        let ip = |data: &RData| match data {
            RData::A(a) => Some(IpAddr::V4(a.0)),
            RData::AAAA(aaaa) => Some(IpAddr::V6(aaaa.0)),
            _ => None,
        };
        let ips = lookup.answers().iter().filter_map(|record| ip(&record.data));
        let addresses = ips.take(MOST_OF_ONE).map(|ip| SocketAddr::new(ip, port)).collect();
        self.or_cached(&key, name, Ok(answered(addresses, lookup.valid_until().into())))
    }

    fn or_cached(
        &self,
        key: &str,
        name: &str,
        answer: Result<DnsAnswer, Failure>,
    ) -> Result<DnsAnswer, Failure> {
        let cause = match answer {
            Ok(answer) => {
                self.kept.keep(key, &answer.addresses, answer.since);
                return Ok(answer);
            }
            Err(cause) => format!("{name}: {cause}"),
        };
        let (addresses, since) = self.kept.last(key).ok_or_else(|| Failure::new(&cause))?;
        let failed = vec![answer_cache::note(&cause, since)];
        Ok(DnsAnswer { addresses, until: Instant::now(), since, fresh: false, failed })
    }

    /// Handles a lookup that returned an error. A name without records is a valid, empty answer. The resolver
    /// reports a CNAME loop in the same way, so the aliases are followed here to tell the two apart.
    async fn empty_or_error(&self, name: &str, error: &NetError) -> Result<DnsAnswer, Failure> {
        if !error.is_no_records_found() {
            return Err(Failure::new(error.to_string()));
        }
        let mut at = absolute(name);
        for _ in 0..MOST_ALIASES {
            let alias = match self.resolver.lookup(at.as_str(), RecordType::CNAME).await {
                Ok(lookup) => lookup.answers().iter().find_map(|record| match &record.data {
                    RData::CNAME(alias) => Some(alias.0.to_string()),
                    _ => None,
                }),
                Err(error) if error.is_no_records_found() => None,
                Err(error) => return Err(Failure::new(format!("alias {at}: {error}"))),
            };
            match alias {
                Some(alias) => at = absolute(&alias),
                // Let the empty answer expire at once, because the record may be about to appear.
                None => return Ok(answered(Vec::new(), Instant::now())),
            }
        }
        Err(Failure::new("its aliases lead in a circle, or further than eight names"))
    }
}

fn answered(addresses: Vec<SocketAddr>, until: Instant) -> DnsAnswer {
    DnsAnswer { addresses, until, since: Instant::now(), fresh: true, failed: Vec::new() }
}

/// Without search domains: the configured name is complete.
fn absolute(name: &str) -> String {
    if name.ends_with('.') { name.to_owned() } else { format!("{name}.") }
}

#[cfg(test)]
mod tests;
