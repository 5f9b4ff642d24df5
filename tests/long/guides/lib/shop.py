"""The application that cloud.md deploys. It reads the name of its release from the file /release.

GET /health fails in the release `broken`. Any other GET returns the release and the client's address.
POST /ITEM waits for 0.3 s, or 1.2 s if ITEM is `slow`, and then stores ITEM in the table `orders`.

The server keeps connections alive and exits at once on SIGTERM, so it does nothing to help a deploy.
"""

import os
import signal
import subprocess
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

RELEASE = Path("/release").read_text().strip()
PASSWORD = Path("/run/secrets/db_password").read_text().strip()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_request(self, code: object = "-", size: object = "-") -> None:
        """Logs nothing, so that errors stand out."""

    def respond(self, status: int, text: str) -> None:
        body = text.encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        if self.path == "/health":
            self.respond(500 if RELEASE == "broken" else 200, "")
        else:
            self.respond(200, f"{RELEASE} {self.headers['X-Forwarded-For']}\n")

    def do_POST(self) -> None:
        time.sleep(1.2 if self.path == "/slow" else 0.3)
        psql = subprocess.run(
            ["psql", "-h", "db", "-U", "postgres", "-v", "ON_ERROR_STOP=1", "-v", f"item={self.path[1:]}"],
            input="INSERT INTO orders VALUES (:'item')",
            env={**os.environ, "PGPASSWORD": PASSWORD, "PGCONNECT_TIMEOUT": "5"},
            capture_output=True,
            text=True,
        )
        self.respond(200 if psql.returncode == 0 else 500, psql.stderr)


signal.signal(signal.SIGTERM, lambda _signal, _frame: os._exit(0))
ThreadingHTTPServer(("", 8080), Handler).serve_forever()
