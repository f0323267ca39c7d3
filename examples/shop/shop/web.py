"""A shop's web app: `GET /` shows the site and its sales, and `POST /sales` records one."""

import hmac
import json
import os
import subprocess
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

SITE = json.loads(Path(os.environ["LONGSHORE_CONFIG"], "site.json").read_bytes())
AUTHORIZATION = f"Bearer {os.environ['TILL_TOKEN']}".encode()
MAX_ITEM = 200


def sql(statement: str, item: str = "") -> str:
    """Runs a statement, in which :'item' is the quoted item. Using psql avoids a dependency on a driver."""
    command = ["psql", "-XqtA", "-v", "ON_ERROR_STOP=1", "-v", f"item={item}", "postgres"]
    return subprocess.run(command, input=statement, stdout=subprocess.PIPE, text=True, check=True, timeout=10).stdout


class Shop(BaseHTTPRequestHandler):
    timeout = 10

    def do_GET(self) -> None:
        # Do not check the database: it has its own health check, and restarting this app would not fix it.
        if self.path == "/health":
            self.reply(HTTPStatus.OK, {})
        elif self.path == "/":
            self.reply_with_sales("")
        else:
            self.reply(HTTPStatus.NOT_FOUND, {"error": "no such path"})

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or not 0 < int(length) <= MAX_ITEM:
            self.reply(HTTPStatus.BAD_REQUEST, {"error": f"send an item of 1 to {MAX_ITEM} bytes"})
            return
        item = self.rfile.read(int(length)).decode(errors="replace").replace("\0", "")
        if self.path != "/sales":
            self.reply(HTTPStatus.NOT_FOUND, {"error": "no such path"})
        elif not hmac.compare_digest(self.headers.get("Authorization", "").encode(), AUTHORIZATION):
            self.reply(HTTPStatus.UNAUTHORIZED, {"error": "wrong token"})
        else:
            self.reply_with_sales("INSERT INTO sales (item) VALUES (:'item');", item)

    def reply_with_sales(self, first: str, item: str = "") -> None:
        try:
            sales = int(sql(f"{first} SELECT count(*) FROM sales;", item))
        except subprocess.SubprocessError:
            self.reply(HTTPStatus.SERVICE_UNAVAILABLE, {"error": "the database does not answer"})
        else:
            self.reply(HTTPStatus.OK, {**SITE, "sales": sales})

    def reply(self, status: HTTPStatus, content: object) -> None:
        body = json.dumps(content).encode() + b"\n"
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Disables the access log, which health checks would flood."""


host, port = os.environ["LISTEN"].rsplit(":", 1)
server = ThreadingHTTPServer((host, int(port)), Shop)
print(f"{SITE['site']} is open at http://{host}:{port}/", flush=True)
server.serve_forever()
