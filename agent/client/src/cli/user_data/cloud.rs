//! The differences between clouds that matter for user-data: size limits, secret stores, private URLs and
//! discovery.

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Cloud {
    Aws,
    #[value(alias = "google")]
    Gcp,
    Azure,
    Hetzner,
    Openstack,
}

impl Cloud {
    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Aws => "AWS",
            Self::Gcp => "Google Cloud",
            Self::Azure => "Azure",
            Self::Hetzner => "Hetzner Cloud",
            Self::Openstack => "OpenStack",
        }
    }

    pub(super) fn max_user_data_bytes(self) -> usize {
        match self {
            Self::Aws => 16 * 1024,
            Self::Gcp => 256 * 1024,
            Self::Azure => 65_535,
            Self::Hetzner => 32 * 1024,
            // The limit applies to the text in base64.
            Self::Openstack => 65_535 / 4 * 3,
        }
    }

    /// The shell functions `fetch_token` and `download_private`, for clouds that give machines an IAM identity.
    pub(super) fn shell_functions(self) -> Option<&'static str> {
        let script = match self {
            Self::Aws => include_str!("scripts/aws.sh"),
            Self::Gcp => include_str!("scripts/gcp.sh"),
            Self::Azure => include_str!("scripts/azure.sh"),
            Self::Hetzner | Self::Openstack => return None,
        };
        script.strip_prefix("#!/bin/sh")
    }

    /// Whether the cloud has autoscaling groups, which replace a powered-off machine, so that it never comes back.
    pub(super) fn has_autoscaling_groups(self) -> bool {
        matches!(self, Self::Aws | Self::Gcp | Self::Azure)
    }

    /// Whether this is a bucket URL that machines read with their IAM identity.
    pub(super) fn is_private_url(self, url: &str) -> bool {
        match self {
            Self::Aws => url.starts_with("s3://"),
            Self::Gcp => url.starts_with("gs://"),
            Self::Azure => {
                let is_blob = muster_core::types::url_host(url).ends_with(".blob.core.windows.net");
                is_blob && url.starts_with("https://") && !url.contains('?')
            }
            Self::Hetzner | Self::Openstack => false,
        }
    }

    /// The settings by which machines find each other, as TOML.
    pub(super) fn discovery(self, cluster: &str) -> Option<String> {
        Some(match self {
            Self::Aws => format!("aws.find = \"tag:muster-cluster={cluster}\""),
            Self::Gcp => format!("gcp.find = \"label:muster-cluster={cluster}\""),
            Self::Azure => format!("azure.find = \"tag:muster-cluster={cluster}\""),
            Self::Hetzner | Self::Openstack => return None,
        })
    }

    /// The command that copies standard input into the secret store.
    pub(super) fn store_command(self, secret: &str) -> Option<String> {
        Some(match self {
            Self::Aws => {
                format!("aws ssm put-parameter --name {secret} --type SecureString --value file:///dev/stdin")
            }
            Self::Gcp => format!("gcloud secrets create {secret} --data-file=-"),
            Self::Azure => {
                let (vault, name) =
                    secret.strip_prefix("https://")?.split_once(".vault.azure.net/secrets/")?;
                format!(
                    "az keyvault secret set --vault-name {vault} --name {name} --file /dev/stdin --output none"
                )
            }
            Self::Hetzner | Self::Openstack => return None,
        })
    }
}
