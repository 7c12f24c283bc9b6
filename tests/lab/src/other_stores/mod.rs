//! Other people's servers for the three protocols of stores. Each runs on the lab's switch, where it reaches
//! only the lab's hosts.

mod ceph;

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use base64::Engine;
use serde_json::json;

use crate::bucket::{Answer, BUCKET, KEY_ID, Request, SECRET, answer, converse, plain};
use crate::host::Host;
use crate::net::{GATEWAY, Net};
use crate::wire::on_switch;
use crate::worker::Worker;

/// The variables that name the servers' programs.
pub const SEAWEEDFS: &str = "MUSTER_LAB_SEAWEEDFS";
/// `radosgw`, with the other programs of Ceph next to it.
pub const CEPH: &str = "MUSTER_LAB_CEPH";
pub const AZURITE: &str = "MUSTER_LAB_AZURITE";
pub const FAKE_GCS: &str = "MUSTER_LAB_FAKE_GCS";

/// Every lab has a switch of its own, so the port is free.
const PORT: u16 = 8333;
const START_TIMEOUT: Duration = Duration::from_secs(180);
const KEY_FILE: &str = "/etc/muster/store-key";
const CA_FILE: &str = "/etc/muster/store-ca.pem";

/// A server with an empty bucket. It runs until it is dropped.
pub struct OtherStore {
    /// The lines under `[backup]`, and further tables.
    settings: String,
    /// A file that the settings name, and its content.
    file: Option<(&'static str, String)>,
    pub honours_conditions: bool,
    _server: Server,
    _metadata: Option<Worker>,
}

impl OtherStore {
    /// SeaweedFS speaks S3, and checks every signature.
    pub fn seaweedfs(net: &Net) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let credentials = json!([{ "accessKey": KEY_ID, "secretKey": SECRET }]);
        let actions = ["Admin", "Read", "Write", "List"];
        let users =
            json!({ "identities": [{ "name": "lab", "credentials": credentials, "actions": actions }] });
        std::fs::write(directory.path().join("users.json"), users.to_string())?;

        let arguments = format!(
            "server -dir=. -ip={GATEWAY} -master.telemetry=false -master.volumeSizeLimitMB=1024 -volume.max=30 \
             -s3 -s3.port={PORT} -s3.config=users.json"
        );
        Self::with_s3_bucket(net, Server::start(net, SEAWEEDFS, &arguments, directory)?)
    }

    /// Ceph's gateway speaks S3, and wants the tag in a condition without its quotes.
    pub fn ceph(net: &Net) -> Result<Self> {
        Self::with_s3_bucket(net, ceph::start_gateway(net)?)
    }

    fn with_s3_bucket(net: &Net, mut server: Server) -> Result<Self> {
        let url = format!("http://{GATEWAY}:{PORT}");
        let user = format!("{KEY_ID}:{SECRET}");
        let signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &user];
        let payload = ["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"];
        server.create_bucket(net, &format!("{url}/{BUCKET}"), &[&signed[..], &payload].concat())?;

        Ok(Self {
            settings: format!(
                "bucket = \"{BUCKET}/lab\"\nendpoint = \"{url}\"\ncredentials-file = \"{KEY_FILE}\"\n"
            ),
            file: Some((
                KEY_FILE,
                format!("aws_access_key_id = {KEY_ID}\naws_secret_access_key = {SECRET}\n"),
            )),
            honours_conditions: true,
            _server: server,
            _metadata: None,
        })
    }

    /// Azurite is Microsoft's emulator. It checks a token's audience and times, and accepts one only over TLS.
    pub fn azurite(net: &Net) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let identity = rcgen::generate_simple_self_signed([GATEWAY.to_owned()])?;
        std::fs::write(directory.path().join("cert.pem"), identity.cert.pem())?;
        std::fs::write(directory.path().join("key.pem"), identity.signing_key.serialize_pem())?;

        let arguments = format!(
            "--blobHost {GATEWAY} --blobPort {PORT} --oauth basic --cert cert.pem --key key.pem --disableTelemetry"
        );
        let mut server = Server::start(net, AZURITE, &arguments, directory)?;
        let url = format!("https://{GATEWAY}:{PORT}/devstoreaccount1");
        let bearer = format!("Authorization: Bearer {}", azure_token("https://storage.azure.com"));
        let options = ["--cacert", "cert.pem", "--header", &bearer, "--header", "x-ms-version: 2023-11-03"];
        server.create_bucket(net, &format!("{url}/{BUCKET}?restype=container"), &options)?;

        let (metadata, discovery) = serve_metadata(net, "azure", answer_like_azure)?;
        Ok(Self {
            settings: format!(
                "bucket = \"az://devstoreaccount1/{BUCKET}/lab\"\nendpoint = \"{url}\"\nca-file = \"{CA_FILE}\"\n{discovery}"
            ),
            file: Some((CA_FILE, identity.cert.pem())),
            honours_conditions: true,
            _server: server,
            _metadata: Some(metadata),
        })
    }

    /// fake-gcs-server, in a version that speaks Google's XML API. It checks no token and no condition.
    pub fn fake_gcs(net: &Net) -> Result<Self> {
        let arguments = format!(
            "-scheme http -host {GATEWAY} -port {PORT} -public-host {GATEWAY}:{PORT} -backend memory"
        );
        let mut server = Server::start(net, FAKE_GCS, &arguments, tempfile::tempdir()?)?;
        let url = format!("http://{GATEWAY}:{PORT}");
        let bucket = json!({ "name": BUCKET }).to_string();
        server.create_bucket(
            net,
            &format!("{url}/storage/v1/b"),
            &["--request", "POST", "--json", &bucket],
        )?;

        let (metadata, discovery) = serve_metadata(net, "gcp", answer_like_google)?;
        Ok(Self {
            settings: format!("bucket = \"gs://{BUCKET}/lab\"\nendpoint = \"{url}\"\n{discovery}"),
            file: None,
            honours_conditions: false,
            _server: server,
            _metadata: Some(metadata),
        })
    }

    pub fn configure(&self, host: &Host) -> Result<()> {
        if let Some((path, content)) = &self.file {
            host.write_mode(path, content, 0o600)?;
        }
        host.write("/etc/muster/conf.d/70-store.toml", format!("[backup]\n{}", self.settings))
    }
}

struct Server {
    processes: Vec<Child>,
    directory: tempfile::TempDir,
}

impl Server {
    fn start(net: &Net, variable: &str, arguments: &str, directory: tempfile::TempDir) -> Result<Self> {
        let program = std::env::var_os(variable).with_context(|| format!("{variable} is not set"))?;
        let mut server = Self { processes: Vec::new(), directory };
        let mut command = server.command(net, &Path::new(&program).canonicalize()?, arguments)?;
        server.processes.push(command.spawn()?);
        Ok(server)
    }

    /// A program on the switch, in the server's directory and with its log.
    fn command(&self, net: &Net, program: &Path, arguments: &str) -> Result<Command> {
        let log =
            std::fs::File::options().create(true).append(true).open(self.directory.path().join("log"))?;

        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &net.switch()])
            .arg(program)
            .args(arguments.split_whitespace())
            .current_dir(self.directory.path())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        Ok(command)
    }

    fn read_log(&self) -> Result<String> {
        let log = std::fs::read_to_string(self.directory.path().join("log"))?;
        Ok(crate::run::last_lines(&log, 10))
    }

    /// Repeats the request until the server has started.
    fn create_bucket(&mut self, net: &Net, url: &str, options: &[&str]) -> Result<()> {
        let began = Instant::now();
        loop {
            let curl = net.on_switch("curl").dir(self.directory.path());
            let curl = curl.args(["-fsS", "--max-time", "20", "--noproxy", "*", "--request", "PUT"]);
            let Err(error) = curl.args(options).arg(url).ok() else { return Ok(()) };

            let has_ended = self.processes.iter_mut().any(|process| !matches!(process.try_wait(), Ok(None)));
            if has_ended || began.elapsed() > START_TIMEOUT {
                bail!("the store creates no bucket: {error:#}\n{}", self.read_log()?);
            }
            std::thread::sleep(Duration::from_secs(1));
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Serves a cloud's metadata. Returns the settings that lead a host there.
fn serve_metadata(net: &Net, cloud: &str, respond: fn(&Request) -> Answer) -> Result<(Worker, String)> {
    let listener = on_switch(net, || Ok(TcpListener::bind((GATEWAY, 0))?))?;
    let url = format!("http://{}", listener.local_addr()?);
    let settings =
        format!("[discovery.{cloud}]\nfind = \"none\"\nmetadata = \"{url}\"\nendpoint = \"{url}\"\n");

    Ok((Worker::serve(listener, move |caller| drop(converse(caller, respond)))?, settings))
}

fn answer_like_azure(request: &Request) -> Answer {
    let document = match &*plain(&request.path) {
        "/metadata/identity/oauth2/token" => {
            let token = azure_token(request.parameter("resource").unwrap_or_default());
            json!({ "access_token": token, "expires_in": "3600" })
        }
        "/metadata/instance" => {
            let id = "/subscriptions/1/resourceGroups/lab/providers/Microsoft.Compute/virtualMachines/one";
            json!({ "compute": { "subscriptionId": "1", "resourceGroupName": "lab", "name": "one", "resourceId": id } })
        }
        "/metadata/scheduledevents" => json!({ "Events": [] }),
        _ => return answer(404, ""),
    };
    answer(200, document.to_string())
}

/// A token in the form of Microsoft Entra's, with a made-up signature.
fn azure_token(audience: &str) -> String {
    let now = muster_sys::edge::clock::wall_seconds();
    let claims = json!({ "aud": audience, "iss": "https://sts.windows.net/lab/", "iat": now - 60, "nbf": now - 60, "exp": now + 3_600 });
    let parts = [json!({ "typ": "JWT", "alg": "RS256" }).to_string(), claims.to_string(), "none".to_owned()];
    parts.map(|part| base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(part)).join(".")
}

fn answer_like_google(request: &Request) -> Answer {
    let body = match request.path.trim_start_matches("/computeMetadata/v1/") {
        "instance/service-accounts/default/token" => {
            json!({ "access_token": "a-token-of-the-service-account", "expires_in": 3_600 }).to_string()
        }
        "instance/" => json!({ "id": 1, "name": "one", "zone": "projects/1/zones/lab-a" }).to_string(),
        "project/project-id" => "lab".to_owned(),
        _ => return answer(404, ""),
    };

    let mut answer = answer(200, body);
    answer.headers.push(("Metadata-Flavor", "Google".to_owned()));
    answer
}
