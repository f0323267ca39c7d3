"""A till: `POST /sales` records a sale, `GET /sales` counts them, and `GET /offer` asks head office."""

import os
import subprocess
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

MAX_ITEM_BYTES = 200
TIMEOUT_SECONDS = 10


def count_sales(statement: str = "", item: str = "") -> str:
    """Runs a statement, in which :'item' is the quoted item, and returns the number of sales."""
    command = ["psql", "-XqtAw", "-v", "ON_ERROR_STOP=1", "-v", f"item={item}", "postgres", "till"]
    script = f"{statement} SELECT count(*) FROM sales;"
    return subprocess.check_output(command, input=script, text=True, timeout=TIMEOUT_SECONDS)


def fetch_offer() -> str:
    office = HTTPConnection(os.environ["OFFICE"], timeout=TIMEOUT_SECONDS)
    try:
        office.request("GET", "/offer")
        return office.getresponse().read().decode()
    finally:
        office.close()


class Till(BaseHTTPRequestHandler):
    timeout = TIMEOUT_SECONDS

    def do_GET(self) -> None:
        if self.path == "/sales":
            self.reply_with_sales()
        elif self.path == "/offer":
            try:
                self.reply(HTTPStatus.OK, fetch_offer())
            except (OSError, HTTPException):
                self.reply(HTTPStatus.SERVICE_UNAVAILABLE, "head office is unreachable\n")
        else:
            self.reply(HTTPStatus.NOT_FOUND, "no such path\n")

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or not 0 < int(length) <= MAX_ITEM_BYTES:
            self.reply(HTTPStatus.BAD_REQUEST, f"send an item of 1 to {MAX_ITEM_BYTES} bytes\n")
            return
        item = self.rfile.read(int(length)).decode(errors="replace").replace("\0", "")
        if self.path == "/sales":
            self.reply_with_sales("INSERT INTO sales (item) VALUES (:'item');", item)
        else:
            self.reply(HTTPStatus.NOT_FOUND, "no such path\n")

    def reply_with_sales(self, statement: str = "", item: str = "") -> None:
        try:
            self.reply(HTTPStatus.OK, count_sales(statement, item))
        except subprocess.SubprocessError:
            self.reply(HTTPStatus.SERVICE_UNAVAILABLE, "the database is unreachable\n")

    def reply(self, status: HTTPStatus, text: str) -> None:
        body = text.encode()
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


port = int(os.environ["PORT"])
server = ThreadingHTTPServer(("127.0.0.1", port), Till)
print(f"the till is open at http://127.0.0.1:{port}/", flush=True)
server.serve_forever()
