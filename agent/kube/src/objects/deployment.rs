//! Deployments, and the disruption budgets and autoscalers that refer to them.

use serde::Deserialize;
use serde_json::Value;

use super::scheduling::Scheduling;
use super::selector::LabelSelector;
use super::{Conditions, Labels, Managed, Object};

pub type Deployment = Object<DeploymentSpec, DeploymentStatus, Managed>;
pub type Budget = Object<BudgetSpec>;

impl Deployment {
    pub fn first_container(&self) -> Option<&Container> {
        self.spec.template.spec.containers.first()
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct DeploymentSpec {
    pub replicas: Option<u64>,
    pub selector: Option<LabelSelector>,
    pub template: Template,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DeploymentStatus {
    pub observed_generation: Option<i64>,
    pub replicas: u64,
    pub updated_replicas: u64,
    pub available_replicas: u64,
    pub conditions: Conditions,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Template {
    pub metadata: TemplateMetadata,
    pub spec: TemplateSpec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct TemplateMetadata {
    pub annotations: Labels,
    pub labels: Labels,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TemplateSpec {
    pub containers: Vec<Container>,
    #[serde(flatten)]
    pub scheduling: Scheduling,
}

#[derive(Deserialize)]
pub struct Container {
    pub name: String,
    /// Raw JSON, because Muster only compares it as a whole.
    pub lifecycle: Option<Value>,
    #[serde(default)]
    pub env: Vec<Variable>,
    #[serde(default, rename = "envFrom")]
    pub env_from: Vec<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
pub struct Variable {
    pub name: String,
    pub value: Option<String>,
}

#[derive(Default, Deserialize)]
pub struct BudgetSpec {
    /// A missing selector selects no pod, and an empty one selects all.
    pub selector: Option<LabelSelector>,
}

#[derive(Deserialize)]
pub struct Autoscaler {
    pub spec: AutoscalerSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AutoscalerSpec {
    pub scale_target_ref: ScaleTarget,
}

#[derive(Deserialize)]
pub struct ScaleTarget {
    pub name: String,
}
