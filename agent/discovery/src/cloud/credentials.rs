//! The credentials that a machine has by its identity in a cloud, for the store of backups.

use std::sync::Arc;

use muster_core::config::StoreService;
use muster_core::config::discovery::{CloudKind, CloudSettings, InstanceFilter};
use muster_sys::edge::http::web::Web;
use muster_sys::edge::store::Access;

use super::aws::Aws;
use super::azure::Azure;
use super::gcp::Gcp;
use super::{Api, Failure};

/// The same in Azure's public and national clouds.
const AZURE_STORAGE: &str = "https://storage.azure.com";

/// Gets the credentials from the metadata service. `clouds` are the settings of discovery, which may override its URL.
pub async fn fetch_store_access(
    service: &StoreService,
    clouds: &[CloudSettings],
    web: &Arc<Web>,
) -> Result<Access, Failure> {
    let api = Api { web: Arc::clone(web) };

    Ok(match service {
        StoreService::S3 => {
            Access::S3(Aws::new(settings_for(CloudKind::Aws, clouds)).read_role_credentials(&api).await?)
        }
        StoreService::Google => {
            let (token, _) = Gcp::new(settings_for(CloudKind::Gcp, clouds)).fetch_token(&api).await?;
            Access::Google { token }
        }
        StoreService::Azure { account } => {
            let azure = Azure::new(settings_for(CloudKind::Azure, clouds));
            let (token, _) = azure.fetch_token(&api, AZURE_STORAGE).await?;
            Access::Azure { account: account.clone(), token }
        }
    })
}

fn settings_for(kind: CloudKind, clouds: &[CloudSettings]) -> CloudSettings {
    clouds.iter().find(|cloud| cloud.kind == kind).cloned().unwrap_or(CloudSettings {
        kind,
        find: InstanceFilter::Metadata,
        endpoint: None,
        metadata: None,
        region: None,
        token_file: None,
        credential: None,
    })
}
