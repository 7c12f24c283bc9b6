//! The taints of Nodes.

pub use k8s_openapi::api::core::v1::Taint;

pub const PREFER_NO_SCHEDULE: &str = "PreferNoSchedule";

pub trait TaintExt {
    fn new(key: &str, value: Option<&str>, effect: &str) -> Self;
    /// In the syntax of `kubectl taint`.
    fn text(&self) -> String;
}

impl TaintExt for Taint {
    fn new(key: &str, value: Option<&str>, effect: &str) -> Self {
        Self {
            key: key.to_owned(),
            value: value.map(str::to_owned),
            effect: effect.to_owned(),
            time_added: None,
        }
    }

    fn text(&self) -> String {
        match &self.value {
            Some(value) => format!("{}={value}:{}", self.key, self.effect),
            None => format!("{}:{}", self.key, self.effect),
        }
    }
}
