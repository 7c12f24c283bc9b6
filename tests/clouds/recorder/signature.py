"""Lets AWS's SDK judge the signature of a request."""
import re

from botocore.auth import S3SigV4Auth, SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

AUTHORIZATION = re.compile(
    r"AWS4-HMAC-SHA256 Credential=(\w+)/\d{8}/([\w-]+)/(\w+)/aws4_request, ?SignedHeaders=(.+), ?Signature=(\w+)"
)


def check_signature(secret, method, target, headers, body):
    """The names of `headers` are in lower case."""
    key, region, service, signed, signature = AUTHORIZATION.fullmatch(headers["authorization"]).groups()
    signed = signed.split(";")
    required = {name for name in headers if name.startswith("x-amz-") or name in ("host", "content-md5")}
    assert required <= set(signed), f"not signed: {sorted(required - set(signed))}"

    url = f"http://{headers['host']}{target}"
    request = AWSRequest(method, url, {name: headers[name] for name in signed}, body)
    request.context["timestamp"] = headers["x-amz-date"]
    signer = (S3SigV4Auth if service == "s3" else SigV4Auth)(Credentials(key, secret), service, region)
    text = signer.string_to_sign(request, signer.canonical_request(request))
    assert signature == signer.signature(text, request), "the SDK computes another signature"
