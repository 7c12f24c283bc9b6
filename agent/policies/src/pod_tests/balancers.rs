//! Tells the operator where the ingress is, if its address comes from another load balancer than ServiceLB.

use std::net::IpAddr;

use muster_core::types::{Rule, Why};

use super::network::{ProbeResult, Round};

/// Names the ingress's address, if visitors cannot use the floating address instead.
pub fn remark_on_floating_address(floating: IpAddr, round: &Round) -> Option<Why> {
    let leads_to_ingress = |result: &ProbeResult| result.address.ip() == floating && result.error.is_none();
    if round.results.iter().any(leads_to_ingress) {
        return None;
    }
    round.results.iter().find_map(|result| {
        let service = result.target.balanced_service()?;
        let address = result.address.ip();
        let detail = format!(
            "the floating address {floating} serves only the API; the ingress {service} is at {address}"
        );
        Some(Why::new(
            Rule::IngressElsewhere,
            detail,
            format!("point the DNS names of your sites at {address}"),
        ))
    })
}
