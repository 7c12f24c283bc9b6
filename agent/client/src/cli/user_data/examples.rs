//! Generates the user-data in `cloud-init/`. Terraform adds two files to it: settings, and the scripts' variables.

use muster_core::types::Secret;
use zeroize::Zeroizing;

use super::cloud::Cloud;
use super::first_boot::{FirstBoot, MachineFile, TokenDelivery};
use super::new_machine::{CONFIG_FILE, TOKEN_FILE};
use super::program::Download;

const FOUNDERS: &str = "founders = [\"10.0.0.11\", \"10.0.0.12\", \"10.0.0.13\"]";

fn example(about: &str, peers: &str) -> FirstBoot {
    let settings = format!("servers = 3\ntoken-file = \"{TOKEN_FILE}\"\n{peers}\n");
    let placeholder = "<replace this line: the output of muster token new>";

    FirstBoot {
        comment: format!("{about}\nGenerated. muster user-data writes this file with your own values."),
        cloud: None,
        leaves_on_poweroff: false,
        token: TokenDelivery::Inline(Secret::new(placeholder.to_owned())),
        files: vec![MachineFile {
            path: CONFIG_FILE.into(),
            is_secret: false,
            content: Zeroizing::new(settings),
        }],
        program: None,
        arm64_program: None,
        prefers_image: false,
    }
}

fn for_cloud(cloud: Cloud, peers: &str) -> FirstBoot {
    let about = format!("For {}. Unless program_url is set, the image must contain Muster.", cloud.title());
    let unset = Download { url: String::new(), sha256: String::new() };
    FirstBoot { cloud: Some(cloud), program: Some(unset), ..example(&about, peers) }
}

fn for_group(cloud: Cloud, source: &str, secret: &str) -> FirstBoot {
    let peers = format!("[discovery.{source}]\nfind = \"group\"");
    FirstBoot { token: TokenDelivery::Stored(secret.to_owned()), ..for_cloud(cloud, &peers) }
}

fn for_plain_image() -> FirstBoot {
    let version = env!("CARGO_PKG_VERSION");
    let archive = |processor: &str| Download {
        url: format!("https://downloads.example.com/muster/muster-{version}-linux-{processor}.tar.gz"),
        sha256: "<sha256 of it>".to_owned(),
    };

    FirstBoot {
        program: Some(archive("amd64")),
        arm64_program: Some(archive("arm64")),
        ..example("For a plain image. It downloads an archive that images/packages/build has made.", FOUNDERS)
    }
}

#[test]
fn the_examples_are_what_the_command_writes() {
    let azure_secret = "https://muster-vault.vault.azure.net/secrets/muster-token";
    let examples = [
        ("user-data.yaml", example("For an image that contains Muster.", FOUNDERS)),
        ("user-data-download.yaml", for_plain_image()),
        ("aws/user-data.yaml", for_group(Cloud::Aws, "aws", "/muster/token")),
        ("gcp/user-data.yaml", for_group(Cloud::Gcp, "gcp", "muster-token")),
        ("azure/user-data.yaml", for_group(Cloud::Azure, "azure", azure_secret)),
        ("hetzner/user-data.yaml", for_cloud(Cloud::Hetzner, FOUNDERS)),
        ("openstack/user-data.yaml", for_cloud(Cloud::Openstack, FOUNDERS)),
    ];

    for (name, example) in examples {
        muster_sys::manual::assert_file(&format!("cloud-init/{name}"), &example.render());
    }
}
