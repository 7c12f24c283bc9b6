use muster_core::identity::ClusterKeys;
use muster_core::identity::access::{AccessFile, AccessKey};
use muster_core::types::{Instant, Secret};
use muster_sys::edge::http::testing::{Authority as Ca, Server, reply};

use super::fetch::{FetchError, fetch_authority};
use super::offer::Offer;

const CA_KEY: &str = "the key of the clients' CA";

struct Machine {
    offer: Offer,
    root: tempfile::TempDir,
    ca: Ca,
}

fn token(word: &str) -> Secret {
    Secret::new(format!("{word}-horse-battery-staple"))
}

impl Machine {
    fn offering_to(token: Secret) -> Self {
        let root = tempfile::tempdir().unwrap();
        let ca = Ca::new("server-ca");
        let tls = root.path().join("server/tls");
        std::fs::create_dir_all(&tls).unwrap();
        std::fs::write(tls.join("server-ca.crt"), ca.pem()).unwrap();
        std::fs::write(tls.join("client-ca.crt"), "a certificate").unwrap();
        std::fs::write(tls.join("client-ca.key"), CA_KEY).unwrap();

        let mut offer = Offer::new("shop", root.path(), &root.path().join("run"));
        offer.update(Instant::ZERO, Some(token));
        Self { offer, root, ca }
    }

    /// Serves this machine's static files with a certificate from that CA.
    async fn serve(&self, ca: &Ca) -> Server {
        let directory = self.root.path().join("server");
        Server::start(Some(ca.server(&["127.0.0.1"], None)), move |request| {
            let index = if request.path.ends_with('/') { "index.html" } else { "" };
            let file = std::fs::read(format!("{}{}{index}", directory.display(), request.path));
            file.map_or_else(|_| reply(404, ""), |content| reply(200, content))
        })
        .await
    }
}

async fn fetch_key(server: &Server, token: &Secret) -> Result<String, FetchError> {
    let authority = fetch_authority(&format!("https://{}", server.at), &AccessKey::derive(token)).await?;
    Ok(authority.client_ca_key.clone())
}

#[tokio::test]
async fn only_the_current_cluster_token_gets_the_authority() {
    let mut machine = Machine::offering_to(token("first"));
    let server = machine.serve(&machine.ca).await;
    let worker = Secret::new(ClusterKeys::derive("shop", &token("first")).worker_token.expose().to_owned());

    assert_eq!(fetch_key(&server, &token("first")).await.unwrap(), CA_KEY);
    assert_eq!(fetch_key(&server, &worker).await, Err(FetchError::OtherToken));

    machine.offer.update(Instant::from_secs(1), Some(token("second")));
    assert_eq!(fetch_key(&server, &token("first")).await, Err(FetchError::OtherToken));
    assert_eq!(fetch_key(&server, &token("second")).await.unwrap(), CA_KEY);
}

#[tokio::test]
async fn each_token_has_its_own_administrators_and_says_whether_they_have_rights() {
    let mut machine = Machine::offering_to(token("first"));
    let server = machine.serve(&machine.ca).await;
    let url = format!("https://{}", server.at);
    let fetch = async |name: &str| {
        let authority = fetch_authority(&url, &AccessKey::derive(&token(name))).await;
        authority.ok().and_then(|authority| authority.admins.clone()).expect("it names administrators")
    };

    let first = fetch("first").await;
    assert!(!first.is_bound);
    machine.offer.note_bound_admins(Some(&first.group));
    machine.offer.update(Instant::from_secs(1), Some(token("first")));
    assert!(fetch("first").await.is_bound);

    machine.offer.update(Instant::from_secs(2), Some(token("second")));
    let second = fetch("second").await;
    assert!(second.group != first.group && !second.is_bound);
}

#[tokio::test]
async fn a_proxy_with_another_certificate_learns_no_secret() {
    let machine = Machine::offering_to(token("first"));
    let proxy = machine.serve(&Ca::new("server-ca")).await;
    let secret_name = AccessKey::derive(&token("first")).file_name(AccessFile::ClientCa);

    let error = fetch_key(&proxy, &token("first")).await.unwrap_err();
    assert!(matches!(error, FetchError::Unverified(_)), "{error}");
    assert!(!format!("{error} {:?}", proxy.seen.lock().unwrap()).contains(secret_name.expose()));
}

#[tokio::test]
async fn a_stopped_agent_offers_nothing() {
    let machine = Machine::offering_to(token("first"));
    let server = machine.serve(&machine.ca).await;

    drop(machine.offer);
    assert_eq!(fetch_key(&server, &token("first")).await, Err(FetchError::NotOffered));
    assert_eq!(std::fs::read_dir(machine.root.path().join("run/access")).unwrap().count(), 1);
}
