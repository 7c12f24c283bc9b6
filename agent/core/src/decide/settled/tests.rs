//! Tests of annulments and certificates from other machines, and their effect on the local data.

use super::super::decide;
use super::super::tests::{alone, certified, claim, hears, record, rule, settings};
use super::*;
use crate::decide::plan::store_certificate;
use crate::founding::Annulment;
use crate::founding::testing::{ballot, certificate, id};
use crate::gossip::{Claim, Role};

#[test]
fn an_annulment_has_data_discarded_where_there_are_any() {
    let ours = settings(&[]);
    let (seen, born) = certified(&ours);
    let joining = Data::Joining { role: Role::Server, cluster: born.cluster_id.clone() };
    for (data, discards) in [
        (Data::None, false),
        (joining, true),
        (Data::Provisional { ballot: ballot(1, 1), restores: None }, true),
    ] {
        let mut seen = seen.clone();
        record(&mut seen).data = data.clone();
        let annulment =
            Annulment { era: 1, cluster_id: None, by: id(2), reason: "burnt".into(), restore: None };
        hears(&mut seen, Claim { annulment: Some(annulment), era: 2, ..claim(2, &ours) }, &ours);
        let plan = decide(&seen, &ours);
        assert_eq!(rule(&plan), "era-annulled");
        let next = plan.commit.unwrap().data;
        assert_eq!(matches!(next, Data::Discarding { .. }), discards, "{data:?} {next:?}");
        assert!(discards || next == Data::None);
    }
}

#[test]
fn a_certificate_disarms_a_provisional_cluster_that_is_another_ones() {
    let ours = settings(&[]);
    let provisional = || Data::Provisional { ballot: ballot(1, 1), restores: None };
    for (data, founder, discards) in
        [(Data::None, 2, false), (Data::None, 1, false), (provisional(), 2, true), (provisional(), 1, false)]
    {
        let mut seen = alone(&ours);
        record(&mut seen).data = data.clone();
        let next = store_certificate(&seen, certificate(founder)).commit.unwrap();
        assert_eq!(next.certificate, Some(certificate(founder)));
        assert_eq!(matches!(next.data, Data::Discarding { .. }), discards, "{data:?} {founder}");
        assert!(discards || next.data == data);
    }
}
