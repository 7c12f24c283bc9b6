//! Disruption budgets, as far as an eviction needs them. Every pod counts as healthy, and only `matchLabels` and a
//! `minAvailable` that is a number are understood.

use serde_json::Value;

use super::resources::{BUDGETS, PODS};
use super::{Failure, objects};
use crate::store::Store;

/// Refuses the eviction of a pod that a budget needs.
///
/// # Errors
/// 429, as the apiserver answers.
pub async fn admit_eviction(store: &Store, namespace: &str, pod: &Value) -> Result<(), Failure> {
    let (budgets, _) = objects::list(store, &BUDGETS, namespace).await?;
    let (pods, _) = objects::list(store, &PODS, namespace).await?;

    for budget in budgets.iter().filter(|budget| covers(budget, pod)) {
        let needed = budget["spec"]["minAvailable"].as_u64().unwrap_or(0);
        let healthy = pods.iter().filter(|pod| covers(budget, pod)).count() as u64;
        if healthy <= needed {
            let name = budget["metadata"]["name"].as_str().unwrap_or_default();
            let message = format!(
                "The disruption budget {name} needs {needed} healthy pods and has {healthy} currently"
            );
            return Err(Failure::new(429, message));
        }
    }
    Ok(())
}

fn covers(budget: &Value, pod: &Value) -> bool {
    let wanted = budget["spec"]["selector"]["matchLabels"].as_object();
    wanted.is_some_and(|wanted| wanted.iter().all(|(key, value)| pod["metadata"]["labels"][key] == *value))
}
