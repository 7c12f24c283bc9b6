"""A server on loopback that answers like a cloud, and writes down each request with its answer."""
import contextlib
import datetime
import ipaddress
import json
import re
import ssl
import threading
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.metadata import version
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

# Stands for the server's URL in a recording.
SERVER = "http://server"
# The HTTP library sets these.
TRANSPORT_HEADERS = {"accept-encoding", "connection", "content-length", "host", "user-agent"}
# Their values differ at each run.
VOLATILE_HEADERS = re.compile(r".*(-request-id|-invocation-id|-api-client|-ms-date|-client-ver)")
PROGRAM = "the program"
TOKEN = "the-token"


@dataclass
class Request:
    method: str
    target: str
    headers: dict
    body: str = ""

    @property
    def path(self):
        return urlsplit(self.target).path

    @property
    def parameters(self):
        return dict(parse_qsl(urlsplit(self.target).query) + parse_qsl(self.body))


@dataclass
class Reply:
    body: object
    status: int = 200
    headers: dict = field(default_factory=dict)


def make_stable(name, value):
    if VOLATILE_HEADERS.fullmatch(name):
        return "*"
    if name == "x-amz-date":
        return re.sub(r"\d", "0", value)
    return re.sub(r"/\d{8}/", "/00000000/", value).partition(", Signature=")[0]


def write_certificate(path):
    """Azure's clients send a token only over TLS."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=recorder")
    now, day = datetime.datetime.now(datetime.timezone.utc), datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    loopback = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    certificate = builder.add_extension(loopback, critical=False).sign(key, hashes.SHA256())

    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.write_bytes(secret + certificate.public_bytes(pem))


class Handler(BaseHTTPRequestHandler):
    def serve(self):
        headers = {name.lower(): value for name, value in self.headers.items()}
        body = self.rfile.read(int(headers.get("content-length", 0))).decode()
        reply = self.server.recorder.respond(Request(self.command, self.path, headers, body))

        is_text = isinstance(reply.body, str)
        text = reply.body if is_text else json.dumps(reply.body)
        content = text.replace(SERVER, self.server.url).encode()
        self.send_response(reply.status)
        usual = {"content-type": "text/plain" if is_text else "application/json", "content-length": len(content)}
        for name, value in {**usual, **reply.headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)

    do_GET = do_HEAD = do_POST = do_PUT = serve

    def log_message(self, *_):
        pass


class Recorder:
    def __init__(self, directory):
        self.directory = directory
        self.certificate = str(Path.home() / "recorder.pem")
        write_certificate(Path(self.certificate))
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.certificate)

        self.url, self.tls_url = self.listen(None), self.listen(tls)
        self.address = urlsplit(self.url).netloc

    def listen(self, tls):
        server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.recorder = self
        server.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return server.url

    @contextlib.contextmanager
    def recording(self, name, answer, *packages):
        """Writes NAME.json. `answer` gives the reply to a request, or None if it knows no such request."""
        self.answer, self.exchanges, self.faults = answer, [], []
        try:
            yield
        finally:
            assert not self.faults, "\n".join(self.faults)

        clients = json.dumps({package: version(package) for package in packages})
        lines = ",\n".join(json.dumps(exchange) for exchange in self.exchanges)
        (self.directory / f"{name}.json").write_text(f'{{"clients": {clients}, "exchanges": [\n{lines}\n]}}\n')
        print(f"{name}: {len(self.exchanges)} requests")

    def respond(self, request, **notes):
        try:
            reply = self.answer(request)
            assert reply, "no answer"
        except AssertionError as fault:
            self.faults.append(f"{request.method} {request.target}: {fault}")
            return Reply("", 400)

        kept = sorted(request.headers.keys() - TRANSPORT_HEADERS)
        headers = {name: make_stable(name, request.headers[name]) for name in kept}
        exchange = {**notes, "request": {**vars(request), "headers": headers}, "reply": vars(reply)}
        if exchange not in self.exchanges:
            self.exchanges.append(exchange)
        return reply

    def add_unrecorded(self, source, target, headers=None, method="GET", body=""):
        """Adds a request that none of the SDKs makes. `source` is the repository on GitHub that shows it."""
        self.respond(Request(method, target, headers or {}, body), unrecorded_from=source)
