"""Head office's API: `GET /offer` is today's offer, and `GET /report` asks every till for its shop's sales."""

import json
import os
import socket
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote

PORT = 8079
TIMEOUT_SECONDS = 10


def open_app_socket() -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(TIMEOUT_SECONDS)
    connection.connect(os.environ["LONGSHORE_SOCKET"])
    return connection


def get(connection: socket.socket, path: str) -> bytes:
    """Sends an HTTP request over an open connection, and returns the body of a successful response."""
    client = HTTPConnection("localhost")
    client.sock = connection
    client.request("GET", path)
    response = client.getresponse()
    body = response.read()
    if response.status != HTTPStatus.OK:
        raise HTTPException(body.decode(errors="replace"))
    return body


def ask_till(node: str) -> int:
    """Returns the number of sales that the till on this worker reports."""
    with open_app_socket() as connection:
        request = f"GET /v1/services/tills/connect?node={quote(node, safe='')} HTTP/1.1\r\n"
        connection.sendall(f"{request}Host: app\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n".encode())
        # Read without a buffer, because every byte after the headers comes from the till.
        with connection.makefile("rb", buffering=0) as response:
            status_line = response.readline().decode()
            while response.readline().strip():
                pass
        if " 101 " not in status_line:
            raise HTTPException(status_line)
        return int(get(connection, "/sales"))


def report() -> dict[str, int | None]:
    """Returns the sales by worker, with `None` for a till that did not respond."""
    with open_app_socket() as connection:
        providers = json.loads(get(connection, "/v1/services/tills"))["providers"]
    sales: dict[str, int | None] = {}
    for provider in providers:
        try:
            sales[provider["node"]] = ask_till(provider["node"])
        except (OSError, HTTPException):
            sales[provider["node"]] = None
    return sales


class Office(BaseHTTPRequestHandler):
    timeout = TIMEOUT_SECONDS

    def do_GET(self) -> None:
        if self.path == "/offer":
            self.reply(HTTPStatus.OK, os.environ["OFFER"])
        elif self.path == "/report":
            try:
                self.reply(HTTPStatus.OK, json.dumps(report()))
            except (OSError, HTTPException) as error:
                self.reply(HTTPStatus.SERVICE_UNAVAILABLE, f"cannot list the tills: {error}")
        else:
            self.reply(HTTPStatus.NOT_FOUND, "no such path")

    def reply(self, status: HTTPStatus, text: str) -> None:
        body = f"{text}\n".encode()
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


server = ThreadingHTTPServer(("127.0.0.1", PORT), Office)
print(f"head office is at http://127.0.0.1:{PORT}/", flush=True)
server.serve_forever()
