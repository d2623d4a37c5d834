"""The OIDC server of a secured stack: it issues signed tokens for client credentials (RFC 6749, 4.4).

It has a token endpoint only. The broker reads the public key from a file, so it starts without this server.
"""

from __future__ import annotations

import base64
import hmac
import json
import os
import signal
import ssl
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from local_stack.certificates import openssl
from local_stack.errors import NotReady
from local_stack.instance import Instance, load
from local_stack.layout import Layout
from local_stack.ports import HOST
from local_stack.processes import Launch
from local_stack.programs import OnProgress
from local_stack.service import CHECK_SECONDS, Service

CLIENTS = "oidc-clients.json"  # client id -> secret; read for each request
TOKEN_SECONDS = 3600
KEY = {"alg": "RS256", "kid": "1"}


def token_url(instance: Instance) -> str:
    return f"https://{HOST}:{instance.ports['oidc']}/token"


def key_set_url(instance: Instance) -> str:
    return (instance.tls / "jwks.json").as_uri()


def create_signing_key(folder: Path) -> None:
    """Write the key that signs tokens, and its public part as a JSON Web Key Set."""
    openssl(folder, "genrsa -out oidc.key 2048")
    modulus = openssl(folder, "rsa -in oidc.key -noout -modulus").decode().partition("=")[2]
    public = {**KEY, "kty": "RSA", "use": "sig", "e": "AQAB", "n": _base64url(bytes.fromhex(modulus))}
    (folder / "jwks.json").write_text(json.dumps({"keys": [public]}))


def signed_token(instance: Instance, client: str) -> str:
    """Return a JSON Web Token with which `client` can log in to the stack's Kafka."""
    now = int(time.time())
    claims = {"iss": "local-stack", "aud": "kafka", "sub": client, "iat": now, "exp": now + TOKEN_SECONDS}
    content = ".".join(_base64url(json.dumps(part).encode()) for part in (KEY, claims))
    signature = openssl(instance.tls, "dgst -sha256 -sign oidc.key", content.encode())
    return f"{content}.{_base64url(signature)}"


def _base64url(raw: bytes) -> str:
    return base64.urlsafe_b64encode(raw).decode().rstrip("=")


class TokenServer(ThreadingHTTPServer):
    """Serves the token endpoint of a stack over TLS."""

    request_queue_size = 64

    def __init__(self, instance: Instance) -> None:
        super().__init__((HOST, instance.ports["oidc"]), TokenRequest)
        self.instance = instance
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(instance.tls / "server.crt", instance.tls / "server.key")
        self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)


class TokenRequest(BaseHTTPRequestHandler):
    """Answers a client that sends its id and secret by Basic authentication."""

    server: TokenServer
    timeout = 60

    def do_POST(self) -> None:
        self.rfile.read(min(int(self.headers.get("Content-Length", "0")), 65536))
        client = self._authenticated_client()
        if client is None:
            self._answer(401, error="invalid_client")
            return
        token = signed_token(self.server.instance, client)
        self._answer(200, access_token=token, token_type="Bearer", expires_in=TOKEN_SECONDS)

    def _authenticated_client(self) -> str | None:
        given = self.headers.get("Authorization", "").encode()
        clients: dict[str, str] = json.loads(self.server.instance.config(CLIENTS).read_text())
        for client, secret in clients.items():
            if hmac.compare_digest(given, b"Basic " + base64.b64encode(f"{client}:{secret}".encode())):
                return client
        return None

    def _answer(self, status: int, **content: object) -> None:
        body = json.dumps(content).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def prepare(instance: Instance, _on_progress: OnProgress) -> Launch:
    return Launch(
        argv=[sys.executable, "-m", "local_stack.oidc", instance.name],
        environ={"PATH": os.environ.get("PATH", os.defpath), "PYTHONPATH": str(Path(__file__).parents[1])},
        cwd=instance.folder,
        log=instance.log("oidc"),
    )


def check(instance: Instance) -> str:
    """Check that the server completes a TLS handshake."""
    address = (HOST, instance.ports["oidc"])
    try:
        ssl.get_server_certificate(address, ca_certs=str(instance.tls / "ca.crt"), timeout=CHECK_SECONDS)
    except OSError as error:
        raise NotReady(str(error)) from error
    return "OIDC token endpoint"


SERVICE = Service(
    name="oidc",
    ports=("oidc",),
    needs=(),
    prepare=prepare,
    check=check,
    failure=("Error",),
    stop_signal=signal.SIGTERM,
)

if __name__ == "__main__":
    TokenServer(load(Layout(), sys.argv[1])).serve_forever()
