"""A mock OpenID Connect provider on a loopback address. The command `openssl` signs its ID tokens."""

import base64
import contextlib
import http.server
import json
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from harness import Node

PORT = 18143
# The first rule's tokens expire during a recording, so that their state does not depend on the date of a test.
CONFIG = """[[login]]
name = "company"
issuer = "http://{host}:{port}"
audience = "longshore"
scopes = ["email", "groups"]

[[login.rules]]
claims = {{ groups = "platform" }}
scope = "admin"
expires = "20s"

[[login.rules]]
claims = {{ "realm.roles" = "manager" }}
scope = "operate"
where = "site=bern"
expires = "4h"

[[login]]
name = "jobs"
issuer = "http://{host}:{port}/jobs"
audience = "deploy"
interactive = false
rules = [{{ claims = {{ repository_id = "42" }}, scope = "read" }}]
"""


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def openssl(*args: str | Path, stdin: bytes = b"") -> bytes:
    return subprocess.run(["openssl", *args], input=stdin, capture_output=True, check=True).stdout


def extend_config(node: Node, tables: str) -> None:
    """Restarts a control node with further TOML tables, which the harness's settings cannot express."""
    with (node.cluster.dir / f"{node.name}.toml").open("a") as file:
        file.write(tables)
    node.restart()


class Issuer:
    def __init__(self, host: str, directory: Path) -> None:
        self.host, self.url, self.key = host, f"http://{host}:{PORT}", directory / "issuer.key"
        openssl("genrsa", "-out", self.key, "2048")
        modulus = openssl("rsa", "-in", self.key, "-noout", "-modulus").decode().partition("=")[2]
        self.documents: dict[str, object] = {
            "/keys": {"keys": [{"kty": "RSA", "kid": "1", "n": encode(bytes.fromhex(modulus)), "e": "AQAB"}]},
            "/.well-known/openid-configuration": {
                "issuer": self.url,
                "jwks_uri": f"{self.url}/keys",
                "authorization_endpoint": f"{self.url}/authorize",
                "token_endpoint": f"{self.url}/token",
            },
        }

    def config(self) -> str:
        return CONFIG.format(host=self.host, port=PORT)

    def id_token(self, person: str, **claims: object) -> str:
        now = int(time.time())
        claims = {"iss": self.url, "aud": "longshore", "iat": now, "exp": now + 3600} | claims
        claims |= {"sub": f"id-of-{person}", "email": f"{person}@example.com"}
        message = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "RS256", "kid": "1"}, claims))
        return f"{message}.{encode(openssl('dgst', '-sha256', '-sign', self.key, stdin=message.encode()))}"


@contextlib.contextmanager
def mock_issuer(host: str, directory: Path) -> Iterator[Issuer]:
    issuer = Issuer(host, directory)

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200 if self.path in issuer.documents else 404)
            self.end_headers()
            self.wfile.write(json.dumps(issuer.documents.get(self.path)).encode())

        def log_message(self, *_: object) -> None:
            pass

    with http.server.HTTPServer((host, PORT), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield issuer
        finally:
            server.shutdown()
